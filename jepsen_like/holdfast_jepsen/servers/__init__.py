"""Real PostgreSQL, MySQL, MariaDB and Redis servers on loopback, for `live --store` and the tests of the stores."""

from __future__ import annotations

import shutil
import subprocess
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pathlib import Path
    from signal import Signals

STOP_WITHIN_SECONDS: Final = 10.0


class CannotStart(Exception):
    """Raised when a test server fails to start. The message names what is missing, or ends with the server's last output."""


def stop(process: subprocess.Popen[bytes] | None, directory: Path, how: Signals) -> None:
    """Stop a server with the signal `how`, kill it after a timeout, and delete its directory. `process` may be None."""
    if process is not None:
        process.send_signal(how)
        try:
            process.wait(STOP_WITHIN_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
    shutil.rmtree(directory, ignore_errors=True)
