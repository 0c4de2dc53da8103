# Everything a contributor types. `make` alone lists the targets.
#
# Rule: a fresh clone, a Python of 3.11 or later and make are enough. Every target sets up what it needs,
# once: the stamp files inside $(VENV) are newer than the files that decide what is installed.

VENV ?= .venv
BIN := $(VENV)/bin
# The first of these that is 3.11 or later and can make a virtual environment. Say PYTHON=... to choose.
# The system's comes first: a distribution optimizes it by a profile, so it needs a third less time than a plain build.
PYTHONS := $(if $(PYTHON),$(PYTHON),/usr/bin/python3 python3 python3.11 python3.12 python3.13 python3.14 python)
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt
# What `make demo MESSAGES=file.csv` and `make test ARGS="-k waiter"` pass on.
MESSAGES ?=
ARGS ?=
# Processes that tests run in: one more than two cores, since many tests wait for a lease to end. With 0 there is none beside pytest
# itself, for a debugger and for `-s`.
WORKERS ?= 3
PYTEST = $(BIN)/pytest --numprocesses $(WORKERS) --dist worksteal
# The client's tests for `make newest`, without those that only read the source, judge the checker's rules or start MariaDB.
NEWEST_TESTS := tests/client tests/interruption tests/testing -k "not mariadb_url" \
  --ignore tests/client/test_types.py --ignore tests/client/test_import_cycles.py \
  --ignore tests/testing/test_checker_verdicts.py --ignore tests/testing/test_checker_providers.py
# The frameworks' tests, without those that start brokers, clusters, MySQL or web servers.
NEWEST_CONTRIB_TESTS := tests/contrib -k "not mysql and not mariadb" \
  $(foreach name,celery_tasks/test_celery_brokers celery_tasks/test_celery_prefork test_examples test_forking_servers,--ignore tests/contrib/$(name).py)
NEWEST_PYTEST := $(VENV)/newest/bin/pytest --numprocesses 2 --dist worksteal --quiet $(ARGS)
# How long `make torture` goes on; it may be left overnight.
TORTURE_MINUTES ?= 10
# The Python of `make bench-publish`, and its environment.
OPTIMIZED ?= /usr/bin/python3
OPTIMIZED_VENV ?= .venv-optimized

# With it every process that a test starts would compile Holdfast anew: half a second for each node.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help install setup demo test test-all quick lowest newest check docs format bench bench-publish bench-harness mutants kill sim torture live day conformance audit clean

help: ## this list
	@awk -F':.*## ' '/^[a-z-]+:.*## / {printf "  make %-13s %s\n", $$1, $$2}' $(firstword $(MAKEFILE_LIST))

install: $(VENV)/.ready-to-run ## make .venv with the command, the server and the ledger, and nothing else

setup: $(VENV)/.ready-with-servers ## the same, with everything that tests and checks need

demo: $(VENV)/.ready-to-run ## run payments through `payment` under faults; compare provider and ledger (MESSAGES=file)
	$(BIN)/holdfast demo $(if $(MESSAGES),--messages "$(MESSAGES)") $(ARGS)

test: $(VENV)/.ready-to-develop ## the fast tier: about five minutes on two cores, and only Python (ARGS="-k name" for some of it)
	$(PYTEST) --tier fast $(ARGS)

test-all: $(VENV)/.ready-with-servers ## every test: also database servers, brokers, browser, proxies, installs and long sweeps
	$(PYTEST) $(ARGS)

quick: test ## the same as `make test`

lowest: $(VENV)/.ready-to-develop ## install the lowest declared dependency versions and take locks on a cluster
	$(BIN)/python tools/lowest_versions.py

newest: $(VENV)/.ready-for-newest ## the client's tests on the newest declared Python; conda-forge's if the machine has none
	@$(VENV)/newest/bin/python --version
	$(NEWEST_PYTEST) $(NEWEST_TESTS); status=$$?; \
	$(NEWEST_PYTEST) $(NEWEST_CONTRIB_TESTS) && exit $$status

# All of them run, whatever the first ones say: one run names everything that is wrong.
check: $(VENV)/.ready-to-develop ## check style, types, import layers, spelling and security
	@failed=; \
	for tool in "ruff check ." "ruff format --check ." "mypy" "lint-imports" "codespell" \
	  "python tools/check_asserts.py tests jepsen_like" \
	  "bandit --quiet --configfile pyproject.toml --recursive client coordinator deploy"; do \
	  echo "-- $$tool"; $(BIN)/$$tool || failed="$$failed [$$tool]"; \
	done; \
	if [ -n "$$failed" ]; then echo "make check: failed:$$failed" >&2; exit 1; fi

docs: $(VENV)/.ready-to-develop ## build the manual into build/site; broken links and references fail
	$(BIN)/python tools/pages/manual.py
	PATH="$(abspath $(BIN)):$$PATH" zensical build --strict --clean
	@echo "To read it: $(BIN)/python -m http.server --bind 127.0.0.1 --directory build/site"

format: $(VENV)/.ready-to-develop ## format the code and apply automatic lint fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

bench: $(VENV)/.ready-to-measure ## lock cycles and latency beside etcd and Redis (ARGS=--quick)
	$(BIN)/python bench/run.py $(ARGS)

# On a Python that was built with profile-guided optimization, as that of Debian is.
bench-publish: ## the same on a quiet machine; rewrites the figures of the pages (ARGS="--only failover")
	@$(MAKE) --no-print-directory VENV=$(OPTIMIZED_VENV) PYTHON="$(OPTIMIZED)" $(OPTIMIZED_VENV)/.ready-to-measure
	$(OPTIMIZED_VENV)/bin/python bench/run.py --publish $(ARGS)

bench-harness: $(VENV)/.ready-to-develop ## virtual hours of the simulator an hour of one core, and what the checker decides how fast
	$(BIN)/python bench/in_process/simulator.py
	$(BIN)/python bench/in_process/checker.py

mutants: $(VENV)/.ready-to-develop ## change the core at random places; count what the quick tests and the simulator find (ARGS="--count 60")
	$(BIN)/python -m holdfast_jepsen mutants $(ARGS)

conformance: $(VENV)/.ready-with-servers ## one suite on memory, SQLite, PostgreSQL, MySQL, MariaDB, Redis and a cluster; prints the table
	$(BIN)/pytest tests/conformance $(ARGS)

kill: $(VENV)/.ready-to-develop ## kill -9 of nodes under load, 200 times (ARGS="--all --compaction --minutes 10")
	$(BIN)/python tools/kill_loop.py $(ARGS)

sim: $(VENV)/.ready-to-develop ## the harness's default run: 30 seeds, which must meet every probe, and the Raft kernels' state machine
	$(BIN)/python -m holdfast_jepsen sim --seeds 30 --jobs 2
	$(BIN)/pytest --quiet tests/jepsen/test_kernels.py -k "not shrunk and not shrinking"

torture: $(VENV)/.ready-to-develop ## simulate new seeds on two cores for TORTURE_MINUTES; reports of what is invalid go to torture/
	$(BIN)/python -m holdfast_jepsen sim --seeds 100000000 --minutes $(TORTURE_MINUTES) --jobs 2 \
	  --start $$(date +%s) --keep-going --reports torture

# Not part of `check`: it asks the package index about every dependency, and an index that does not know them finds nothing wrong. So
# one that is known to be vulnerable is asked about first.
audit: $(VENV)/.ready-to-develop ## known vulnerabilities of the pinned dependencies (needs an index that tells them)
	@sh tools/audit.sh $(BIN)/pip-audit constraints.txt

live: $(VENV)/.ready-with-servers ## real nodes on slow disks, killed, paused and cut off, with damaged stores; five minutes (ARGS="--nemesis all --time 600 --nodes 5")
	$(BIN)/python -m holdfast_jepsen live $(ARGS)

day: $(VENV)/.ready-to-develop ## run the operations scenario: upgrade, restore, membership changes (needs root)
	$(BIN)/python tools/day.py $(ARGS)

clean: ## remove what the tools leave behind (.venv and data stay)
	rm -rf .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis .mutants .cache build dist
	find . -name __pycache__ -type d -not -path './$(VENV)/*' -prune -exec rm -rf {} +

$(BIN)/python:
	@found=; \
	for candidate in $(PYTHONS); do \
	  if "$$candidate" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; \
	  then found="$$candidate"; break; fi; \
	done; \
	if [ -z "$$found" ]; then \
	  echo "make: no Python of 3.11 or later with the venv module was found (tried: $(PYTHONS))." >&2; \
	  echo "make: install one, or name it: make $(MAKECMDGOALS) PYTHON=/path/to/python3" >&2; \
	  exit 2; \
	fi; \
	echo "Setting up $(VENV) with $$("$$found" --version)"; \
	"$$found" -m venv $(VENV)

# An older $(VENV) has the distribution under its former name, `holdfast`: two of them would own the same command.
$(VENV)/.ready-to-run: pyproject.toml constraints.txt client/holdfast/_version.py | $(BIN)/python
	@echo "Installing Holdfast into $(VENV)"
	@if [ -n "$$(find $(VENV)/lib -maxdepth 3 -name 'holdfast-[0-9]*.dist-info')" ]; then \
	  $(BIN)/python -m pip uninstall --quiet --yes holdfast; fi
	@$(PIP_INSTALL) --editable '.[server,ledger]'
	@touch $@

# pip of 25.1 is the first that knows --group.
$(VENV)/.ready-to-develop: $(VENV)/.ready-to-run pyproject.toml constraints.txt jepsen_like/pyproject.toml
	@echo "Installing the tools for tests and checks into $(VENV)"
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --upgrade 'pip>=25.1'
	@$(PIP_INSTALL) --group dev --editable ./jepsen_like
	@touch $@

$(VENV)/.ready-with-servers: $(VENV)/.ready-to-develop
	@VENV=$(VENV) tools/install/get_servers.sh
	@touch $@

$(VENV)/.ready-for-newest: $(VENV)/.ready-with-servers tools/newest_python.py
	@$(BIN)/python tools/newest_python.py $(VENV)/newest
	@touch $@

$(VENV)/.ready-to-measure: $(VENV)/.ready-with-servers pyproject.toml constraints.txt
	@echo "Installing what the benchmarks compare with into $(VENV)"
	@$(PIP_INSTALL) --group bench
	@touch $@
