"""Tests of Ctrl-C in `holdfast-jepsen`."""

from unittest.mock import Mock

import pytest

from holdfast_jepsen.command import main
from holdfast_jepsen.exit_codes import EXIT_CODES


@pytest.mark.parametrize(
    ("arguments", "interrupted"),
    [
        ("stories", "cli.stories.run"),
        ("replay 1", "sim.run.run"),
        ("live", "live.run.LiveRun.execute"),
        ("sim --scenario rollbacks", "command._validate_scenario"),
    ],
)
def test_interrupted_command_is_unknown_without_a_traceback(
    monkeypatch, capsys, arguments, interrupted
):
    monkeypatch.setattr(f"holdfast_jepsen.{interrupted}", Mock(side_effect=KeyboardInterrupt))
    assert main(arguments.split()) == EXIT_CODES["unknown"]
    assert capsys.readouterr().err == "holdfast-jepsen: interrupted\n"
