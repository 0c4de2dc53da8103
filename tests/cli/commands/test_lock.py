"""Tests of `holdfast lock` and its compatibility with flock(1), using a fake client and real child processes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from holdfast.cli.run import child, lock_runner
from holdfast.locks.sessions.lease import Lease
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.clock import BootClock

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


class FakeGrant:
    token = 17
    fence = 17
    previous = None

    def __init__(self) -> None:
        requester = SimpleNamespace(clock=BootClock())
        session = SimpleNamespace(requester=requester, start_extra_renewals=lambda interval: None)
        unreached = boot_seconds() + 600
        self._hold = SimpleNamespace(lease=Lease(10.0, unreached, unreached), session=session)

    def mark_failed(self) -> None:
        """Do nothing; test_failed_holds.py tests the effect of `mark_failed` on real stores."""

    def remaining(self) -> float:
        return 8.0


class FakeClient:
    """A fake client whose acquire follows `outcome`: None grants, "wait" blocks forever, and an error is raised.

    Call `lose()` to simulate the loss of the lock.
    """

    def __init__(self) -> None:
        self.outcome: str | holdfast.HoldfastError | None = None
        self.release_error: holdfast.HoldfastError | None = None
        self.asked: dict[str, Any] = {}
        self.released = False
        self.withdrawn = False
        self.waiting = asyncio.Event()
        self.hangs_at_the_end = False
        self.ending = asyncio.Event()
        self._body: asyncio.Task[Any] | None = None
        self._lost = False

    async def __aenter__(self) -> FakeClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.ending.set()
        if self.hangs_at_the_end:
            await asyncio.get_running_loop().create_future()

    @contextlib.asynccontextmanager
    async def lock(self, key: str, *, wait: float | None) -> AsyncIterator[FakeGrant]:
        self.asked |= {"key": key, "wait": wait}
        if self.outcome == "wait":
            self.waiting.set()
            try:
                await asyncio.get_running_loop().create_future()
            finally:
                self.withdrawn = True
        if isinstance(self.outcome, holdfast.HoldfastError):
            raise self.outcome
        self._body = asyncio.current_task()
        try:
            yield FakeGrant()
        except asyncio.CancelledError:
            if not self._lost:
                raise
        finally:
            self.released = True
        if self._lost:
            raise holdfast.LockLost("the lease has run out")
        if self.release_error is not None:
            raise self.release_error

    def lose(self) -> None:
        self._lost = True
        assert self._body is not None
        self._body.cancel()


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> FakeClient:
    client = FakeClient()

    def connect(endpoints: str, *, ttl: float, owner: str) -> FakeClient:
        client.asked |= {"endpoints": endpoints, "ttl": ttl, "owner": owner}
        return client

    monkeypatch.setattr(lock_runner, "connect", connect)
    return client


def holdfast_lock(*arguments: str) -> Any:
    return CliRunner().invoke(command, ["lock", *arguments])


def request(*words: str, grace: float = 30.0) -> lock_runner.LockCommandArguments:
    return lock_runner.LockCommandArguments(
        "http://nowhere", "k", words, None, 1, 10.0, grace, "me"
    )


def test_lock_returns_command_exit_code_and_releases(client: FakeClient) -> None:
    result = holdfast_lock("k", "--", "/bin/sh", "-c", "exit 7")
    assert result.exit_code == 7
    assert client.released


def test_command_starts_only_after_the_renewal_of_a_lease_that_the_acquire_used_up(
    client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    readings = [0.5, 3.0, 4.9]
    monkeypatch.setattr(FakeGrant, "remaining", lambda _: readings.pop(0) if readings else 8.0)
    assert (holdfast_lock("k", "true").exit_code, readings) == (0, [])


def test_command_environment_has_key_token_and_deadline(client: FakeClient, tmp_path: Any) -> None:
    """`holdfast lock` must pass the key, the fencing token and the lease's end to its command in the environment.

    The lease's end, `HOLDFAST_DEADLINE`, is in seconds since boot, so a script can compare it with /proc/uptime.
    """
    out = tmp_path / "out"
    before = time.clock_gettime(time.CLOCK_BOOTTIME)
    script = f'echo "$HOLDFAST_LOCK $HOLDFAST_TOKEN $HOLDFAST_DEADLINE" > {out}'
    assert holdfast_lock("pay/1", "/bin/sh", "-c", script).exit_code == 0
    key, token, deadline = out.read_text().split()
    assert (key, token) == ("pay/1", "17")
    after = time.clock_gettime(time.CLOCK_BOOTTIME)
    assert before + 7.999 <= float(deadline) <= after + 8.001  # it has three digits


@pytest.mark.parametrize(
    ("options", "wait"), [(["-n"], 0.0), (["-w", "2.5"], 2.5), (["-w", "0"], 0.0), ([], None)]
)
def test_wait_options_match_flock(
    client: FakeClient, options: list[str], wait: float | None
) -> None:
    assert holdfast_lock(*options, "k", "--", "true").exit_code == 0
    assert client.asked["wait"] == wait


def test_options_after_key_are_passed_to_command(client: FakeClient) -> None:
    assert holdfast_lock("-n", "k", "sh", "-c", "exit 5").exit_code == 5
    assert holdfast_lock("-n", "k", "--", "sh", "-c", "exit 6").exit_code == 6


def test_lock_on_a_held_key_exits_with_the_configured_conflict_code_default_1(
    client: FakeClient, tmp_path: Any
) -> None:
    holder = holdfast.Holder(
        token=16, session_ref="ab12", owner="web-3", mode="exclusive", remaining=4.2
    )
    client.outcome = holdfast.NotAcquired("held", keys=("k",), code="held", holders=(holder,))
    ran = tmp_path / "ran"
    result = holdfast_lock("-n", "k", "--", "touch", str(ran))
    assert result.exit_code == 1
    assert "'k' is held by web-3 (token 16), for another 4.2 s" in result.stderr
    assert holdfast_lock("-n", "-E", "99", "k", "--", "touch", str(ran)).exit_code == 99
    assert not ran.exists()


def test_quiet_option_hides_the_lock_held_message_but_not_an_unknown_outcome_error(
    client: FakeClient,
) -> None:
    """`holdfast lock --quiet` must print nothing if the lock is merely held, because cron mails any output.

    It must still report that an earlier run has an unknown outcome, because an operator has to resolve that.
    """
    client.outcome = holdfast.NotAcquired("held", code="held")
    assert "was not acquired" in holdfast_lock("-n", "k", "true").stderr
    result = holdfast_lock("-q", "-n", "-E", "0", "k", "true")
    assert (result.exit_code, result.output) == (0, "")
    client.outcome = holdfast.InDoubt("k is in doubt")
    assert "holdfast resolve" in holdfast_lock("-q", "-n", "k", "true").stderr


@pytest.mark.parametrize(
    ("error", "exit_code"),
    [
        (holdfast.Unreachable("no node responded"), 69),
        (holdfast.UnknownOutcome("no node could tell"), 69),
        (holdfast.SessionLost("gone"), 75),
        (holdfast.BadRequest("key: too long", field="key"), 2),
        (holdfast.LimitReached("waiters_max"), 69),
        (holdfast.NotAllowed("no right to k", code="forbidden", status=403), 2),
        (holdfast.Refused("another limit of holders", code="conflict", status=409), 2),
    ],
)
def test_cluster_errors_print_message_and_never_exit_1(
    client: FakeClient, error: holdfast.HoldfastError, exit_code: int
) -> None:
    """`holdfast lock` exits with 1 if another process holds the lock, so errors must have other exit codes.

    A script that mistook a bad credential for a held lock would skip its work forever.
    """
    client.outcome = error
    result = holdfast_lock("k", "--", "true")
    assert result.exit_code == exit_code
    assert str(error) in result.stderr


def test_missing_credential_error_suggests_bearer_file_option(client: FakeClient) -> None:
    """If a node demands a credential, `holdfast lock` must tell the user about its `--bearer-file` option.

    The node's own error names only the HTTP `Authorization` header, which does not help on the command line.
    """
    client.outcome = holdfast.NotAllowed("Authorization: Bearer ...", code="unauthenticated")
    result = holdfast_lock("k", "--", "true")
    assert result.exit_code == 2
    assert "--bearer-file FILE" in result.stderr


def test_failed_release_keeps_command_exit_code(
    client: FakeClient,
) -> None:
    client.release_error = holdfast.Unreachable("no node responded")
    assert holdfast_lock("k", "--", "true").exit_code == 0


def test_shell_string_as_command_is_rejected_with_hint(client: FakeClient) -> None:
    """`holdfast lock KEY "echo a; echo b"` must fail with a hint to use `sh -c`, because it starts no shell.

    Users of `consul lock` expect such a string to work. The error also names the key, in case the user omitted the key
    and the first word of the command was taken for it.
    """
    result = holdfast_lock("k", "echo a; echo b")
    assert result.exit_code == 127
    assert "under 'k'" in result.stderr
    assert "-- sh -c" in result.stderr


def test_missing_command_exits_127_and_non_executable_exits_126(
    client: FakeClient, tmp_path: Any
) -> None:
    assert holdfast_lock("k", "--", "/nonexistent/command").exit_code == 127
    plain = tmp_path / "plain"
    plain.write_text("no program")
    assert holdfast_lock("k", "--", str(plain)).exit_code == 126
    assert client.released


@pytest.mark.parametrize(
    "arguments",
    [
        ["-n", "-w", "3", "k", "--", "true"],
        ["k"],
        ["k", "--"],
        ["-w", "-1", "k", "true"],
        ["--ttl", "0.2", "k", "true"],
        ["-E", "256", "k", "true"],
        ["-w", "soon", "k", "true"],
        ["k", "-n", "--", "true"],
    ],
)
def test_invalid_arguments_exit_2_without_request(client: FakeClient, arguments: list[str]) -> None:
    assert holdfast_lock(*arguments).exit_code == 2
    assert client.asked == {}


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_signal_while_waiting_withdraws_acquire_and_exits(
    client: FakeClient, number: signal.Signals
) -> None:
    client.outcome = "wait"
    task = asyncio.ensure_future(lock_runner.run_under_lock(request("true")))
    await client.waiting.wait()
    os.kill(os.getpid(), number)
    assert await task == 128 + number
    assert client.withdrawn


async def test_waiting_notice_is_printed_on_terminal(
    client: FakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.outcome = "wait"
    said: asyncio.Queue[str] = asyncio.Queue()
    monkeypatch.setattr(lock_runner, "print_notice", said.put_nowait)
    monkeypatch.setattr(lock_runner, "WAIT_NOTICE_SECONDS", 0)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True, raising=False)
    task = asyncio.ensure_future(lock_runner.run_under_lock(request("true")))
    assert (await said.get()).endswith("holdfast show k")
    task.cancel()
    await asyncio.wait([task])


@pytest.mark.parametrize(("is_lost", "exit_code"), [(False, 7), (True, 75)])
async def test_signal_during_release_keeps_exit_code(
    client: FakeClient, line: Any, is_lost: bool, exit_code: int
) -> None:
    """Ctrl-C while `holdfast lock` is releasing its lock must not change the exit code.

    The user's command has already ended by then, and the release can take seconds. The usual exit code for an
    interrupt, 130, would hide how that command ended.
    """
    client.hangs_at_the_end = True
    rest = f'read nothing < "{line.never}"' if is_lost else "exit 7"
    script = f"echo up > {line.path}; {rest}"
    working = asyncio.ensure_future(lock_runner.run_under_lock(request("/bin/sh", "-c", script)))
    assert await line.said() == "up"
    if is_lost:
        client.lose()
    await client.ending.wait()
    os.kill(os.getpid(), signal.SIGINT)
    assert await working == exit_code


async def test_signal_is_forwarded_to_running_command_and_lock_released(
    client: FakeClient, line: Any
) -> None:
    script = f'echo up > {line.path}; read nothing < "{line.never}"'
    task = asyncio.ensure_future(lock_runner.run_under_lock(request("/bin/sh", "-c", script)))
    assert await line.said() == "up"
    os.kill(os.getpid(), signal.SIGTERM)
    assert await task == 128 + signal.SIGTERM
    assert client.released


async def test_lost_lock_terminates_command_and_exits_75(
    client: FakeClient, line: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    script = (
        f'trap "echo cleaned > {line.path}; exit 0" TERM; read nothing < "{line.never}" &'
        f" echo up > {line.path}; wait"
    )
    task = asyncio.ensure_future(lock_runner.run_under_lock(request("/bin/sh", "-c", script)))
    assert await line.said() == "up"
    client.lose()
    assert await line.said() == "cleaned"
    assert await task == 75
    assert "lost the lock 'k'; stopping the command" in capsys.readouterr().err


async def test_command_ignoring_sigterm_is_killed_after_grace_period(
    client: FakeClient, line: Any
) -> None:
    script = f'trap "" TERM; echo up > {line.path}; read nothing < "{line.never}"'
    task = asyncio.ensure_future(
        lock_runner.run_under_lock(request("/bin/sh", "-c", script, grace=0.05))
    )
    assert await line.said() == "up"
    client.lose()
    assert await task == 75


async def test_lock_lost_while_only_a_leftover_process_runs_stops_it_and_exits_75(
    client: FakeClient, line: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    notices: asyncio.Queue[str] = asyncio.Queue()
    monkeypatch.setattr(child, "print_notice", notices.put_nowait)
    monkeypatch.setattr(child, "LEFTOVER_NOTICE_SECONDS", 0)
    trap = f"trap 'kill -KILL $!; echo cleaned > {line.path}' TERM"
    script = f"({trap}; cat {line.never} & echo up > {line.path}; wait) &"
    task = asyncio.ensure_future(lock_runner.run_under_lock(request("/bin/sh", "-c", script)))
    assert await line.said() == "up"
    assert "leftover processes" in await notices.get()
    assert not client.released
    client.lose()
    assert await line.said() == "cleaned"
    assert await task == 75
