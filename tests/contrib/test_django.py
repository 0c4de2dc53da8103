"""Tests of `LockedCommand`, a Django management command that runs under a lock, with the real Django."""

from __future__ import annotations

import io
import signal
import sys
import threading
import types
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import ManagementUtility, call_command
from django.core.management.base import BaseCommand, CommandError
from django.db import transaction
from django.test import override_settings

import holdfast
from holdfast.cli import exit_codes
from holdfast.contrib.django import LockedCommand
from kit.timings import Durations, durations

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kit.frameworks import Locks

__all__ = ["durations"]
pytestmark = pytest.mark.slow

KEY = "reports/nightly"


@pytest.fixture(autouse=True)
def configured(locks: Locks) -> Iterator[None]:
    with override_settings(HOLDFAST_ADDRESS=locks.address):
        yield


def command(handle: Callable[..., object], **attributes: Any) -> LockedCommand:
    """Return an instance of a `LockedCommand` subclass with the given `handle` method and class attributes."""
    made = {"requires_system_checks": [], "lock": KEY, "handle": handle, **attributes}
    return type("Command", (LockedCommand,), made)()


def never(*_args: object, **_options: object) -> None:
    raise AssertionError("it ran without the lock")


def test_command_holds_lock_during_handle_and_releases_after(locks: Locks) -> None:
    def handle(self: LockedCommand, *_args: object, **_options: object) -> str:
        with locks.client() as client:
            (holder,) = client.read_lock(KEY).holders
            assert holder.token == self.grant.token
        return f"fence {self.grant.fence}"

    assert call_command(command(handle), stdout=io.StringIO()) == "fence 1"
    assert call_command(command(handle), stdout=io.StringIO()) == "fence 2"
    with locks.client() as client:
        assert not client.read_lock(KEY).holders


def test_hold_of_a_command_is_timed_without_its_key(durations: Durations) -> None:
    call_command(command(lambda *_, **__: durations.elapse(2)))
    assert durations.read("hold") == {("(none)", "released"): (1, 2)}


def test_command_fails_with_conflict_code_when_lock_is_held(locks: Locks) -> None:
    with locks.client() as client:
        assert client.acquire_lock(KEY)
        with pytest.raises(CommandError) as caught:
            call_command(command(never))
    assert caught.value.returncode == exit_codes.CONFLICT
    assert isinstance(caught.value.__cause__, holdfast.NotAcquired)


def test_command_on_a_sealed_store_is_not_skipped_and_asks_for_a_later_run(locks: Locks) -> None:
    with locks.client() as client:
        client.change_move(None, holdfast.MoveState("m1", "left", "there", "olga"))
        with pytest.raises(CommandError, match="have moved to there") as caught:
            call_command(command(never, lock_when_held="skip"))
    assert caught.value.returncode == exit_codes.UNREACHABLE


def test_command_in_skip_mode_is_skipped_when_lock_is_held(locks: Locks) -> None:
    stderr = io.StringIO()
    with locks.client() as client:
        assert client.acquire_lock(KEY)
        assert call_command(command(never, lock_when_held="skip"), stderr=stderr) is None
    assert stderr.getvalue().startswith("skipped: ")


def test_lock_key_is_rendered_from_command_options(locks: Locks) -> None:
    def key(_self: LockedCommand, *_args: object, **options: Any) -> str:
        return f"reports/{options['tenant']}"

    def add_arguments(_self: LockedCommand, parser: Any) -> None:
        parser.add_argument("--tenant")

    def handle(self: LockedCommand, *_args: object, **options: Any) -> str:
        assert self.grant.keys == (f"reports/{options['tenant']}",)
        return str(options["tenant"])

    report = command(handle, lock=None, lock_key=key, add_arguments=add_arguments)
    with locks.client() as client:
        assert client.acquire_lock("reports/a")
        assert call_command(report, tenant="b", stdout=io.StringIO()) == "b"
        with pytest.raises(CommandError):
            call_command(report, tenant="a")


def test_a_lock_that_is_lost_interrupts_the_command(locks: Locks) -> None:
    tidied = []

    def handle(self: LockedCommand, *_args: object, **_options: object) -> None:
        locks.expire_all()
        try:
            threading.Event().wait()  # for ever: only the interrupt ends it
        finally:
            tidied.append(self.grant.is_lost)

    with pytest.raises(CommandError) as caught:
        call_command(command(handle, lock_ttl=1.0))
    assert caught.value.returncode == exit_codes.LOST
    assert tidied == [True]


def test_hung_command_is_interrupted_after_its_maximum_lock_hold_time() -> None:
    def handle(_self: LockedCommand, *_args: object, **_options: object) -> None:
        threading.Event().wait()

    with pytest.raises(CommandError) as caught:
        call_command(command(handle, lock_max_hold=0.05))
    assert caught.value.returncode == exit_codes.LOST


def test_lost_lock_interrupts_command_that_ignores_sigint(
    locks: Locks,
) -> None:
    """A Django management command that loses its lock must be interrupted, even if its process ignores SIGINT.

    A shell script starts `manage.py report &` with SIGINT ignored. Holdfast uses that signal for the interruption, but
    a SIGINT from anyone else must stay ignored.
    """
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)

    def handle(_self: LockedCommand, *_args: object, **_options: object) -> None:
        signal.raise_signal(signal.SIGINT)  # of somebody else
        locks.expire_all()
        threading.Event().wait()

    try:
        with pytest.raises(CommandError) as caught:
            call_command(command(handle, lock_ttl=1.0))
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGINT, before)
    assert caught.value.returncode == exit_codes.LOST


def test_keyboard_interrupt_is_not_reported_as_lost_lock() -> None:
    def handle(_self: LockedCommand, *_args: object, **_options: object) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        call_command(command(handle))


def test_command_exception_propagates_and_lock_is_released(locks: Locks) -> None:
    for error in (
        holdfast.NotAcquired("of another lock"),
        holdfast.Unreachable("another cluster"),
        holdfast.LockLost("another lock", token=7_000),
    ):

        def handle(_self: LockedCommand, *_args: object, **_options: object) -> None:
            raise error  # noqa: B023 - called at once

        with pytest.raises(type(error)) as caught:
            call_command(command(handle))
        assert caught.value is error
    with locks.client() as client:
        assert not client.read_lock(KEY).holders


def test_a_cluster_that_cannot_be_reached_fails_the_command(unreachable: str) -> None:
    with (
        override_settings(HOLDFAST_ADDRESS=unreachable, HOLDFAST_OPTIONS={"timeout": 0.1}),
        pytest.raises(CommandError) as caught,
    ):
        call_command(command(never))
    assert caught.value.returncode == exit_codes.UNREACHABLE


def test_invalid_lock_key_exits_with_the_usage_error_code() -> None:
    with pytest.raises(CommandError) as caught:
        call_command(command(never, lock=" k"))
    assert caught.value.returncode == exit_codes.USAGE


def test_missing_setting_or_lock_attribute_raises_improperly_configured() -> None:
    with (
        override_settings(HOLDFAST_ADDRESS=None),
        pytest.raises(ImproperlyConfigured, match="HOLDFAST_ADDRESS is empty"),
    ):
        call_command(command(never))
    with pytest.raises(ImproperlyConfigured, match="has no `lock`"):
        call_command(command(never, lock=None))


def test_manage_py_exits_with_conflict_code_when_lock_is_held(
    locks: Locks, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    package = types.ModuleType("reports.management.commands.report")
    package.__dict__["Command"] = type(command(never))
    monkeypatch.setitem(sys.modules, "reports.management.commands.report", package)
    monkeypatch.setattr("django.core.management.get_commands", lambda: {"report": "reports"})
    with locks.client() as client:
        assert client.acquire_lock(KEY)
        with pytest.raises(SystemExit) as ended:
            ManagementUtility(["manage.py", "report"]).execute()
    assert ended.value.code == exit_codes.CONFLICT
    assert "CommandError" in capsys.readouterr().err


@pytest.mark.parametrize("when_held", ["fail", "skip"])
def test_command_is_skipped_if_already_completed_and_fails_if_an_earlier_outcome_is_unknown(
    locks: Locks, when_held: str
) -> None:
    locks.complete("done", "report")
    stderr = io.StringIO()
    call_command(command(never, lock="done", lock_when_held=when_held), stderr=stderr)
    assert stderr.getvalue().startswith("skipped: ")
    locks.fail_uncleanly(KEY)
    with pytest.raises(CommandError, match="holdfast resolve"):
        call_command(command(never, lock_when_held=when_held))


@pytest.mark.parametrize("when_held", ["fail", "skip"])
def test_declined_key_fails_the_command(locks: Locks, when_held: str) -> None:
    locks.decline("declined")
    with pytest.raises(CommandError, match="declined with PermissionError") as raised:
        call_command(command(never, lock="declined", lock_when_held=when_held))
    assert raised.value.returncode == 1


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("uses_super", [True, False])
@pytest.mark.parametrize("fails", [True, False])
def test_transaction_of_another_base_class_commits_before_the_lock_is_released(
    locks: Locks, order: int, uses_super: bool, fails: bool
) -> None:
    held = []

    class Atomic(BaseCommand):
        def execute(self, *args: Any, **options: Any) -> None:
            with transaction.atomic(), suppress(TimeoutError):
                transaction.on_commit(lambda: held.append(locks.is_held(KEY)))
                (super().execute if uses_super else self.handle)(*args, **options)

    def handle(self: LockedCommand, **_options: object) -> None:
        self.grant.checkpoint("half")
        if fails:
            raise TimeoutError

    call_command(
        type("Command", (LockedCommand, Atomic)[::order], {"lock": KEY, "handle": handle})()
    )
    assert held == [True]
    assert locks.decode_last_hold(KEY) == ((True, "half") if fails else (False, None))


@pytest.mark.parametrize("status", [0, 3])
def test_lock_release_records_a_failure_only_if_the_command_exits_with_nonzero_status(
    locks: Locks, status: int
) -> None:
    with pytest.raises(SystemExit):
        call_command(command(lambda *_, **__: sys.exit(status)))
    assert locks.decode_last_hold(KEY) == (status != 0, None)


def test_override_of_execute_that_returns_a_coroutine_is_rejected() -> None:
    async def execute(*_args: object, **_options: object) -> None:
        raise AssertionError("it ran without the lock")

    with pytest.raises(TypeError, match="returned a coroutine"):
        call_command(command(never, execute=execute))


def test_generator_handle_method_is_rejected() -> None:
    """A Django management command that runs under a lock must be rejected if its `handle` method is a generator.

    A generator's code would run only after the lock has been released.
    """
    with pytest.raises(TypeError, match="outside the lock"):
        call_command(command(lambda *_, **__: (yield)))
