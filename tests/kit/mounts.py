"""Runs a Python program that sees a file at a second path, as with `docker run -v /host/locks.db:/data/locks.db`.

The bind mount is in a namespace that ends with the program. Without the privilege to mount, the program reads a mount table
that lists such a mount, and the second path is a different file.
"""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path

_AS_TOLD: Final = """
import sys
from pathlib import Path
from holdfast.stores.sql.sqlite import files
files.MOUNTS = Path(sys.argv.pop(1))
"""


def run_where_mounted(file: Path, second: Path, program: str, *arguments: str) -> str:
    """Run `program` with `file` mounted at the existing path `second`, and return its stdout and stderr."""
    may_mount = subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False)  # noqa: S607 - of the system
    if may_mount.returncode == 0:
        mount = 'mount --bind "$1" "$2"; shift 2; exec "$@"'
        command = ["unshare", "--mount", "sh", "-ec", mount, "sh", str(file), str(second)]
        command += [sys.executable, "-c", program, *arguments]
    else:
        table = second.with_name("mountinfo")
        table.write_text(f"1300 1274 8:1 {file} {second} rw,relatime - ext4 /dev/sda1 rw\n")
        command = [sys.executable, "-c", _AS_TOLD + program, str(table), *arguments]
    done = subprocess.run(  # noqa: S603 - ours
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    return done.stdout
