"""Tests that the commands name the seal of a move, and run no program on a sealed store."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import holdfast
from holdfast.cli import exit_codes
from holdfast.table.portable import describe_seal
from kit.command import holdfast_command, run, run_for_json

LEFT = holdfast.MoveState("m1", "left", "postgresql://db/locks", "olga")


@pytest.fixture
def address(tmp_path):
    sealed = f"sqlite:///{tmp_path / 'locks.db'}"
    with holdfast.connect_sync(sealed) as hf:
        hf.change_move(None, LEFT)
    return sealed


@pytest.mark.slow
@pytest.mark.parametrize("command", ["lock", "once", "elect"])
async def test_program_is_not_run_and_the_exit_code_asks_for_a_later_try(
    address, command, tmp_path
):
    proof = tmp_path / "ran"

    code, output = await holdfast_command(
        command, "--endpoints", address, "k", "--", "touch", proof
    )

    assert (code, proof.exists()) == (exit_codes.UNREACHABLE, False)
    assert describe_seal(LEFT) in output


@pytest.mark.parametrize(("command", "exit_code"), [("status", 0), ("doctor", 1)])
def test_seal_is_shown_until_it_is_lifted(address, command, exit_code):
    result = run(command, "--endpoints", address)
    assert result.exit_code == exit_code
    assert describe_seal(LEFT) in " ".join(result.stdout.split())

    with holdfast.connect_sync(address) as hf:
        hf.change_move(LEFT, replace(LEFT, stage="called_off"))

    assert "this store is sealed" not in run(command, "--endpoints", address).stdout
    move = run_for_json(command, "--endpoints", address)["move"]
    assert (move["stage"], move["other"], move["is_sealed"]) == ("called_off", LEFT.other, False)
