"""Exit codes of the `holdfast` command and of Django's management commands, on which scripts depend.

They follow flock(1) for conflicts, sysexits.h for unavailability and temporary failure, and the shell for commands that
cannot be run or are killed by a signal.
"""

from __future__ import annotations

from typing import Final

OK: Final = 0
FAILED: Final = 1
"""Exit code for a general failure, whose reason is on standard error."""
CONFLICT: Final = 1
"""Default exit code of `holdfast lock` when another owner holds the key."""
USAGE: Final = 2
"""Exit code for invalid arguments or configuration; nothing was started."""
UNREACHABLE: Final = 69
"""Exit code when no node responded or could serve the request (EX_UNAVAILABLE)."""
LOST: Final = 75
"""Exit code when the lock was lost and the child command's group was signalled to stop (EX_TEMPFAIL)."""
NOT_EXECUTABLE: Final = 126
NOT_FOUND: Final = 127
MAX: Final = 255


def from_child_return_code(status: int) -> int:
    """Convert a subprocess return code to a shell exit code: 128 + n if signal n killed the process."""
    return 128 - status if status < 0 else status
