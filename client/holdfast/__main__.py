"""Entry points of `holdfast` and `holdfast-jepsen`. Both print a clear error for a missing dependency or an unsupported OS.

Mistakes to avoid:
* Adding a slow import at the top of this module or of `holdfast/__init__.py`. It runs before `main` installs the signal handlers,
  so it lengthens the time in which the command mishandles a stop signal. Import inside `main` instead.
* Relying on cleanup during a node's start. Until the node serves, a stop signal ends it at once, without any.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import importlib.util
import os
import signal
import sys
from typing import Final

from holdfast.runtime.extras import install_command
from holdfast.runtime.posix import HAS_POSIX, explain_missing_posix

GC_THRESHOLD: Final = 20_000
"""New objects between two garbage collections. With the default, revisiting imported objects takes a tenth of a start."""
RUNNER_GC_THRESHOLD: Final = 150_000
"""The same for the commands that run a program. Their start makes fewer objects, and little garbage follows."""
_RUNNERS: Final = (["lock"], ["elect"], ["once"])


def main() -> None:
    """Run the `holdfast` command and exit with its status."""
    _exit_without_posix("holdfast")
    _set_early_signal_handlers()
    missing = [name for name in ("click", "rich") if importlib.util.find_spec(name) is None]
    if missing:
        sys.exit(
            _print_error(
                f"holdfast: the command line needs {' and '.join(missing)}, which this installation does not have. "
                f"Install it with: {install_command('cli')} (to run nodes as well: {install_command('server')})"
            )
        )
    # The interpreter's last collection would visit every imported object, which takes up to a fifth of a second.
    atexit.register(gc.freeze)
    gc.set_threshold(RUNNER_GC_THRESHOLD if sys.argv[1:2] in _RUNNERS else GC_THRESHOLD)
    try:
        from holdfast.runtime.system_journal import mark_diagnostics

        mark_diagnostics()
        from holdfast.cli.app import command

        command(prog_name="holdfast")
    except KeyboardInterrupt:  # during imports; a running command handles Ctrl-C itself
        sys.exit(128 + signal.SIGINT)


def jepsen() -> None:
    """Run the test harness command and exit with its status."""
    _exit_without_posix("holdfast-jepsen")
    if importlib.util.find_spec("holdfast_jepsen") is None:
        sys.exit(
            _print_error(
                "holdfast-jepsen: the test harness is not installed. It is a distribution of its own; in a clone of Holdfast: "
                "pip install '.[server,ledger]' ./jepsen_like"
            )
        )
    # By name: as an import, everything that the harness imports would count as an import of the client.
    sys.exit(importlib.import_module("holdfast_jepsen.command").main())


def _set_early_signal_handlers() -> None:
    """Decide what signals do until the subcommand sets its own handlers, which is after its slow imports.

    The handlers end the process without an exception, which a finalizer or an event loop could swallow.
    """
    # If the caller ignores SIGCHLD, the kernel discards the exit status of every child, and `subprocess` reports 0.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if sys.argv[1:2] == ["serve"]:
        # A starting node has nothing to hand over, and its files survive an exit at any point.
        for each in (signal.SIGTERM, signal.SIGINT):
            signal.signal(each, lambda _number, _frame: os._exit(0))
        # A request to reload stays pending until the node unblocks it.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
    elif os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        # The kernel drops a signal for which PID 1 has no handler.
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))
    elif sys.argv[1:2] in _RUNNERS and _shares_ctrl_c_with_caller():
        # bash stops a script only if its command has died of the signal.
        signal.signal(signal.SIGINT, signal.SIG_DFL)


def _shares_ctrl_c_with_caller() -> bool:
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN or os.getsid(0) == os.getpid():
        return False
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:  # there is no controlling terminal
        return False
    return True


def _exit_without_posix(program: str) -> None:
    if not HAS_POSIX:
        remedy = "on this system, use the Python client, or a node's web console at /ui/"
        sys.exit(_print_error(explain_missing_posix(f"{program}: the command", remedy)))


def _print_error(message: str) -> int:
    from holdfast.runtime.system_journal import write_error

    write_error(message + "\n")
    return 2


if __name__ == "__main__":
    main()
