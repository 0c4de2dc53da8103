"""Runs load.py on the operator's machine, and judges its reports."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Final

from long_runs import log, require

from machines.cluster import BUNDLES, CLONE
from machines.host import wait_until
from machines.machine import Machine
from machines.software import NEW, OLD

OLD_ENVIRONMENT: Final = "/opt/workers"
"""The workers' virtual environment, which keeps the previous release, because workers are upgraded last."""
_FOLDER: Final = "/var/lib/load"
_LOAD: Final = (
    f". {CLONE}/{BUNDLES}/workers/env.sh; "
    f"{OLD_ENVIRONMENT}/bin/python -I /share/{NEW.version}/tools/machines/load.py"
)


def install(machine: Machine) -> None:
    machine.run(f"python3 -m venv {OLD_ENVIRONMENT}")
    machine.run(f"{OLD_ENVIRONMENT}/bin/pip install '{CLONE}/dist/{OLD.wheel_name}[server]'")


@contextlib.contextmanager
def run_load(machine: Machine) -> Iterator[None]:
    """Run the load during the block, and then verify what the workers saw."""
    machine.run(
        f"mkdir {_FOLDER}; systemd-run --unit holdfast-load bash -ec '{_LOAD} run {_FOLDER}'"
    )
    wait_until("the load has started", lambda: machine.succeeds(f"test -e {_FOLDER}/started"))
    yield
    machine.run(f"touch {_FOLDER}/stop")
    wait_until(
        "the load has ended", lambda: not machine.succeeds("systemctl is-active holdfast-load")
    )
    require(machine.succeeds(f"test -e {_FOLDER}/report.json"), "the load kept its lock to the end")
    report = json.loads(machine.run(f"cat {_FOLDER}/report.json"))
    log(
        f"longest pause between answers: {report['longest_pause']:.2f} s, errors: {report['errors']}"
    )
    require(not report["errors"], "no call failed")
    require(set(report["runs"].values()) == {1}, f"each of {len(report['runs'])} keys ran once")


def require_finished_keys(machine: Machine) -> None:
    """Repeat every call of the load, and verify that each gets its stored result."""
    report = json.loads(machine.run(f"{_LOAD} repeat {_FOLDER}").splitlines()[-1])
    log(f"keys that ran again: {len(report['runs'])}, errors: {report['errors']}")
    require(not report["runs"] and not report["errors"], "the finished keys are still finished")
