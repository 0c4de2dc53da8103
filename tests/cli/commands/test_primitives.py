"""Tests of the requests, output and exit codes of `show`, `history`, `force` and similar commands, with a fake client."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import sys
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli import connection
from holdfast.cli.app import command
from holdfast.cli.commands import history, watch
from holdfast.cli.run import lock_runner
from holdfast.protocol.history.export import export_event_log
from holdfast.results.history import parse_event_record, parse_explanation, parse_history_page
from holdfast.results.parsing import parse_closed_page, parse_lock_info
from holdfast.table.event_log import EventLog
from holdfast.table.limits.definitions import EVENT_BLOCK_RECORDS
from holdfast_ledger import Ledger

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

CLOSED = {
    "key": "k",
    "by": "in_doubt",
    "token": 7,
    "ended": "expired",
    "remaining_ms": None,
    "result": None,
}
LOCK = {
    "key": "k",
    "holders": [
        {
            "token": 9,
            "session_ref": "aa",
            "owner": "anna",
            "context": "task 1",
            "mode": "shared",
            "limit": 2,
            "held_ms": 500,
            "remaining_ms": 1500,
        }
    ],
    "waiters": [
        {
            "session_ref": "bb",
            "owner": "bert",
            "context": "task 4",
            "keys": ["k", "j"],
            "mode": "exclusive",
            "limit": None,
            "waited_ms": 250,
            "remaining_wait_ms": 3000,
        }
    ],
    "queue_length": 2,
    "closed": None,
    "checkpoint": {"token": 5, "value": "psp_called"},
    "previous": {"token": 5, "ended": "forced", "floor": 6},
}
RECORD = {
    "revision": 3,
    "kind": "ended",
    "cluster_ms": 10,
    "wall_ms": 1_700_000_000_000,
    "token": 7,
    "keys": ["k"],
    "owner": "anna",
    "held_ms": 1500,
    "ended": "forced",
    "operator": "olga",
    "reason": "hung",
}


def trail_file(blocks: int = 2, rest: int = 3) -> bytes:
    event_log = EventLog(10, 10_000_000)
    for number in range(blocks * EVENT_BLOCK_RECORDS + rest):
        common = (number, 1_700_000_000_000 + number, number + 1, ("k",), "owner")
        event_log.append(("granted", *common, None, "exclusive", None, 5), 1)
    return b"".join(export_event_log(event_log, "c", 0))


class FakeClient:
    """A fake client that returns preset responses and records the arguments of calls in `asked`."""

    def __init__(self) -> None:
        self.asked: dict[str, Any] = {}
        self.lock_body: dict[str, Any] = LOCK
        self.records = [RECORD]
        self.events: list[Any] = []
        self.exported = trail_file()
        self.refusal: holdfast.HoldfastError | None = None
        self.resolved = True

    async def __aenter__(self) -> FakeClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    async def read_lock(self, key: str) -> holdfast.LockInfo:
        return parse_lock_info(self.lock_body)

    async def explain(self, key: str) -> holdfast.Explanation:
        blocker = {"key": "k", "token": 9, "session_ref": "aa", "owner": "anna", "context": None}
        waiter = LOCK["waiters"][0] | {"waits_for": [blocker]}  # type: ignore[index,operator]
        figures = {
            "count": 4,
            "waited_ms": {"p50": 20, "max": 900},
            "held_ms": None,
            "since_revision": 1,
        }
        return parse_explanation(LOCK | {"waiters": [waiter], "grants": figures})

    async def closures(self, prefix: str, **more: Any) -> holdfast.ClosedPage:
        self.asked |= {"prefix": prefix, **more}
        return parse_closed_page({"closed": [CLOSED], "next": "k"})

    async def history_page(self, key: str, *, limit: int, **more: Any) -> holdfast.HistoryPage:
        late = {"key": key, "fence": 7, "highest": 9, "wall_ms": 1_700_000_060_000}
        records = []
        if "after" in more:  # the events; the other requests are for the bounds and late writes
            self.asked |= {"key": key, **more}
            records = self.records
        page = {
            "key": key,
            "records": records,
            "next": None,
            "first_revision": 12,
            "last_revision": 12,
        }
        return parse_history_page(page | {"late_writes": [late]})

    async def export_history(self, *, after: int) -> AsyncIterator[bytes]:
        self.asked |= {"after": after}
        for start in range(0, len(self.exported), 1000):
            yield self.exported[start : start + 1000]
        if self.refusal is not None:
            raise self.refusal

    async def force_release(self, key: str, **more: Any) -> holdfast.Forced:
        self.asked |= {"key": key, **more}
        if self.refusal is not None:
            raise self.refusal
        return holdfast.Forced((9,), 10)

    async def resolve(self, key: str, **more: Any) -> bool:
        self.asked |= {"key": key, **more}
        return self.resolved

    def watch(self, prefix: str, **more: Any) -> FakeWatch:
        self.asked |= {"prefix": prefix, **more}
        return FakeWatch(self.events)


class FakeWatch:
    """A fake watch that yields the given events and then raises a given error or simulates Ctrl-C."""

    revision = 2

    def __init__(self, events: list[Any]) -> None:
        self._events = iter(events)

    async def __aenter__(self) -> FakeWatch:
        return self

    async def __aexit__(self, *_: object) -> None:
        return None

    def __aiter__(self) -> FakeWatch:
        return self

    async def __anext__(self) -> Any:
        event = next(self._events, None)
        if event is None:
            raise KeyboardInterrupt
        if isinstance(event, Exception):
            raise event
        return event


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> FakeClient:
    fake = FakeClient()
    for module in (connection, history, watch):
        monkeypatch.setattr(module, "connect", lambda _: fake)
    return fake


def run(*words: str) -> Any:
    return CliRunner().invoke(command, list(words))


def test_show_prints_lock_mode_holders_waiters_saved_progress_and_previous_holder(
    client: FakeClient,
) -> None:
    shown = run("show", "k").stdout
    assert "held as one of 2 with token 9 by anna (session aa, task 1)" in shown
    assert "waits: bert (session bb, task 4), together with j" in shown
    assert "and 1 more" in shown
    assert "checkpoint of token 5: psp_called" in shown
    assert "before: token 5, forced, floor 6" in shown
    client.lock_body = LOCK | {"holders": [], "closed": CLOSED}
    assert "in doubt: its last hold (token 7) expired" in run("show", "k").stdout


def test_explain_prints_blockers_and_wait_times(client: FakeClient) -> None:
    told = run("explain", "k").stdout
    assert "1. has waited 0.2 s, for:\n       k, token 9 of anna (session aa)" in told
    assert "4 grants since revision 1; waited 0.020 s (median), 0.900 s at most" in told
    assert json.loads(run("explain", "k", "--json").stdout)["grants"]["count"] == 4


def test_closed_command_filters_and_pages_the_keys_that_can_no_longer_be_locked(
    client: FakeClient,
) -> None:
    result = run("closed", "pay/", "--by", "in_doubt", "--limit", "1")
    assert "until resolved" in result.stdout
    assert "--after k\n" in result.stderr
    assert client.asked == {"prefix": "pay/", "by": "in_doubt", "limit": 1, "after": None}
    page = json.loads(run("closed", "--json", "--limit", "1").stdout)
    assert page == {"closed": [CLOSED], "next": "k", "total": 1}


def test_history_filters_key_by_time_range(client: FakeClient) -> None:
    """`holdfast history --since` must read a time without a zone as UTC, whatever the machine's time zone."""
    result = run("history", "k", "--since", "2026-11-24T09:30", "--until", "1700000000.5")
    assert result.exit_code == 0
    assert "2023-11-14T22:13:20.000+00:00  ended  token 7  k  by anna  forced" in result.stdout
    assert "operator olga: hung" in result.stdout
    assert "late write refused  fence 7  k  the resource had seen fence 9" in result.stdout
    assert client.asked["since"] == datetime(2026, 11, 24, 9, 30, tzinfo=UTC)
    assert client.asked["until"] == datetime.fromtimestamp(1_700_000_000.5, UTC)
    assert json.loads(run("history", "k", "--json").stdout) == RECORD
    assert run("history", "k", "--since", "yesterday").exit_code == 2


def test_history_of_subcommand_accepts_a_key_named_like_another_subcommand(
    client: FakeClient,
) -> None:
    client.records = []
    result = run("history", "of", "verify")
    assert (result.exit_code, client.asked["key"]) == (0, "verify")
    assert "since revision 12" in result.stderr


def test_export_file_appears_only_when_complete_and_verified(
    client: FakeClient, tmp_path: Path
) -> None:
    file = tmp_path / "trail.jsonl"
    assert run("history", "export", str(file), "--after", "0").exit_code == 0
    whole = file.read_bytes()
    assert whole == client.exported
    assert file.stat().st_mode & 0o777 == 0o600
    client.refusal = holdfast.Unreachable("it broke off")
    assert run("history", "export", str(file)).exit_code == 69
    nowhere = run("history", "export", str(tmp_path / "none" / "file"))
    assert (nowhere.exit_code, "none/file: No such file" in nowhere.stderr) == (1, True)
    client.refusal, client.exported = None, client.exported.replace(b"owner", b"0wner")
    assert run("history", "export", str(file)).exit_code == 1
    assert file.read_bytes() == whole
    assert [each.name for each in tmp_path.iterdir()] == ["trail.jsonl"]


def test_history_verify_works_offline_and_names_the_first_tampered_block_of_an_export(
    tmp_path: Path,
) -> None:
    file = tmp_path / "trail.jsonl"
    file.write_bytes(trail_file())
    result = run("history", "verify", str(file))
    assert (result.exit_code, "is intact" in result.stdout) == (0, True)
    assert "last 3 records cannot be verified" in result.stderr
    assert json.loads(run("history", "verify", str(file), "--json").stdout)["blocks"] == 2
    lines = file.read_bytes().splitlines(keepends=True)
    number = 2 + EVENT_BLOCK_RECORDS + 1
    lines[number] = lines[number].replace(b'"owner"', b'"0wner"').replace(b"0wner", b"owner", 1)
    lines[number] = lines[number].replace(b'"owner":"owner"', b'"owner":"other"')
    file.write_bytes(b"".join(lines))
    bad = run("history", "verify", str(file))
    assert bad.exit_code == 1
    assert f"block {EVENT_BLOCK_RECORDS + 1}" in bad.stderr
    told = json.loads(run("history", "verify", str(file), "--json").stdout)
    assert (told["ok"], told["block"]) == (False, EVENT_BLOCK_RECORDS + 1)


def test_force_release_makes_the_ledger_reject_the_evicted_holders_fencing_token(
    client: FakeClient, tmp_path: Path
) -> None:
    url = f"sqlite:///{tmp_path / 'ledger.db'}"
    with Ledger(url) as ledger:
        ledger.raise_floor("k", 9)
    words = ("force", "k", "--reason", "hung", "--operator", "olga", "--token", "9")
    result = run(*words, "--ledger", url, "--json")
    assert json.loads(result.stdout) == {"released": [9], "floor": 10, "ledger_told": True}
    assert client.asked == {"key": "k", "reason": "hung", "operator": "olga", "token": 9}
    with Ledger(url) as ledger, pytest.raises(holdfast.fencing.Stale):
        ledger.raise_floor("k", 9)
    with Ledger(url) as ledger:
        ledger.raise_floor("k", 11)
    assert "newer holder and already" in run(*words, "--ledger", url).stdout
    # A ledger that cannot be told: the hold has ended, the floor can be had again, and the exit code says that it is not over.
    failed = run(*words, "--ledger", "sqlite:////no/such/folder/ledger.db")
    assert failed.exit_code == 1
    assert "--token 9" in failed.stderr


def test_force_requires_operator_name_and_reason(
    client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("HOLDFAST_OPERATOR", raising=False)
    assert run("force", "k", "--reason", "hung").exit_code == 2
    assert run("resolve", "k", "--token", "7", "--operator", "olga").exit_code == 2
    assert client.asked == {}
    monkeypatch.setenv("HOLDFAST_OPERATOR", "olga")
    client.refusal = holdfast.Refused("not_held: nobody holds it", code="not_held")
    assert run("force", "k", "--reason", "hung").exit_code == 1


def test_resolve_command_sends_the_given_token_and_exits_1_if_nothing_was_resolved(
    client: FakeClient,
) -> None:
    words = ("resolve", "k", "--token", "5", "--reason", "looked", "--operator", "olga")
    assert run(*words).exit_code == 0
    assert client.asked == {
        "prefix": "k",  # only a listing shows whether the key's holder is recovering it
        "limit": 1,
        "key": "k",
        "token": 5,
        "reason": "looked",
        "operator": "olga",
        "result": None,
        "retain": None,
        "new_idempotency_key": False,
        "recorded": None,
    }
    client.resolved = False
    failed = run(*words, "--json")
    assert (failed.exit_code, json.loads(failed.stdout)) == (1, {"resolved": False})


async def test_watch_exits_when_output_pipe_closes(
    client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`holdfast watch k | head -n 1` must exit without waiting for another event."""
    read_end, write_end = os.pipe()

    class Quiet(FakeWatch):
        async def __anext__(self) -> Any:
            os.close(read_end)
            return await asyncio.get_running_loop().create_future()

    monkeypatch.setattr(client, "watch", lambda *_, **__: Quiet([]))
    with os.fdopen(write_end, "w") as output, monkeypatch.context() as patched:
        patched.setattr(sys, "stdout", output)
        with pytest.raises(BrokenPipeError):
            await watch._watch_until_pipe_closes("", "k", None, False, False)


def test_watch_prints_one_line_per_event_until_interrupted(client: FakeClient) -> None:
    client.events = [parse_event_record(RECORD), holdfast.Restarted(9)]
    result = run("watch", "k", "--after", "2", "--restart")
    assert result.exit_code == 130
    assert "ended  token 7" in result.stdout
    assert "resuming from revision 9" in result.stderr
    assert client.asked == {"prefix": "k", "after": 2, "restart": True}
    lines = run("watch", "--json").stdout.splitlines()
    assert [json.loads(line)["kind"] for line in lines] == ["ended", "restarted"]
    client.events = [holdfast.NoLongerKept("dropped")]
    assert run("watch").exit_code == 1


@pytest.mark.parametrize(
    ("words", "options"),
    [
        (("--shared",), {"mode": "shared"}),
        (("--holders", "3"), {"mode": "shared", "limit": 3}),
        (("--delay", "30"), {"on_unclean": "delay", "delay": 30.0}),
        (("--on-unclean", "refuse"), {"on_unclean": "refuse"}),
        (("--require-clean",), {"require_clean": True}),
    ],
)
def test_lock_maps_cli_options_to_client_options(
    monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...], options: dict[str, Any]
) -> None:
    seen: list[Any] = []

    async def lock(request: lock_runner.LockCommandArguments) -> int:
        seen.append(request)
        return 0

    monkeypatch.setattr("holdfast.cli.run.lock_runner.run_under_lock", lock)
    assert run("lock", *words, "k", "--", "true").exit_code == 0
    assert seen[0].options == options


@pytest.mark.parametrize(
    "words", [("--on-unclean", "delay"), ("--on-unclean", "refuse", "--delay", "3")]
)
def test_lock_rejects_conflicting_options(words: tuple[str, ...]) -> None:
    assert run("lock", *words, "k", "--", "true").exit_code == 2


def test_elect_command_waits_for_the_leadership_lock_without_a_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[Any] = []

    async def lock(request: lock_runner.LockCommandArguments) -> int:
        seen.append(request)
        return 75

    monkeypatch.setattr("holdfast.cli.run.lock_runner.run_under_lock", lock)
    assert run("elect", "boss", "--", "run", "it").exit_code == 75
    assert (seen[0].key, seen[0].command, seen[0].wait) == ("boss", ("run", "it"), None)


def test_lock_error_shows_the_result_of_finished_work_and_a_fix_for_an_unknown_outcome() -> None:
    closed = holdfast.Closure("k", "done", 7, "completed", 60.0, "psp-77")
    done = holdfast.AlreadyDone("'k' is done already", keys=("k",), closed=closed)
    assert lock_runner.describe_conflict("k", done) == "'k' is done already: psp-77"
    doubt = holdfast.InDoubt("it is in doubt", keys=("it's $5",), closed=closed)
    (typed,) = re.findall(
        r"holdfast (resolve .*)$", lock_runner.describe_conflict("it's $5", doubt)
    )
    assert shlex.split(typed)[:4] == ["resolve", "it's $5", "--token", "7"]  # as a shell reads it
