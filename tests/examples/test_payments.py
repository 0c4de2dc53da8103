"""examples/payments, run as processes and judged by the provider's books."""

from __future__ import annotations

import json
import re
import shlex
import signal
import sqlite3
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples" / "payments"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def run(program: str, *options: str, orders: str = "") -> subprocess.CompletedProcess[str]:
    result = subprocess.run(  # noqa: S603 - the example
        [sys.executable, EXAMPLE / program, *options],
        input=orders,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert "Traceback" not in result.stderr, result.stderr
    return result


def outcomes(orders: list[str], *options: str) -> list[str]:
    output = run("worker.py", *options, orders="\n".join(orders)).stdout
    return [line.split()[0] for line in output.splitlines()]


def order(payment: str, amount: object, refund_id: str | None = None) -> str:
    kind = (
        {"action": "collect"} if refund_id is None else {"action": "refund", "refund_id": refund_id}
    )
    return json.dumps({**kind, "payment": payment, "customer": "c", "amount": amount})


def transfers() -> list[tuple[str, str | None, int]]:
    with closing(sqlite3.connect("provider.db")) as books:
        return books.execute("SELECT payment, refund_id, amount FROM transfers").fetchall()


@pytest.mark.slow
def test_readme_commands_print_documented_output() -> None:
    """A kill after the charge, timeouts after refunds, duplicates, a decline, and an excessive refund beside two in doubt."""
    statuses = []
    for line, shown in re.findall(
        r"^\$ python (.*)\n([^$`]*)", (EXAMPLE / "README.md").read_text(), re.MULTILINE
    ):
        command, _, source = line.partition(" < ")
        result = run(*shlex.split(command), orders=(EXAMPLE / source).read_text() if source else "")
        assert result.stdout == shown
        statuses.append(result.returncode)
    assert statuses == [-signal.SIGKILL, 1, 75, 0, 0]
    assert transfers() == [("p-1", None, 5000), ("p-1", "r-1", 2000), ("p-1", "r-2", 2000)]


def test_concurrent_workers_with_timeouts_move_money_once(postgres_url: str) -> None:
    """Three workers on PostgreSQL get every order twice. Of three refunds of 40 on a payment of 100, exactly two are paid."""
    payments = [f"p-{number}" for number in range(4)]
    options = ("--locks", postgres_url, "--ledger", postgres_url)

    def work(refund_ids: str, *fault: str) -> list[str]:
        orders = [
            order(payment, 40 if each else 100, each)
            for payment in payments
            for each in (None, *refund_ids)
            for _ in range(2)
        ]
        return outcomes(orders, *options, *fault)

    with ThreadPoolExecutor(3) as pool:
        faults = [f"--fault=timeout-{when}" for when in ("after", "before", "after")]
        results = list(pool.map(work, ("abc", "bca", "cab"), faults))
    assert sum(each.count("retry") for each in results) >= 12
    assert Counter(work("abc")) == {"done": 24, "rejected": 8}
    assert sorted((payment, amount) for payment, _, amount in transfers()) == [
        (payment, amount) for payment in payments for amount in (40, 40, 100)
    ]
    assert run("reconcile.py", "--ledger", postgres_url).returncode == 0


@pytest.mark.slow
def test_invalid_orders_premature_refunds_and_altered_duplicates_never_reach_the_provider() -> None:
    """The worker continues after each of them, and pays the early refund when it is delivered again."""
    invalid = ["{", "[]", order("p", 0), order("p", 1.5), order("p\n", 1), order("p", 1, "")]
    expected = [
        *((each, "rejected") for each in invalid),
        (order("p", 40, "a"), "retry"),
        (order("p", 100), "done"),
        (order("p", 101), "rejected"),
        (order("p", 40, "a"), "done"),
        (order("p", 41, "a"), "rejected"),
    ]
    assert outcomes([each for each, _ in expected]) == [each for _, each in expected]
    assert transfers() == [("p", None, 100), ("p", "a", 40)]
