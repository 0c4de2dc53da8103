"""A lock that is held while the node that leads is killed. Whoever started this program does that between two lines."""

from __future__ import annotations

import sys


def leader_dies() -> None:
    """Say that the lock is held, and wait until the leader is dead."""
    sys.stdout.write("held\n")
    sys.stdout.flush()
    sys.stdin.readline()
