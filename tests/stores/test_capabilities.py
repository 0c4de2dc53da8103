"""Tests of store capabilities: their documentation, the `capabilities` command, and the `require` option."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from capabilities_page import render_reference_page
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from holdfast.stores import capabilities

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "capabilities.md"


def test_capabilities_page_matches_generated_output() -> None:
    """The reference page of store capabilities must equal the output of the script that generates it."""
    assert PAGE.read_text() == render_reference_page(), "run `make generate`"


@pytest.mark.parametrize("name", capabilities.NAMES)
def test_every_capability_value_is_documented(name: str) -> None:
    for value in type(capabilities.CLUSTER.values()[name]):
        assert f"`{value.value}`" in PAGE.read_text()


def test_cluster_has_strongest_value_of_every_capability() -> None:
    for name, best in capabilities.CLUSTER.values().items():
        assert best.strength == len(type(best)) - 1, name


@pytest.mark.parametrize(
    ("address", "require"),
    [
        ("memory://", "fencing=global"),
        ("redis://localhost", "fencing=global"),
        ("redis://localhost", "durability=disk"),
        ("postgresql://localhost/locks", ["failover=keeps"]),
        ("sqlite:///locks.db", "waiting=pushed, fencing=global"),
    ],
)
def test_store_below_required_capability_is_refused(address: str, require: str | list[str]) -> None:
    for connect in (holdfast.connect, holdfast.connect_sync):
        with pytest.raises(
            holdfast.Unsuitable, match=r"is required, and .* It is given by: .*cluster"
        ):
            connect(address, require=require)


def test_store_meeting_required_capabilities_is_accepted() -> None:
    holdfast.connect("sqlite:///locks.db", require="fencing=per_key, durability=process")
    holdfast.connect("http://127.0.0.1:7601", require=("failover=keeps", "clock=steady"))


@pytest.mark.parametrize("require", ["speed=high", "fencing", "fencing=", "fencing=strong"])
def test_unknown_requirement_raises_value_error(require: str) -> None:
    with pytest.raises(ValueError, match=r"not '"):
        holdfast.connect("memory://", require=require)


def test_capabilities_command_shows_store_and_checks_requirements(redis_url: str) -> None:
    shown = CliRunner().invoke(command, ["capabilities", redis_url])
    assert shown.exit_code == 0
    assert not shown.stderr
    assert "until_loss" in shown.output
    assert "asynchronous" in shown.output
    refused = CliRunner().invoke(
        command, ["capabilities", redis_url, "--require", "fencing=global"]
    )
    assert refused.exit_code == 1
    unknown = CliRunner().invoke(command, ["capabilities", "gopher://localhost"])
    assert unknown.exit_code == 2
    everything = CliRunner().invoke(command, ["capabilities", "--json"])
    assert '"cluster": {"fencing": "global"' in everything.output


def test_capabilities_of_unreachable_redis_are_shown_with_warning() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        shown = CliRunner().invoke(command, ["capabilities", f"redis://:secret@127.0.0.1:{port}"])
    assert shown.exit_code == 0
    assert "could not identify the server" in shown.stderr
    assert "secret" not in shown.output
    assert "until_loss" in shown.stdout
