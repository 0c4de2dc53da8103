"""End-to-end tests of the demo with real processes, including its three `--without-*` control runs and its cleanup."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from holdfast_demo import runner
from holdfast_demo.faults import BODY_STEPS, RECOVERY_STEPS
from holdfast_demo.runner import run_demo
from kit.waiting import block_until

pytestmark = pytest.mark.timeout(300)

HAS_PROC = Path("/proc/self/environ").exists()

SMALL = ("--workers", "3", "--messages", "m.jsonl")


def write_messages(path: Path, count: int) -> Path:
    """Write a message file with `count` orders, every third one duplicated, plus one refund and one malformed line."""
    lines = ["this is not a message"]
    for number in range(count):
        order = {
            "payment_id": f"p-{number}",
            "customer": str(number % 7),
            "action": "collect",
            "amount": 500,
            "currency": "EUR",
        }
        lines += [json.dumps(order)] * (2 if number % 3 == 0 else 1)
    lines.append(
        json.dumps(
            order | {"payment_id": "p-0", "customer": "0", "action": "refund", "amount": 200}
        )
    )
    path.write_text("\n".join(lines) + "\n")
    return path


async def start(folder: Path, *words: str) -> asyncio.subprocess.Process:
    """Start a demo whose temporary files are in `folder`."""
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "holdfast", "demo", "--seed", "3", *words),
        cwd=folder,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env=os.environ | {"TMPDIR": str(folder), "COLUMNS": "80"},
    )


def processes_of(folder: Path) -> list[Path]:
    """Return the /proc entries of the running processes of the demo in `folder`, identified by their environment."""
    marker = f"TMPDIR={folder}\0".encode()
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if (
                marker in (process / "environ").read_bytes()
                and "Z" not in (process / "stat").read_text().split()[2]
            ):
                found.append(process)
        except OSError:
            continue  # ended meanwhile, or somebody else's
    return found


def names_in(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def kill_running_workers(demo: asyncio.subprocess.Process, folder: Path) -> None:
    """SIGKILL the workers of `demo` that are not frozen, allowing for SIGSTOP taking a moment to show on a busy machine."""
    processes = processes_of(folder)

    def read_states() -> dict[int, str]:
        states = {}
        for process in processes:
            with suppress(FileNotFoundError, ProcessLookupError):  # ended by the demo's SIGTERM
                pid, _, state, parent = (process / "stat").read_text().split()[:4]
                if int(parent) == demo.pid and b"demo.worker" in (process / "cmdline").read_bytes():
                    states[int(pid)] = state
        return states

    states = block_until(read_states, lambda states: "T" in states.values() or not states)
    for pid, state in states.items():
        if state != "T":
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
async def test_provider_and_ledger_agree_under_every_fault(tmp_path: Path) -> None:
    demo = await start(tmp_path)
    assert demo.stdout is not None
    story = ""
    async for line in demo.stdout:
        story += line.decode()
        if b"FROZEN" in line and HAS_PROC:
            kill_running_workers(demo, tmp_path)
    assert await demo.wait() == 0, story
    for what in (
        r"n\d: KILLED",
        r"n\d: started again, and ready",
        r"w\d: late write refused as STALE",
        *(rf"\n +{step} +[12] +[12] +[12]" for step in BODY_STEPS + RECOVERY_STEPS),
        r"provider: [1-9]\d timeouts",
        r"charges EUR .* 0 *\n",
        r"refunds EUR +(\d+ \(\d+\)) +\1 +- +0",
        r"\d+ charges were pending, of which 2 failed",
        r"webhooks: \d+ sent; \d+ raced the call, [1-9]\d* came twice, [1-9]\d* were lost",
        r"lost in a crash: 4 orders before the provider call, 4 after it",
        r"happened once +111 +50",
        r"declined by the provider +7 +0",
        r"orders booked by reconcile: [1-9]",
        r"overtook their charge and were paid later: [1-9]",
        r"refund r2 of pay-0001 .*: 1 at the provider, 1 in the ledger",
        r"kept +no key stays in doubt",
    ):
        assert re.search(what, story), f"{what!r} is not in:\n{story}"
    # Whether a charge is booked before it bounces depends on the faults that it meets.
    bounces = re.findall(r"(?:bounced, was reversed|bounced before it was booked) +(\d+) +0", story)
    assert sum(map(int, bounces)) == 2, story
    if HAS_PROC:
        assert re.search(r"w\d: died; .* started again", story), story
    assert processes_of(tmp_path) == []
    assert names_in(tmp_path) == []


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
async def test_demo_reports_duplicate_payments_when_deduplication_or_fencing_is_disabled(
    tmp_path: Path,
) -> None:
    """The demo must report duplicate payments when either of its two protections is switched off.

    Without the `payment` decorator, the provider charges twice although the ledger shows one charge. Without fencing
    tokens, the ledger books one charge twice.
    """
    write_messages(tmp_path / "m.jsonl", 4)
    demos = [
        await start(tmp_path, *SMALL, "--json", flag)
        for flag in ("--without-once", "--without-fence")
    ]
    printed = [(await demo.communicate())[0] for demo in demos]
    assert [demo.returncode for demo in demos] == [1, 1], printed
    plain, naive = map(json.loads, printed)

    assert plain["violations"]
    assert all(each["at_provider"] > each["in_ledger"] == 1 for each in plain["violations"])
    assert (plain["ledger_balanced"], plain["late_write"]) == (True, "stale")

    assert [(each["at_provider"], each["in_ledger"]) for each in naive["violations"]] == [(1, 2)]
    assert [twice["times"] for twice in naive["recorded_twice"]] == [2]
    assert (naive["late_write"], naive["captured_once"], naive["malformed_lines"]) == (
        "captured",
        4,
        1,
    )
    assert processes_of(tmp_path) == []
    assert names_in(tmp_path) == ["m.jsonl"]


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
async def test_demo_fails_without_the_reconciler_because_lost_messages_stay_in_doubt(tmp_path):
    """Without `holdfast reconcile`, the demo must fail, because payments whose messages were lost are never finished.

    Of five payments, one loses its message after the customer was charged, and another before.
    """
    write_messages(tmp_path / "m.jsonl", 5)
    demo = await start(tmp_path, *SMALL, "--json", "--without-reconciler")
    printed, _ = await demo.communicate()
    assert demo.returncode == 1, printed
    result = json.loads(printed)
    collects = [each for each in result["in_doubt"] if each["key"].endswith("/collect")]
    assert sorted((each["at_provider"], each["in_ledger"]) for each in collects) == [(0, 0), (1, 0)]
    assert result["open_keys"] == len(result["in_doubt"]) == sum(result["lost_messages"].values())
    assert [each["promise"] for each in result["promises"] if not each["kept"]] == [
        "no key stays in doubt or pending",
        "provider and ledger agree to the cent",
        "each order happened once or was refused",
    ]
    assert (result["booked_by_reconcile"], result["violations"]) == (0, [])
    assert names_in(tmp_path) == ["m.jsonl"]


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
async def test_sigterm_stops_all_demo_processes_including_frozen_worker(
    tmp_path: Path,
) -> None:
    write_messages(tmp_path / "m.jsonl", 6)
    demo = await start(tmp_path, *SMALL)
    assert demo.stdout is not None
    async for line in demo.stdout:
        if b"FROZEN" in line:
            break
    demo.send_signal(signal.SIGTERM)
    rest = (await demo.stdout.read()).decode()
    assert await demo.wait() == 143, rest
    assert "interrupted; everything was stopped" in rest
    assert processes_of(tmp_path) == []
    assert names_in(tmp_path) == ["m.jsonl"]


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
def test_stuck_demo_prints_reason_and_keeps_logs(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("holdfast_demo.director.STALL_SECONDS_MAX", 0.0)
    assert run_demo(None, workers=2) == 1
    assert "could not continue: no message was settled" in capfd.readouterr().err
    assert list(tmp_path.glob("*/provider.log"))


def test_invalid_arguments_print_the_reason_and_exit_with_code_2(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    empty = tmp_path / "empty.jsonl"
    empty.write_text("nothing\n")
    assert run_demo(tmp_path / "none.jsonl") == 2
    assert run_demo(empty) == 2
    refund = {
        "payment_id": "p",
        "customer": "c",
        "action": "refund",
        "amount": 5,
        "currency": "EUR",
    }
    (tmp_path / "refund.jsonl").write_text(json.dumps(refund))
    assert run_demo(tmp_path / "refund.jsonl") == 2
    assert run_demo(None, workers=1) == 2
    said = capfd.readouterr()
    assert "No such file" in said.err
    assert "not one usable message in it" in said.err
    assert "no collect in it" in said.err
    assert "2 to 64 workers" in said.err
    assert "line 1 skipped" in said.out


@pytest.mark.usefixtures("node_processes")
async def test_ctrl_c_in_ui_mode_still_returns_report(monkeypatch, tmp_path):
    """`holdfast demo --ui` keeps its cluster running until Ctrl-C, so Ctrl-C must not discard the demo's report."""

    async def play(*_):
        asyncio.get_running_loop().call_soon(os.kill, os.getpid(), signal.SIGINT)
        await runner._wait_until_cancelled()
        return "the report"

    monkeypatch.setattr(runner, "_run_scenario", play)
    ended = runner._run_until_signalled(None, None, tmp_path, None, runner._PipeAwareConsole())
    assert await ended == "the report"


@pytest.mark.release
@pytest.mark.usefixtures("node_processes")
async def test_closed_stdout_interrupts_demo_like_ctrl_c(monkeypatch, tmp_path):
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "w") as unread, monkeypatch.context() as patched:
        patched.setattr(sys, "stdout", unread)
        out = runner._PipeAwareConsole()

        async def play(*_):
            out.print("w1: FROZEN")
            await asyncio.get_running_loop().create_future()

        patched.setattr(runner, "_run_scenario", play)
        with pytest.raises(runner._Interrupted):
            await runner._run_until_signalled(None, None, tmp_path, None, out)
