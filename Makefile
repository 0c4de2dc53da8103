# The commands for contributors. Run `make` to list them: `##` describes a target, and `##@` begins a group.
#
# A fresh clone needs only make and Python 3.14. Each target installs its dependencies on first use, and records that in a
# stamp file in $(VENV). They are installed again when pyproject.toml or constraints.txt changes.

VENV ?= .venv
BIN := $(VENV)/bin
# The virtual environment uses the first of these interpreters that can run the server, or else a newer one; PYTHON=... overrides the list.
PYTHONS := $(if $(PYTHON),$(PYTHON),python3.14 python3 python python3.15)
# rocksdict has neither a wheel for a newer Python nor a source distribution. client/holdfast/runtime/extras.py repeats the version.
CAN_RUN_SERVER := -c 'import sys; sys.exit(sys.version_info[:2] > (3, 14))'
SERVER_REMEDY := The server, the demo and the tests need Python 3.14: remove $(VENV), and run: make install PYTHON=python3.14
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt
DEVELOPMENT_PACKAGES := --editable '.[server,ledger]' --editable ./jepsen_like --group dev
# A message file for the demo, as in `make demo MESSAGES=file.csv`.
MESSAGES ?=
# Further arguments for the target's program, as in `make test ARGS="-k waiter"`.
ARGS ?=
# The number of pytest workers. Three keep two cores busy, because many tests wait. Use WORKERS=0 for a debugger or `-s`.
WORKERS ?= 3
PYTEST = $(BIN)/pytest --numprocesses $(WORKERS) --dist worksteal
# `make newest` runs the fast tests of the client and its integrations, except static checks of the source. No node runs there.
NEWEST_TESTS := tests/client tests/testing tests/contrib tests/transactions \
  $(foreach name,types import_cycles surface,--ignore tests/client/test_$(name).py)
# The duration of `make torture`. Raise it for an overnight run.
TORTURE_MINUTES ?= 10
# `make bench-publish` runs on this interpreter, in its own virtual environment.
OPTIMIZED ?= python3.14
OPTIMIZED_VENV ?= .venv-optimized
# `$(call write,SCRIPT,FILE)` saves the output of a script. Unlike a plain redirection, it keeps the file if the script fails.
write = text=$$($(BIN)/python $(1)) && printf '%s\n' "$$text" >$(2)

# Keep bytecode caching on. Without it, every node process that a test starts would spend half a second compiling Holdfast.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help install demo
.PHONY: test quick generate format check docs clean
.PHONY: setup programs gate-programs test-full test-release test-all conformance
.PHONY: sim torture stories transactions mutants kill live failovers moves soak
.PHONY: bench bench-publish bench-harness bench-lost-grants
.PHONY: packaging wheel lowest newest newest-postgres generated-clients day machines audit

##@ Get started

help: ## list these targets
	@awk -F':.*## ' '/^##@ / {printf "%s%s:\n", gap, substr($$0, 5); gap = "\n"} \
	  /^[a-z-]+:.*## / {printf "  make %-17s %s\n", $$1, $$2}' $(firstword $(MAKEFILE_LIST))

install: $(VENV)/.ready-to-run ## create .venv with the client, the command, the server and the ledger

demo: $(VENV)/.ready-to-run ## run payments through `payment` under faults; compare provider and ledger (MESSAGES=file)
	$(BIN)/holdfast demo $(if $(MESSAGES),--messages "$(MESSAGES)") $(ARGS)

##@ Make a change

# The fast tier rarely waits, so a third worker would only add the time that it needs to collect the tests.
test: WORKERS = 2
test: $(VENV)/.ready-to-develop ## run the fast tier: about two minutes on two cores, and only Python (ARGS="-k name" selects tests)
	$(PYTEST) --tier fast $(ARGS)

quick: test ## the same as `make test`

# The record of the version follows openapi.yaml, from which it is read. The pictures are last, because an outdated diagram needs d2.
# The stored data of earlier releases in tests/fixtures must never be made again, so its tools do not belong here.
generate: $(VENV)/.ready-to-develop ## rewrite every generated file from its source; then read the diff
	$(BIN)/python tools/wire_types.py
	$(call write,tools/pages/capabilities_page.py,docs/reference/capabilities.md)
	$(call write,tools/pages/configuration_page.py,docs/reference/configuration.md)
	$(call write,deploy/monitoring/make_dashboard.py,deploy/monitoring/dashboard.json)
	$(call write,tests/demo/sample.py,coordinator/holdfast_demo/sample_messages.jsonl)
	cp deploy/monitoring/alerts.yml deploy/helm/holdfast/alerts.yml
	HOLDFAST_WRITE_TRANSCRIPTS=1 $(BIN)/pytest --quiet tests/table/test_transcripts.py
	$(BIN)/python tools/pages/pictures.py

format: $(VENV)/.ready-to-develop ## format the code and apply automatic lint fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

# Run every tool even if an earlier one fails, so that one run reports all problems.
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

clean: ## remove caches and build output, but keep .venv and data
	rm -rf .mypy_cache .pytest_cache .ruff_cache .import_linter_cache .hypothesis .mutants .cache build dist
	find . -name __pycache__ -type d -not -path './$(VENV)/*' -prune -exec rm -rf {} +

##@ Run the slower tests

setup: $(VENV)/.ready-with-servers ## create .venv with the tools for tests and checks, PostgreSQL and Redis

programs: $(VENV)/.ready-with-servers ## install the other programs that tests need, such as MySQL, Chromium and RabbitMQ (needs Debian and root)
	.ci/install-programs

gate-programs: $(VENV)/.ready-with-servers ## install only the programs of the full tier
	.ci/install-programs --gate

test-full: $(VENV)/.ready-with-servers ## run the full tier: clusters, database servers, a browser and the default seeds
	$(PYTEST) --tier full $(ARGS)

test-release: $(VENV)/.ready-with-servers ## run the release tier: the tests that `.ci/run` leaves out unless it gets --all
	$(PYTEST) --tier release $(ARGS)

test-all: $(VENV)/.ready-with-servers ## run all three tiers
	$(PYTEST) $(ARGS)

conformance: $(VENV)/.ready-with-servers ## run one suite on memory, SQLite, PostgreSQL, MySQL, MariaDB, Redis and a cluster
	$(BIN)/pytest tests/conformance $(ARGS)
	$(BIN)/pytest tests/conformance --general-sql -k "sqlite or postgres or mysql" $(ARGS)
	$(BIN)/pytest tests/conformance --batched-redis -k redis $(ARGS)

##@ Search for bugs

sim: $(VENV)/.ready-to-develop ## simulate 30 seeds, which must reach every probe, and run the state machine test of Raft
	$(BIN)/python -m holdfast_jepsen sim --seeds 30 --jobs 2
	$(BIN)/pytest --quiet tests/jepsen/test_kernels.py -k "not shrunk and not shrinking"

torture: $(VENV)/.ready-to-develop ## simulate new seeds on two cores for TORTURE_MINUTES; reports of invalid runs go to torture/
	$(BIN)/python -m holdfast_jepsen sim --seeds 100000000 --minutes $(TORTURE_MINUTES) --jobs 2 \
	  --start $$(date +%s) --keep-going --reports torture

stories: $(VENV)/.ready-to-develop ## let Hypothesis drive a simulated cluster for about five minutes; a failure shrinks to a short story
	$(BIN)/python -m holdfast_jepsen stories --examples 600 $(ARGS)

transactions: $(VENV)/.ready-with-servers ## run twenty times as many generated database transactions as the tests do, with a new seed
	@seed=$$(date +%s); echo "To repeat this run: make transactions ARGS=--hypothesis-seed=$$seed"; \
	HOLDFAST_TEST_TRANSACTIONS_SCALE=20 $(PYTEST) tests/transactions/generated --hypothesis-seed=$$seed $(ARGS)

mutants: $(VENV)/.ready-to-develop ## inject random bugs into the core, and count those that the tests and the simulator find (ARGS="--count 60")
	$(BIN)/python -m holdfast_jepsen mutants $(ARGS)

kill: $(VENV)/.ready-to-develop ## kill nodes under load 200 times, and check that nothing acknowledged is lost (ARGS="--all --compaction --minutes 10")
	$(BIN)/python tools/kill_loop.py $(ARGS)

live: $(VENV)/.ready-with-servers ## kill, pause, partition and damage real nodes for five minutes (ARGS="--nemesis all --time 600 --nodes 5")
	$(BIN)/python -m holdfast_jepsen live $(ARGS)

failovers: $(VENV)/.ready-with-servers ## check that holders keep their locks while PostgreSQL, MariaDB and Redis lose writes (ARGS="--seeds 3")
	$(BIN)/python -m holdfast_jepsen failovers postgresql mariadb redis $(ARGS)

moves: $(VENV)/.ready-with-servers ## move running payments from SQLite through PostgreSQL and a cluster, and kill the command (ARGS="--seeds 1")
	$(BIN)/python -m holdfast_jepsen moves sqlite postgresql $(ARGS)
	$(BIN)/python -m holdfast_jepsen moves postgresql cluster $(ARGS)
	$(BIN)/python -m holdfast_jepsen moves cluster sqlite $(ARGS)

soak: $(VENV)/.ready-to-develop ## run a mixed load with leader kills for 45 minutes; check books, rate, memory and descriptors
	$(BIN)/python bench/soak.py $(ARGS)

##@ Measure

bench: $(VENV)/.ready-to-measure ## measure lock cycles and latency beside etcd and Redis (ARGS=--quick)
	$(BIN)/python bench/run.py $(ARGS)

# Published figures are measured on a Python built with profile-guided optimization, as those of most distributions and of conda-forge are.
# A run in which one part fails still publishes the others, so the plots are redrawn in either case.
bench-publish: ## run the whole benchmark and rewrite the figures in the manual; use an idle machine (ARGS="--only payments")
	@$(MAKE) --no-print-directory VENV=$(OPTIMIZED_VENV) PYTHON="$(OPTIMIZED)" $(OPTIMIZED_VENV)/.ready-to-measure
	$(OPTIMIZED_VENV)/bin/python bench/run.py --publish $(ARGS); status=$$?; \
	$(OPTIMIZED_VENV)/bin/python tools/pages/pictures.py && exit $$status

bench-harness: $(VENV)/.ready-to-develop ## measure the speed of the simulator and of the linearizability checker
	$(BIN)/python bench/in_process/simulator.py
	$(BIN)/python bench/in_process/checker.py

bench-lost-grants: $(VENV)/.ready-with-servers ## compare Holdfast with redis-py's lock and an advisory lock under a failover
	$(BIN)/python bench/lost_grants.py $(ARGS)

##@ Check a release

packaging: wheel lowest newest ## run `make wheel`, `make lowest` and `make newest`

wheel: $(BIN)/python ## install a wheel into a new environment, and run a cluster and the demo from it
	PYTHON=$(abspath $(BIN))/python tools/first_minute.sh wheel

lowest: $(VENV)/.ready-to-develop ## install the lowest declared dependency versions and take locks on a cluster
	$(BIN)/python tools/lowest_versions.py

newest: $(VENV)/.ready-for-newest ## test the client on the newest supported Python, from the PATH or else conda-forge
	@$(VENV)/newest/bin/python --version
	$(VENV)/newest/bin/pytest --numprocesses 2 --dist worksteal --quiet --tier fast $(NEWEST_TESTS) $(ARGS)

newest-postgres: $(VENV)/.ready-with-servers ## run conformance and the tests of read-only roles on conda-forge's newest PostgreSQL
	tools/newest_postgres.sh $(PYTEST) tests/conformance tests/stores/sql/test_readers.py -k postgres $(ARGS)

generated-clients: $(VENV)/.ready-to-develop ## generate Go and Java clients from openapi.yaml, and take locks with each (needs Debian and a JDK)
	@VENV=$(VENV) tools/install/get_go.sh
	@VENV=$(VENV) tools/install/get_openapi_generator.sh
	PATH="$(abspath $(VENV))/lib/go/bin:$$PATH" $(BIN)/python tools/generated_clients.py $(VENV)/lib/openapi-generator

day: $(VENV)/.ready-to-develop ## run the operations scenario: rotations, restore, membership changes (needs root)
	$(BIN)/python tools/day.py $(ARGS)

machines: $(VENV)/.ready-to-run ## install, upgrade, replace and restore by the manual, under a real systemd (needs root, debootstrap and nft)
	PYTHONPATH=tools exec $(BIN)/python -m machines $(ARGS)

# This is separate from `make check`, because it needs a package index that publishes vulnerabilities, and many mirrors do not.
# The script detects such a mirror by first looking up a package that is known to be vulnerable.
audit: $(VENV)/.ready-to-develop ## look up known vulnerabilities of the pinned dependencies
	@sh tools/audit.sh $(BIN)/pip-audit constraints.txt

# The environments, which the targets above create on first use.

$(BIN)/python:
	@found=; \
	for candidate in $(PYTHONS); do \
	  if "$$candidate" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 14))' 2>/dev/null; \
	  then found="$${found:-$$candidate}"; else continue; fi; \
	  if "$$candidate" $(CAN_RUN_SERVER); then found="$$candidate"; break; fi; \
	done; \
	if [ -z "$$found" ]; then \
	  echo "make: no Python of 3.14 or later with the venv module was found (tried: $(PYTHONS))." >&2; \
	  echo "make: install one, or name it: make $(MAKECMDGOALS) PYTHON=/path/to/python3" >&2; \
	  exit 2; \
	fi; \
	echo "Setting up $(VENV) with $$("$$found" --version)"; \
	"$$found" -m venv $(VENV)

$(VENV)/.ready-to-run: pyproject.toml constraints.txt client/holdfast/_version.py | $(BIN)/python
	@echo "Installing Holdfast into $(VENV)"
	@if $(BIN)/python $(CAN_RUN_SERVER); then $(PIP_INSTALL) --editable '.[server,ledger]'; else \
	  $(PIP_INSTALL) --editable '.[cli,ledger]' \
	  && echo "make: installed the client, the command and the ledger, but not the server. $(SERVER_REMEDY)" >&2; fi
	@touch $@

# uv installs the group a minute faster, but ignores pip's configuration, so pip takes over if uv fails.
$(VENV)/.ready-to-develop: $(VENV)/.ready-to-run pyproject.toml constraints.txt jepsen_like/pyproject.toml
	@$(BIN)/python $(CAN_RUN_SERVER) || { echo "make: $(SERVER_REMEDY)" >&2; exit 2; }
	@echo "Installing the tools for tests and checks into $(VENV)"
	@$(PIP_INSTALL) uv
	@$(BIN)/uv pip install --quiet --compile-bytecode --python $(BIN)/python --constraint constraints.txt $(DEVELOPMENT_PACKAGES) \
	  || $(PIP_INSTALL) $(DEVELOPMENT_PACKAGES)
	@touch $@

$(VENV)/.ready-with-servers: $(VENV)/.ready-to-develop
	@VENV=$(VENV) tools/install/get_servers.sh
	@touch $@

$(VENV)/.ready-for-newest: $(VENV)/.ready-to-develop tools/newest_python.py
	@$(BIN)/python tools/newest_python.py $(VENV)/newest
	@touch $@

$(VENV)/.ready-to-measure: $(VENV)/.ready-with-servers pyproject.toml constraints.txt
	@echo "Installing what the benchmarks compare with into $(VENV)"
	@$(PIP_INSTALL) --group bench
	@VENV=$(VENV) tools/install/get_mysql.sh || echo "MySQL could not be installed, so the parts that measure it will fail" >&2
	@VENV=$(VENV) tools/install/get_pgbouncer.sh || echo "PgBouncer could not be installed, so the part that measures it will fail" >&2
	@VENV=$(VENV) tools/install/build_pgbouncer.sh || echo "PgBouncer could not be built, so the part that measures it will fail" >&2
	@touch $@
