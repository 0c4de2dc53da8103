"""The client of a Django project, and a management command that runs under a distributed lock (extra: `django`).

    class Command(LockedCommand):
        lock = "reports/nightly"

        def handle(self, *args, **options):
            write_report(fence=self.grant.fence)

A command uses the same store as `get_client`. `handle` never runs without the lock. If the lock is
lost, the command is interrupted (`KeyboardInterrupt` in the main thread, which rolls back its transactions) and ends with an
error. Only a fencing token check at the resource can reject writes that the command has already sent.

If `call_command` runs inside `atomic()`, and the command writes, the lock lasts until that transaction ends.

Exit codes: 0 already done, 1 held, in doubt, declined, or committed after a loss, 2 refused, 69 unreachable, 75 lost.
"""

from __future__ import annotations

import inspect
import signal
import threading
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Literal

import django
from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, OutputWrapper
from django.db import close_old_connections

import holdfast
from holdfast.contrib._django_client import PROJECT_CLIENT, connect_to_store, read_store_settings
from holdfast.contrib._intercept import intercept_method
from holdfast.locks.acquiring.flows import refuse_unstarted_work
from holdfast.locks.transactions.django import list_open
from holdfast.runtime import exit_codes
from holdfast.runtime.durations import Duration
from holdfast.runtime.exits import is_work_failure
from holdfast.runtime.forks import ProcessLocal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from holdfast.api.blocking import BlockingGrant
    from holdfast.locks.grant import Grant

__all__ = ["LockedCommand", "get_client"]


def get_client() -> holdfast.Client:
    """Return the project's blocking client. Nothing is read or opened yet, so a module may keep it in a global name.

    Each call of the client uses the store at `settings.HOLDFAST_ADDRESS`, or else the database that Django's default connection
    names at that time. `settings.HOLDFAST_OPTIONS` has further arguments of `connect_sync`. A call raises `ImproperlyConfigured` if
    there is no such store, as for SQLite in memory.

    * Beside a SQLite file `db.sqlite3`, the store is `db.sqlite3.holdfast`. Back up or delete both together, but do not back up the
      further file that ends in `-holdfast`.
    * Run `holdfast move` before you set or change `HOLDFAST_ADDRESS`. An empty setting means the default database, but
      `LockedCommand` refuses it, because it may come from a variable that only some hosts have.
    * Release a lock under the settings with which you took it. The connections of earlier settings stay open until `close`, so set
      `HOLDFAST_ADDRESS` if your database backend computes or rotates its password.
    * Only `holdfast ui` finds the store in Django's settings. Give other commands its address.

    A rollback and `flush` keep Holdfast's records, and `dumpdata` omits them. A test may change records only in a store that is in
    memory, belongs to the test database, or was set with `override_settings` or the fixture `settings`. If your own
    `django_db_setup` gives the test database a name without `test_`, put that name into `TEST["NAME"]`. A test gets an empty store
    like this, and `setUpTestData` needs the same through `enterClassContext`:

        def setUp(self):
            self.enterContext(override_settings(HOLDFAST_ADDRESS=f"memory://{uuid4()}", HOLDFAST_OPTIONS={}))
            self.addCleanup(get_client().close)

    That also clears `HOLDFAST_OPTIONS`, whose credentials belong to the real store. Without such a store, a finished key stays done
    in later tests, and with `--keepdb` or `--reuse-db` in the next run. The runner creates no test database if no selected test
    needs one, so a test that passes in the whole suite can be refused when it runs alone.

    Returns:
        The same client for every call. It connects again after `close`, and a `with` block does not close it.
    """
    return PROJECT_CLIENT


class LockedCommand(BaseCommand):
    """The base of a command that runs under a lock. Other base classes may come before or after it."""

    lock: str | None = None
    """The lock key. Override `lock_key` for a key that depends on the command's options."""
    lock_wait: Duration | None = 0.0
    """Seconds to wait for the lock, or None to wait indefinitely."""
    lock_ttl: Duration = 30.0
    """Seconds for which the lock is kept if this process is killed. It is renewed while the command runs."""
    lock_max_hold: Duration | None = None
    """Seconds after which a run that hangs loses the lock; None: never."""
    lock_when_held: Literal["fail", "skip"] = "fail"
    """The reaction to a held lock: `fail` raises `CommandError` (exit code 1), `skip` prints a notice and exits with 0."""
    lock_transaction: bool | None = None
    """The lock's `transaction`. False ends the lock with the command, even if it has written in the caller's transaction."""

    grant: BlockingGrant
    """The grant of this run. Pass its `fence` to the systems that the command writes to. Set while `handle` runs."""

    _lock_stack: ExitStack | None = None
    _is_locked = False

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        intercept_method(cls, "execute", cls._run_and_release)
        intercept_method(cls, "handle", cls._lock_if_needed_and_handle)

    def lock_key(self, *_args: Any, **_options: Any) -> str:
        """Return the lock key for this run; override this to derive the key from the command's arguments.

        Args:
            *_args: The positional arguments of the command.
            **_options: The parsed options of the command.

        Returns:
            The `lock` attribute. An override might return `f"reports/{options['tenant']}"`.

        Raises:
            ImproperlyConfigured: `lock` is not set.
        """
        if self.lock is None:
            raise ImproperlyConfigured(
                f"{type(self).__module__} has no `lock`; set it or override lock_key"
            )
        return self.lock

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command under its lock. Django calls this for the command line and for `call_command`.

        Returns:
            The output of `handle`, or None if the command was skipped.

        Raises:
            CommandError: The lock was not acquired, or was lost.
            TypeError: `handle` is a coroutine or a generator.
        """
        return self._run_locked(super().execute, args, options)

    def _run_and_release(
        self, execute: Callable[..., Any], args: tuple[Any, ...], options: dict[str, Any]
    ) -> Any:
        """Release the lock only after every override of `execute` has returned, because an override may commit."""
        outer = self._lock_stack, self._is_locked
        try:
            self._lock_stack = stack = ExitStack()
            with stack, stack:  # the outer exit finishes an inner one that a signal has interrupted
                self._is_locked = False
                output = execute(*args, **options)
                refuse_unstarted_work(execute, output, "run it to its end inside handle")
                return output
        except holdfast.LockLost as error:
            if not hasattr(self, "grant") or error.token != self.grant.token:
                raise  # a different lock, acquired by the command itself
            # A scheduler takes the code of a loss as a request to run the command again.
            code = exit_codes.CONFLICT if error.is_committed else exit_codes.LOST
            raise CommandError(str(error), returncode=code) from error
        finally:
            self._lock_stack, self._is_locked = outer

    def _lock_if_needed_and_handle(
        self, handle: Callable[..., Any], args: tuple[Any, ...], options: dict[str, Any]
    ) -> Any:
        """Acquire the lock if an override of `execute` has called `handle` without `super()`."""
        if self._lock_stack is None:  # a direct call, as in a unit test
            return handle(*args, **options)
        if not self._is_locked:
            return self._run_locked(self.handle, args, options)
        try:
            output = handle(*args, **options)
        except BaseException as error:
            if is_work_failure(error):  # an override may catch it before it reaches the lock
                self.grant.mark_failed()
            raise
        if inspect.iscoroutine(output) or inspect.isgenerator(output):
            output.close()
            raise TypeError(
                f"handle of {type(self).__module__} returned a {type(output).__name__}, which would run outside the lock; "
                "run it to its end inside handle"
            )
        return output

    def _run_locked(
        self, body: Callable[..., Any], args: tuple[Any, ...], options: dict[str, Any]
    ) -> Any:
        stack = self._lock_stack
        if stack is None:  # called through the class: `Command.execute(command)`
            return self._run_and_release(lambda: self._run_locked(body, args, options), (), {})
        stack.close()  # an override may run the command repeatedly, for example once per tenant
        if not self._acquire(stack, self.lock_key(*args, **options), options):
            return None
        self._is_locked = True
        try:
            return body(*args, **options)
        finally:
            self._is_locked = False

    def _acquire(self, stack: ExitStack, key: str, options: dict[str, Any]) -> bool:
        """Hold `key` until `stack` is closed. Return False if the command is to be skipped."""
        interrupter = _LockLossInterrupter()
        if not getattr(
            settings, "HOLDFAST_ADDRESS", True
        ):  # cron may lack a variable that the other hosts have
            raise ImproperlyConfigured(
                "settings.HOLDFAST_ADDRESS is empty; give it the store's address, or remove it to use the default database"
            )
        lock = stack.enter_context(self._choose_client()).lock(
            key,
            wait=self.lock_wait,
            ttl=self.lock_ttl,
            max_hold=self.lock_max_hold,
            on_lost=interrupter.on_lost,
            transaction=self.lock_transaction,
        )
        try:
            self.grant = stack.enter_context(lock)
        except holdfast.InDoubt as error:
            raise CommandError(str(error), returncode=exit_codes.CONFLICT) from error
        except holdfast.NotAcquired as error:
            if isinstance(error, holdfast.AlreadyDone) and error.closed.error is not None:
                message = f"{key!r} was declined with {error.closed.error}; `holdfast resolve` can reopen it"
                raise CommandError(message, returncode=exit_codes.CONFLICT) from error
            # A scheduler would retry a failure until the done record has expired, and so repeat the work.
            if self.lock_when_held == "skip" or isinstance(error, holdfast.AlreadyDone):
                self._write_stderr(f"skipped: {error}", options)
                return False
            raise CommandError(str(error), returncode=exit_codes.CONFLICT) from error
        except holdfast.HoldfastError as error:
            is_usage_error = isinstance(error, holdfast.Refused | holdfast.Unsuitable)
            is_usage_error &= not isinstance(error, holdfast.TryAgain)
            code = exit_codes.USAGE if is_usage_error else exit_codes.UNREACHABLE
            raise CommandError(str(error), returncode=code) from error
        stack.enter_context(interrupter.allow_interrupt())
        return True

    def _choose_client(self) -> holdfast.Client:
        """Return a client for this run alone, unless the caller's transaction may keep the lock and need it renewed."""
        if self.lock_transaction is not False and list_open():
            return PROJECT_CLIENT
        return connect_to_store(*read_store_settings())

    def _write_stderr(self, message: str, options: dict[str, Any]) -> None:
        """Write to standard error, honouring the `stderr` option of `call_command`, which Django has not applied yet."""
        stderr = options.get("stderr")
        (self.stderr if stderr is None else OutputWrapper(stderr)).write(message)


class _LockLossInterrupter:
    """Interrupts a management command's body when its lock is lost. Code that runs after the body is never interrupted.

    `on_lost` runs on another thread and sends the signal while holding the mutex. The main thread takes that mutex at the
    end of the body, so the interrupt always arrives inside `allow_interrupt`.
    """

    def __init__(self) -> None:
        self._mutex = ProcessLocal(threading.Lock)
        self._is_running = False
        self._has_interrupted = False

    def on_lost(self, grant: Grant) -> None:
        with self._mutex.get():
            if self._is_running:
                self._has_interrupted = True
                grant.mark_failed()  # the interrupt is suppressed before it reaches the lock
                if hasattr(signal, "pthread_kill"):
                    # A real signal also interrupts blocking system calls, such as socket reads.
                    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
                else:  # Windows ends a sleep, but lets other system calls finish first
                    signal.raise_signal(signal.SIGINT)

    @contextmanager
    def allow_interrupt(self) -> Iterator[None]:
        """Let a lost lock interrupt the block, and suppress that interrupt so that the lock raises `LockLost` instead."""
        # Python gives interrupts to the main thread; a command that runs elsewhere learns of the loss at its end.
        self._is_running = threading.current_thread() is threading.main_thread()
        before = signal.getsignal(signal.SIGINT)
        if self._is_running and before is signal.SIG_IGN:
            # A command that a shell starts with `&` ignores interrupts. This one must arrive nevertheless.
            signal.signal(signal.SIGINT, self._interrupt_if_lost)
        try:
            try:
                yield
            finally:
                with self._mutex.get():
                    self._is_running = False
        except KeyboardInterrupt:
            if not self._has_interrupted:
                raise
        finally:
            if (
                before is signal.SIG_IGN
                and signal.getsignal(signal.SIGINT) == self._interrupt_if_lost
            ):
                signal.signal(signal.SIGINT, before)

    def _interrupt_if_lost(self, _signal: int, _frame: object) -> None:
        if self._has_interrupted:
            raise KeyboardInterrupt


class ProcessHooks:
    """Django's setup and connection cleanup for a long-running process that serves no requests, such as `holdfast reconcile`."""

    @staticmethod
    def set_up() -> None:
        """Call `django.setup()` unless Django is already set up."""
        if not apps.ready:
            django.setup()

    @staticmethod
    def close_old_connections() -> None:
        """Close this thread's broken and expired database connections, as Django does between requests."""
        close_old_connections()

    @staticmethod
    async def aclose_old_connections() -> None:
        """Close broken and expired database connections on the worker thread where Django runs queries for async code."""
        await sync_to_async(close_old_connections)()
