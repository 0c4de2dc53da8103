"""A helper with which a test program holds its lock while the parent test kills the leader.

The program writes a line to stdout, and the parent answers on stdin once the leader is dead.
"""

from __future__ import annotations

import sys


def leader_dies() -> None:
    """Tell the parent test that the lock is held, and wait until it has killed the leader."""
    sys.stdout.write("held\n")
    sys.stdout.flush()
    sys.stdin.readline()
