"""Tests that follow docs/guide/subscriptions.md as its reader does. test_money_programs.py searches its handler too."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from money_programs import Subscriptions
from page_handlers import ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator

EXAMPLE = ROOT / "examples" / "subscriptions"
PAGE = (ROOT / "docs" / "guide" / "subscriptions.md").read_text()
BLOCKS = re.findall(r"^```(\w+)\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for program in EXAMPLE.glob("*.py"):
        shutil.copy(program, tmp_path)
    return tmp_path


def run_commands(commands: str, folder: Path) -> str:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}"
    done = subprocess.run(  # noqa: S603 - our own page
        ["/bin/sh", "-ec", commands],
        cwd=folder,
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_code_of_the_page_is_part_of_the_example() -> None:
    language, code = BLOCKS[0]
    assert language == "python"
    assert code in (EXAMPLE / "billing.py").read_text()


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("external_programs")
def test_commands_print_the_output_of_the_page(folder: Path) -> None:
    steps = list(zip(BLOCKS[1::2], BLOCKS[2::2], strict=True))
    assert steps
    for (language, commands), output in steps:
        assert language == "sh"
        assert ("text", run_commands(commands, folder)) == output


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("external_programs")
@pytest.mark.parametrize("scenario", ["declines", "pays-after-a-decline", "bounces"])
def test_handler_passes_the_further_checks(folder: Path, scenario: str) -> None:
    assert run_commands(f"python check.py {scenario}", folder) == f"passed {scenario}\n"


@pytest.fixture
def shop() -> Iterator[Subscriptions]:
    with ExitStack() as stack:
        shop = Subscriptions(stack)
        shop.query("INSERT INTO subscriptions VALUES ('s-1', 999, '2030-01-15')")
        shop.names["issue_invoices"]("2030-01-15")
        yield shop


def run_scheduler(shop: Subscriptions, today: str) -> list[str]:
    """Collect what is due, and return the state of each attempt."""
    shop.names["collect_due"](today)
    return [state for (state,) in shop.query("SELECT state FROM attempts ORDER BY attempt")]


def test_declined_invoice_is_tried_every_third_day_and_three_times(shop: Subscriptions) -> None:
    shop.bank.first_status = "failed"
    requests = []
    for day in (15, 17, 18, 21, 24):
        states = run_scheduler(shop, f"2030-01-{day}")
        requests.append(len(shop.bank.transfers))
    assert (requests, states) == ([1, 1, 2, 3, 3], ["declined"] * 3)


def test_lost_response_leads_to_no_new_attempt(shop: Subscriptions) -> None:
    shop.bank.fault = "lost response"
    assert run_scheduler(shop, "2030-01-15") == ["open"]
    assert (run_scheduler(shop, "2030-01-25"), len(shop.bank.transfers)) == (["paid"], 1)


def test_attempt_that_is_paid_after_its_decline_stops_the_next_one(shop: Subscriptions) -> None:
    shop.bank.first_status = "failed"
    assert run_scheduler(shop, "2030-01-15") == ["declined", "open"]
    shop.bank.transfers[0]["status"] = "succeeded"
    shop.hf.settle(shop.names["collect"], "s-1", "2030-01-15", 1, 999)
    assert run_scheduler(shop, "2030-01-25") == ["paid", "declined"]
    assert len(shop.bank.transfers) == 1
