"""Pipes a backup into the shell command of `holdfast backup --pipe`, and checks that the command read all of it."""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path
from typing import IO, Final

from holdfast.cli.output import print_warning
from holdfast.cli.run.environment import read_caller_environment
from holdfast.cli.run.process_group import describe_forbidden, signal_group
from holdfast.runtime.boot_clock import boot_seconds

STALL_SECONDS: Final = 1800.0
"""How long the command may read nothing, or run after the end of its input. It may upload only after it has read everything."""
POLL_SECONDS: Final = 0.1
PIECE_BYTES: Final = 1 << 16


class DeliveryError(Exception):
    """The command of `--pipe` failed to take the backup. The message continues a sentence that starts with "the command"."""


def deliver_backup(file: Path, name: str, command: str) -> None:
    """Run `command` with `file` on its standard input and `name` in $HOLDFAST_BACKUP_NAME, or raise `DeliveryError`."""
    # Without pipefail, `age ... | upload` succeeds although age has failed. Debian's sh lacks the option, and refuses it.
    shell = [shutil.which("bash") or "/bin/sh", "-eu", "-o", "pipefail", "-c", command]
    read_end, write_end = os.pipe()
    # A small backup fits into the pipe, so only the read end shows whether the command has read it.
    with (
        os.fdopen(read_end, "rb", 0) as unread,
        os.fdopen(write_end, "wb", 0) as pipe,
        file.open("rb") as source,
        tempfile.TemporaryFile() as output,
        subprocess.Popen(  # noqa: S603 - the operator's own command
            shell,
            stdin=unread,
            stdout=output,
            env=read_caller_environment() | {"HOLDFAST_BACKUP_NAME": name},
            start_new_session=True,
        ) as child,
    ):
        try:
            is_written = _write_while_running(source, pipe, child)
            pipe.close()
            code = child.wait(STALL_SECONDS)
        except subprocess.TimeoutExpired:
            raise DeliveryError(f"made no progress for {STALL_SECONDS:g} s") from None
        finally:
            if child.returncode is None:
                _kill_command(child.pid)
        if code != 0:
            raise DeliveryError(f"exited with {code}" if code > 0 else f"got signal {-code}")
        if not is_written or unread.read(1):
            raise DeliveryError("did not read the whole backup from its standard input")
        # A command that only encrypts, or ends in `tee`, prints the backup. That must not reach a log.
        output.seek(0)
        if _looks_like_backup(output.read(PIECE_BYTES)):
            raise DeliveryError(
                "printed the backup instead of storing it (if it did both, end it with > /dev/null)"
            )


def _kill_command(group: int) -> None:
    signal_group(group, signal.SIGKILL)
    if (forbidden := describe_forbidden(group)) is not None:
        print_warning(
            f"cannot stop all of the command: may not signal {forbidden}; stop them as that user"
        )


def _looks_like_backup(output: bytes) -> bool:
    """Return whether `output` looks like backup data (binary or ASCII-armored) rather than a status message."""
    text = output.decode(errors="replace")[:-1]  # the last character may be cut
    return "\0" in text or "\ufffd" in text or text.startswith("-----BEGIN ")


def _write_while_running(
    source: IO[bytes], pipe: IO[bytes], child: subprocess.Popen[bytes]
) -> bool:
    """Copy `source` to `pipe`. Return False if `child` exits first, and raise `TimeoutExpired` if `child` stops reading."""
    os.set_blocking(pipe.fileno(), False)
    poller = select.poll()
    poller.register(pipe, select.POLLOUT)
    piece = b""
    while piece := piece or source.read(PIECE_BYTES):
        give_up_at = boot_seconds() + STALL_SECONDS
        while not poller.poll(POLL_SECONDS * 1000):
            if child.poll() is not None:
                return False
            if boot_seconds() > give_up_at:
                raise subprocess.TimeoutExpired(child.args, STALL_SECONDS)
        piece = piece[pipe.write(piece) or 0 :]
    return True
