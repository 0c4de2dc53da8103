"""Tests that the systemd unit is valid, sandboxed, and consistent with the node's behaviour."""

from __future__ import annotations

import configparser
import os
import re
import sys
from pathlib import Path

import pytest
from deploy_files import KIT, run, tool

from holdfast.cli import exit_codes
from holdfast_coordinator.access import Right
from holdfast_coordinator.config import ENV_SECRET_FILE, load
from holdfast_coordinator.server import EXIT_CONFIGURATION, LEADERSHIP_TRANSFER_SECONDS

UNIT = KIT / "systemd" / "holdfast@.service"
RECONCILER_UNIT = KIT / "systemd" / "holdfast-reconcile@.service"
EXPOSURE_MAX = 2.0
"""Of `systemd-analyze security`, from 0 to 10: what is left is the network, which is the node's whole purpose."""


class Unit(configparser.RawConfigParser):
    """A parser for systemd unit files that preserves the case of names and tolerates repeated settings."""

    def __init__(self, path: Path = UNIT) -> None:
        super().__init__(strict=False, interpolation=None, delimiters=("=",))
        self.read(path)

    def optionxform(self, optionstr: str) -> str:
        return optionstr


@pytest.fixture(params=[UNIT, RECONCILER_UNIT], ids=["node", "reconciler"])
def here(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Return a copy of the unit file whose `ExecStart` runs the `holdfast` command of the current environment."""
    holdfast = Path(sys.executable).parent / "holdfast"
    text = re.sub(r"(?<=ExecStart=)\S+", str(holdfast), request.param.read_text())
    unit = tmp_path / request.param.name.replace("@", "@n1")
    unit.write_text(text)
    return unit


@pytest.mark.usefixtures("external_programs")
def test_unit_passes_systemd_analyze_verify(here: Path) -> None:
    said = run("systemd-analyze", "verify", "--man=no", str(here))
    assert [line for line in said.splitlines() if "holdfast" in line] == []


@pytest.mark.usefixtures("external_programs")
def test_systemd_analyze_detects_invalid_setting(here: Path) -> None:
    here.write_text(here.read_text().replace("ProtectHome=yes", "ProtectHome=perhaps"))
    said = run("systemd-analyze", "verify", "--man=no", str(here))
    assert "Failed to parse protect home value" in said


@pytest.mark.usefixtures("external_programs")
def test_unit_sandbox_exposure_score_is_within_limit(here: Path) -> None:
    tool("systemd-analyze")
    said = run("systemd-analyze", "security", "--offline=true", "--no-pager", str(here))
    found = re.search(r"Overall exposure level for .*: ([0-9.]+)", said)
    assert found, said
    assert float(found[1]) <= EXPOSURE_MAX


@pytest.mark.usefixtures("external_programs")
def test_backup_units_pass_systemd_analyze_verify(tmp_path: Path) -> None:
    for unit in (KIT / "systemd").glob("holdfast-backup.*"):
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/holdfast", sys.prefix))
    service, timer = sorted(tmp_path.glob("holdfast-backup.*"))
    assert "holdfast" not in run("systemd-analyze", "verify", "--man=no", str(service), str(timer))


def test_systemd_unit_settings_match_the_nodes_readiness_exit_code_and_secret_handling() -> None:
    service = Unit()["Service"]
    assert service["Type"] == "notify"
    assert service["ExecReload"] == "kill -HUP $MAINPID"
    assert service["RestartPreventExitStatus"] == str(EXIT_CONFIGURATION) == str(exit_codes.USAGE)
    assert int(service["TimeoutStopSec"]) > 10 * LEADERSHIP_TRANSFER_SECONDS
    assert f"{ENV_SECRET_FILE}=%d/cluster.secret" in service["Environment"]
    assert service["LoadCredential"].startswith("cluster.secret:")


def test_a_temporary_bind_failure_is_retried_without_limit() -> None:
    unit = Unit()
    assert unit["Service"]["Restart"] == "on-failure"
    assert str(os.EX_TEMPFAIL) not in unit["Service"]["RestartPreventExitStatus"].split()
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"


def test_reconciler_unit_restarts_after_every_failure_without_limit() -> None:
    unit = Unit(RECONCILER_UNIT)
    assert unit["Service"]["ExecStart"].split()[1] == "reconcile"
    assert unit["Service"]["Restart"] == "on-failure"
    assert "RestartPreventExitStatus" not in unit["Service"]
    assert unit["Unit"]["StartLimitIntervalSec"] == "0"


def test_the_unit_survives_an_oom_kill_of_the_snapshot_subprocess() -> None:
    service = Unit()["Service"]
    assert service["OOMPolicy"] == "continue"
    assert int(service["OOMScoreAdjust"]) < 0


def test_example_cluster_config_loads_with_the_secret_file_of_the_systemd_unit(
    tmp_path: Path,
) -> None:
    secret = tmp_path / "secret"
    secret.write_text("0123456789abcdef" * 4)
    secret.chmod(0o600)
    config = load(KIT / "systemd" / "cluster.yml", {ENV_SECRET_FILE: str(secret)})
    assert config.warnings == ()
    assert str(config.data_dir) == "/var/lib/" + Unit()["Service"]["StateDirectory"]
    workers, _operators = config.access.identities
    for key in ("payments/7/collect", "customers/7"):  # a payment's key, and its customer's lock
        assert workers.can_access(Right.ACQUIRE, key)
        assert workers.can_access(Right.READ, key)
