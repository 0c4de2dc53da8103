"""Tests that the type hints of the public API are complete, and that pyright accepts correct usage and flags misuse."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
INTERNAL = ("holdfast.stores.", "holdfast.cli.", "holdfast.table.", "holdfast.protocol.")
"""Reached by an address, by the command line, and by the coordinator: programs do not import them."""


def pyright(*arguments: str, cwd: Path = ROOT) -> dict[str, Any]:
    """Run pyright and return its JSON report. PYTHONPATH is set because pyright ignores the .pth of an editable install."""
    path = os.pathsep.join([str(ROOT / "client"), sysconfig.get_paths()["purelib"]])
    told = subprocess.run(  # noqa: S603 - a tool of ours
        [sys.executable, "-m", "pyright", "--outputjson", *arguments],
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=170,
        check=False,
    )
    answer: dict[str, Any] = json.loads(told.stdout)
    return answer


@pytest.mark.release
@pytest.mark.timeout(180)
@pytest.mark.usefixtures("external_programs")
def test_every_public_symbol_has_a_known_type() -> None:
    told = pyright("--verifytypes", "holdfast", "--ignoreexternal")["typeCompleteness"]
    symbols = [each for each in told["symbols"] if each["isExported"]]
    assert told["pyTypedPath"], "py.typed is not there"
    assert len(symbols) > 300, "it has looked at the wrong package"
    untyped = [
        each["name"]
        for each in symbols
        if not each["isTypeKnown"] and not each["name"].startswith(INTERNAL)
    ]
    assert untyped == []


USES = """
import holdfast
from collections.abc import Callable, Coroutine
from typing import Any, assert_type

hf = holdfast.connect("memory://")
blocking = holdfast.connect_sync("memory://")

@blocking.once("{payment}", retain=holdfast.DAY, recover=lambda payment: holdfast.NOT_DONE, no_effect=(KeyError,))
def once_blocking(payment: str) -> int: return 0

@hf.once("{payment}")
async def once_async(payment: str) -> str:
    assert_type(once_blocking(payment), int)
    return holdfast.current_grant().idempotency_key

async def use_once() -> None:
    assert_type(await once_async(payment="p"), str)

@hf.locked("customer:{customer_id}")
async def collect(customer_id: int, *, amount: int = 1) -> str: ...

@hf.locked("customer:{customer_id}", on_held="skip", max_hold=60)
async def skipping(customer_id: int) -> str: ...

@blocking.locked(["a/{x}", "b/{x}"], on_held="wait")
def work(x: int) -> float: ...

@blocking.locked("a/{x}", on_held="skip")
def skipping_work(x: int) -> float: ...

async def uses() -> None:
    assert_type(await collect(1, amount=2), str)
    assert_type(await skipping(1), str | None)
    assert_type(work(1), float)
    assert_type(skipping_work(x=1), float | None)
    assert_type(await hf.acquire_lock("k", wait=None), bool)
    async with hf.lock("k", on_at_risk=lambda grant, left: print(grant.token + 1, left + 0.5)) as grant:
        assert_type(grant, holdfast.AsyncGrant)
        assert_type(grant.fence, int)
        assert_type(await grant.checkpoint("psp_called"), None)
        assert_type(grant.previous_checkpoint, holdfast.Checkpoint | None)
        with grant.guard(5.0) as same:
            assert_type(same, holdfast.Grant)
        assert_type(grant.previous, holdfast.Previous | None)
    with blocking.lock(["a", "b"]) as held:
        assert_type(held.lost_code, holdfast.LossCode | None)
        assert_type(held.complete("psp-77", retain=60, key="a"), None)
    async with hf.semaphore("k", 2, wait=None) as permit, hf.lock("r", mode="shared") as shared:
        assert_type(permit, holdfast.SharedGrant)
        assert_type(shared.fence, int | None)
    async with hf.election("boss").campaign() as leadership:
        assert_type(leadership.epoch, int)
    async for leader in hf.election("boss").observe():
        assert_type(leader, holdfast.Leader | None)
    async with hf.watch("payments/") as watch:
        async for event in watch:
            assert_type(event, holdfast.Record | holdfast.Restarted)
    for event in blocking.watch(timeout=1):
        assert_type(event, holdfast.Record | holdfast.Restarted)
    try:
        ...
    except holdfast.AlreadyDone as done:
        assert_type(done.result, str)
"""

MISUSES = """
import holdfast

hf = holdfast.connect("memory://")
blocking = holdfast.connect_sync("memory://")

@hf.locked("customer:{customer_id}")
async def collect(customer_id: int) -> str: ...

@hf.locked("k")
def plain() -> str: ...            # 1: not a coroutine function

async def misuses() -> None:
    await collect("one")           # 2: the function's own parameters are kept
    hf.lock("k", timeout=3)        # 3: no such option
    hf.locked("k", waits=3)        # 4: nor there
    hf.locked("k", on_held="ignore")  # 5: nor such a choice
    with hf.lock("k"):             # 6: the asynchronous lock is entered with `async with`
        pass
    async with hf.shared("k") as shared:
        await shared.complete("x", retain=60)  # 7: one of several cannot say that the work is done
    async with blocking.lock("k"):  # 8: the blocking lock is entered with `with`
        pass
    async with blocking:           # 9: and so is its client
        pass
    await holdfast.connect("memory://")  # 10: a client is not awaited
    blocking.lock("k")(plain)      # 11: a lock is no decorator
    hf.semaphore("k", "2")         # 12: a limit is a number
    hf.lock("k", context=17)       # 13: a context is text
"""


@pytest.mark.timeout(180)
@pytest.mark.usefixtures("external_programs")
def test_pyright_accepts_correct_usage_and_flags_each_misuse(tmp_path: Path) -> None:
    (tmp_path / "uses.py").write_text(USES)
    (tmp_path / "misuses.py").write_text(MISUSES)
    found = pyright(".", cwd=tmp_path)["generalDiagnostics"]
    errors = [
        (Path(each["file"]).name, each["range"]["start"]["line"])
        for each in found
        if each["severity"] == "error"
    ]
    assert [each for each in errors if each[0] == "uses.py"] == [], found
    marked = {
        number for number, line in enumerate(MISUSES.splitlines()) if line.rpartition("  # ")[1]
    }
    # A decorator that does not fit is reported on its own line, the one above.
    lines = {line + 1 if "@hf.locked" in MISUSES.splitlines()[line] else line for _, line in errors}
    assert lines == marked, found
