"""Lets a script without a `#!` line run, as it does under a shell, `flock` or `env`.

The kernel refuses such a file. execvp(3) then passes it to the shell, but `subprocess` does not.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

SHELL: Final = "/bin/sh"
_HEAD_BYTES: Final = 256
"""How much of a file Linux reads to find its format."""
_FORMAT_MARK: Final = re.compile(rb"#![ \t]*\S|\x7fELF|[^\n]*\0")
"""The start of a script that names its interpreter, or of a binary file. Shells also take a NUL in the first line for binary."""


def add_shell_if_needed(command: Sequence[str], environment: Mapping[str, str]) -> Sequence[str]:
    """Return `command`, with a shell in front if its program is a text file that names no interpreter."""
    program = shutil.which(command[0], path=os.pathsep.join(os.get_exec_path(environment)))
    if program is None or not _is_plain_script(Path(program)):
        return command
    # `exec` tries the kernel first, where an administrator may have registered the format (binfmt_misc).
    return (SHELL, "-c", 'exec "$0" "$@"', program, *command[1:])


def _is_plain_script(file: Path) -> bool:
    try:
        if not file.is_file():  # opening a named pipe would block
            return False
        with file.open("rb") as content:
            head = content.read(_HEAD_BYTES)
    except OSError:  # a shell could not read it either, but a binary may still run
        return False
    # A shell would report success for an empty file, as a full disk leaves it, and `once` would record the work as done.
    return bool(head) and _FORMAT_MARK.match(head) is None
