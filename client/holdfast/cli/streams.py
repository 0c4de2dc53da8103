"""Lets CLI commands accept standard input and output, named pipes and devices in place of regular files.

The argument types turn `-` into `STANDARD_INPUT` or `STANDARD_OUTPUT`. A stream cannot be reread, nor a write undone, so
content that must be verified passes through a temporary file.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

from holdfast.cli import exit_codes
from holdfast.cli.output import fail, print_notice, redirect_to_devnull
from holdfast.runtime.whole_file import create_whole_file, name_partial_file

STANDARD_INPUT: Final = Path("/dev/stdin")
STANDARD_OUTPUT: Final = Path("/dev/stdout")
_DESCRIPTORS: Final = Path("/proc/self/fd")


def is_stream(file: Path) -> bool:
    """Return whether `file` is a standard stream, another open descriptor, a pipe or a device."""
    is_descriptor = file.parent in (Path("/dev/fd"), _DESCRIPTORS)
    is_special = file.exists() and not (file.is_file() or file.is_dir())
    return file in (STANDARD_INPUT, STANDARD_OUTPUT) or is_descriptor or is_special


@contextlib.contextmanager
def spool_input(file: Path) -> Iterator[Path]:
    """Yield a path that can be read repeatedly: `file` itself, or a temporary copy of a pipe. Exit if `file` is a terminal."""
    if not is_stream(file):
        yield file
        return
    with open_input(file) as source, _create_spool() as (spool, path):
        shutil.copyfileobj(source, spool)
        spool.flush()
        yield path


@contextlib.contextmanager
def open_input(file: Path) -> Iterator[IO[bytes]]:
    """Open a file or a stream for reading. Exit if it is a terminal."""
    if file == STANDARD_INPUT and sys.__stdin__ is None:
        fail("standard input is closed; give a file, or a pipe", exit_codes.USAGE)
    is_standard = file == STANDARD_INPUT
    with contextlib.nullcontext(sys.stdin.buffer) if is_standard else file.open("rb") as source:
        if source.isatty():
            fail(f"{file} is a terminal; give a file, or a pipe", exit_codes.USAGE)
        yield source


@contextlib.contextmanager
def open_output_stream(file: Path) -> Iterator[IO[bytes]]:
    """Open a stream for writing, and flush it after the block. Raises `OSError` if a write or the flush fails."""
    is_standard = file == STANDARD_OUTPUT
    if is_standard and sys.__stdout__ is None:
        raise OSError(errno.EBADF, "standard output is closed", str(file))
    try:
        with contextlib.nullcontext(sys.stdout.buffer) if is_standard else file.open("ab") as out:
            yield out
            out.flush()
    except OSError as error:
        if is_standard and error.errno in (errno.EPIPE, errno.ENOSPC):
            redirect_to_devnull(sys.stdout)
        if error.errno == errno.EPIPE:
            error.strerror = "the output is incomplete, because its reader has exited"
        raise


@contextlib.contextmanager
def stage_output(file: Path, *, may_replace: bool = True) -> Iterator[tuple[IO[bytes], Path]]:
    """Yield a temporary file and its path, and move the content to `file` if the block succeeds. Exit if `file` is a terminal.

    Raises:
        FileExistsError: The file exists and may not be replaced, or another process is writing it.
        OSError: The file cannot be written.
    """
    if not is_stream(file):
        with create_whole_file(file, may_replace=may_replace, notify=print_notice) as out:
            yield out, name_partial_file(file)
        return
    with open_output_stream(file) as target, _create_spool() as (spool, path):
        if target.isatty():
            fail(f"{file} is a terminal; give a file, or a pipe", exit_codes.USAGE)
        yield spool, path
        spool.seek(0)
        while piece := spool.read(1 << 16):
            while piece:  # with PYTHONUNBUFFERED, a write can be short
                piece = piece[target.write(piece) :]


def divert_report(file: Path) -> contextlib.AbstractContextManager[object]:
    """Return a context manager that redirects printed text to standard error if `file` is standard output."""
    return contextlib.redirect_stdout(sys.stderr if file == STANDARD_OUTPUT else sys.stdout)


def is_standard_output(file: Path) -> bool:
    """Return whether `file` is another name of standard output, such as /dev/fd/1."""
    try:
        return is_stream(file) and os.path.samestat(file.stat(), os.fstat(1))
    except OSError:  # one of the two is not open
        return False


@contextlib.contextmanager
def _create_spool() -> Iterator[tuple[IO[bytes], Path]]:
    """Yield a temporary file and its path. On Linux the file is unlinked, so that even SIGKILL leaves nothing behind."""
    if _DESCRIPTORS.is_dir():
        with tempfile.TemporaryFile() as unnamed:
            yield unnamed, _DESCRIPTORS / str(unnamed.fileno())
    else:
        with tempfile.NamedTemporaryFile(prefix="holdfast-") as named:
            yield named, Path(named.name)
