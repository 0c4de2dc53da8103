"""The Holdfast server: one node of a lock service replicated with Raft."""

from holdfast.runtime.posix import HAS_POSIX, explain_missing_posix

if not HAS_POSIX:
    raise ImportError(
        explain_missing_posix(
            "the Holdfast server", "run the nodes there, and connect to them from this system"
        )
    )
