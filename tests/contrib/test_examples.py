"""Tests that run the command lines of the cron and systemd files in `examples/` against a real node."""

from __future__ import annotations

import configparser
import shlex
import stat
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import holdfast
from kit.cluster import ClusterFactory, run_in_background
from kit.waiting import WITHIN_SECONDS, block_until

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.timeout(240)

EXAMPLES = Path(__file__).parents[2] / "examples"
PLACE = "http://n1:7601,http://n2:7601,http://n3:7601"


@pytest.fixture(scope="module")
def endpoints(new_shared_cluster: ClusterFactory) -> Iterator[str]:
    """Return the URL of one real node."""
    cluster = new_shared_cluster(nodes=1)
    with run_in_background(cluster):
        yield cluster.endpoints


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    """Create stubs of the programs that the examples run. Each prints its name and token, and exits when stdin closes."""
    folder = tmp_path / "bin"
    folder.mkdir()
    work = f'#!/bin/sh\necho "$(basename "$0") $HOLDFAST_TOKEN"\nexec {sys.executable} -c "import sys; sys.stdin.read()"\n'
    for name, text in {
        "holdfast": f'#!/bin/sh\nexec {sys.executable} -m holdfast "$@"\n',
        "nightly-report": work,
        "dispatcher": work,
        # Each test has its own day, which does not end during the test.
        "date": f'#!/bin/sh\n[ "$*" = +%F ] && cat {tmp_path}/today\n',
    }.items():
        (folder / name).write_text(text)
        (folder / name).chmod((folder / name).stat().st_mode | stat.S_IXUSR)
    (tmp_path / "today").write_text(tmp_path.name)
    return folder


class Run:
    """A process that runs a command line of an example, standing for one machine."""

    def __init__(self, command: list[str], environment: dict[str, str]) -> None:
        self._process = subprocess.Popen(  # noqa: S603 - a line of our own example
            command,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def said(self) -> str:
        """Return the next line of the process's standard output, or an empty string if it has exited."""
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def ends(self) -> int:
        """Let the program end, and return the exit code."""
        self.rest = self._process.communicate()
        return self._process.returncode

    def terminate(self) -> int:
        self._process.terminate()
        self._process.wait(WITHIN_SECONDS)  # before the end of its input can end the program
        return self.ends()


def unit(name: str) -> configparser.RawConfigParser:
    parser = configparser.RawConfigParser(strict=True)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string((EXAMPLES / "systemd" / name).read_text())
    return parser


def of_unit(name: str, endpoints: str, programs: Path) -> Run:
    """Start the command of an example systemd unit, as systemd would."""
    service = unit(name)["Service"]
    variable, _, value = service["Environment"].partition("=")
    assert value == PLACE
    line = service["ExecStart"].replace("/usr/local/bin/", f"{programs}/")
    assert "%" not in line.replace("%%", ""), "systemd would expand a specifier"
    line = line.replace("%%", "%").replace("$$", "$")
    environment = {variable: endpoints, "PATH": f"{programs}:/usr/bin:/bin"}
    return Run(shlex.split(line), environment)


def of_cron(endpoints: str, programs: Path) -> Run:
    """Start the command of the example crontab, as cron would."""
    lines = (EXAMPLES / "cron" / "nightly-report").read_text().splitlines()
    told = [line for line in lines if line and not line.startswith("#")]
    environment = dict(line.split("=", 1) for line in told[:-1])
    assert environment["HOLDFAST_ENDPOINTS"] == PLACE
    environment |= {"HOLDFAST_ENDPOINTS": endpoints, "PATH": f"{programs}:/usr/bin:/bin"}
    minute, hour, _day, _month, _weekday, user, command = told[-1].split(None, 6)
    assert (minute, hour, user) == ("0", "3", "reports")
    assert "%" not in command.replace("\\%", ""), "cron would end the command there"
    return Run([environment["SHELL"], "-c", command.replace("\\%", "%")], environment)


def test_cron_example_runs_report_on_only_one_machine(endpoints: str, programs: Path) -> None:
    first = of_cron(endpoints, programs)
    assert first.said().startswith("nightly-report ")
    second = of_cron(endpoints, programs)
    assert first.ends() == 0
    late = of_cron(endpoints, programs)
    assert (second.ends(), late.ends()) == (0, 0)
    assert first.rest == second.rest == late.rest == ("", "")
    (programs.parent / "today").write_text("tomorrow")
    next_day = of_cron(endpoints, programs)
    assert next_day.said().startswith("nightly-report ")
    assert next_day.ends() == 0


def test_systemd_timer_example_runs_report_on_only_one_machine(
    endpoints: str, programs: Path
) -> None:
    first = of_unit("nightly-report.service", endpoints, programs)
    assert first.said().startswith("nightly-report ")
    second = of_unit("nightly-report.service", endpoints, programs)
    assert (first.ends(), second.ends()) == (0, 0)
    assert second.rest[0] == ""
    assert f"'reports/{programs.parent.name}' is done already" in second.rest[1]
    assert unit("nightly-report.timer")["Timer"]["OnCalendar"]


def test_systemd_service_example_stops_cleanly_as_standby_and_as_holder(
    endpoints: str, programs: Path
) -> None:
    holder = of_unit("dispatcher.service", endpoints, programs)
    assert holder.said().startswith("dispatcher ")
    standby = of_unit("dispatcher.service", endpoints, programs)
    with holdfast.connect_sync(endpoints) as client:
        block_until(lambda: client.read_lock("payments/dispatcher").waiters)
    accepted = int(unit("dispatcher.service")["Service"]["SuccessExitStatus"])
    assert (standby.terminate(), holder.terminate()) == (accepted, accepted)


def test_systemd_service_example_fails_over_to_second_machine(
    endpoints: str, programs: Path
) -> None:
    first = of_unit("dispatcher.service", endpoints, programs)
    name, token = first.said().split()
    assert name == "dispatcher"
    second = of_unit("dispatcher.service", endpoints, programs)
    first.terminate()
    name, later = second.said().split()
    assert name == "dispatcher"
    assert int(later) > int(token)
    second.terminate()
    service = unit("dispatcher.service")["Service"]
    grace = shlex.split(service["ExecStart"])[3]
    assert int(service["TimeoutStopSec"]) > int(grace)
