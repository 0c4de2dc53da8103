"""The five properties of ownership, and the exceptions to them. docs/reference/client.md teaches the same rules.

A *use* lasts from a successful acquire to the first release with one of its *handles*: its block, its lock object, its grant or
its key. A *hold* is what the store has granted, under one token. Several uses can share a hold.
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


class Exemption(enum.Enum):
    """A case in which a property does not hold. The models name one wherever they leave out a step or accept a worse outcome."""

    SHARED_GRANT = (
        "Uses with reentrant=True share one grant, so the client can only count its releases. "
        "One release too many ends the outer use"
    )
    KEPT_GRANT = (
        "A grant that lends or borrows a transaction's keys, or is released while a transaction keeps its hold, "
        "may report the hold as held until it ends"
    )
    REENTRY_PASSES_WRITER = "reentrant=True always enters, even while a writer waits"
    TRANSACTION_PASSES_WRITER = "The keys that a transaction keeps are its own, so its caller's locks enter them past a writer"
    NEWEST_ACQUIRE = (
        "release() of one lock object ends the caller's newest acquire, "
        "so a batch on one object keeps its first use open"
    )
    ANY_OWN_ACQUIRE = "If a task has acquired one lock object through a thread, release() may end any of that task's uses of it"
    OBJECT_WITHOUT_OWN_ACQUIRE = (
        "release() of a shared lock object by a caller that has no acquire on it "
        "is a hand-over, and ends another caller's use"
    )
    KEY_AFTER_OTHER_CALL = (
        "A task or thread that has made another acquire_lock call for the key cannot take over "
        "the lock by its key: the release is ignored. That includes the thread of a pool, "
        "also if it has only released an earlier lock that it had acquired in another context"
    )
    JOBS_OF_ONE_THREAD = (
        "Without a loss, the jobs of one pool thread are one caller for release_lock(key), "
        "grant_of and release(), because a job may finish what an earlier job has begun"
    )
    ACQUIRE_IN_OWN_TASK = (
        "A lock.acquire() that runs in a task of its own, as under gather, never re-enters, "
        "and waits even for its caller's locks"
    )
    LOCK_FROM_OWN_TASK = "A caller's wait=None may wait for a lock that such an acquire has taken, and is not refused"
    ACQUIRE_ON_OTHER_THREAD = (
        "A task's acquire through a thread need not be recognized as nested in the task's other "
        "locks. Only re-entry from sync_to_async to sync_to_async is certain"
    )
    AMBIGUOUS_SUCCESSOR = (
        "While a lost lock is unreleased, a successor that cannot be recognized may get None from "
        "grant_of, and its key may stay held until the stale worker has released"
    )
    END_AFTER_AMBIGUOUS_RELEASE = (
        "If a stale worker ends after an ambiguous release, that release may have been its own. "
        "So its end frees no key, and the lost lock of another worker goes on counting"
    )
    OWN_SUCCESSOR = (
        "A task or thread that has itself acquired both the lost and the live lock "
        "means the live one"
    )


class Violation(AssertionError):
    """The client has broken a property."""

    def __init__(self, broken: Property, seen: str) -> None:
        super().__init__(f"{seen}\nThis breaks: {broken.value}.")
        self.broken = broken
