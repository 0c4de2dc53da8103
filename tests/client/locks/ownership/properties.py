"""The properties of ownership. docs/reference/client.md teaches the same rules.

A *use* lasts from a successful acquire to the first release with one of its *handles*: its block, its lock object, its grant or
its key. A *hold* is what the store has granted, under one token. Several uses can share a hold, but each has its own grant.
The rules of the models say which use a key or a lock object means.
"""

from __future__ import annotations

import enum


class Property(enum.Enum):
    PROTECTED = "A use is protected until its own release, and no other caller enters it"
    OWN_FENCE = "A caller never gets the fence of another caller's hold"
    FREED = "When every use has ended, the key is free"
    WRITER_GRANTED = (
        "A writer is granted once the earlier uses, and those nested in them, have ended"
    )
    NOT_REFUSED = "A nested reader gets in, and a caller that asks to wait is refused only if it would wait for itself"
    ONE_SUBJECT = "A client has one unreleased acquire_lock of a key, and an exclusive lock object one unreleased lock"
    HISTORY = "A grant that no caller has seen leaves the key's checkpoint and its unclean end as they were"


class Violation(AssertionError):
    """The client has broken a property."""

    def __init__(self, broken: Property, seen: str) -> None:
        super().__init__(f"{seen}\nThis breaks: {broken.value}.")
        self.broken = broken
