"""The identity under which a blocking caller acquires: its *holder*.

A wait for a lock of the same holder is refused as a deadlock, by the client and by the cluster. The holder is usually the thread.
But a pool lends its threads:

    time 0  a thread acquires k for request 1, and returns to its pool while the request goes on
    time 1  the same thread waits for k for request 2; request 1 releases k on another thread

That is no deadlock, so request 2 gets an identity of its own, and the thread is *split* from then on.

A call for a key of its own holder enters that lock again if it is reentrant, and is otherwise refused at once. A call with
another holder waits like any other caller. The first row that applies gives the holder:

    the thread holds a lock    and                                                       the holder
    of this context            another job has acquired it with `transaction=`           (see the last three rows)
    of this context            this job has acquired it, or a transaction keeps it       the holder of that lock
    of this context            an earlier job has run in this very context               (see the last three rows)
    of this context            the call is reentrant, or has no wait and is no reader    the holder of that lock
    under its own identity     the thread runs an event loop, which a wait would block   the thread
    under its own identity                                                               a new identity
    otherwise                                                                            the thread
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from holdfast.locks.sessions.context_holds import newest_record
from holdfast.locks.sessions.pool_jobs import PoolJob
from holdfast.runtime.background import find_running_task
from holdfast.runtime.contexts import ThreadHolderIdentity

if TYPE_CHECKING:
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.holds import HoldRegistry


def choose_holder(
    holds: HoldRegistry,
    keys: tuple[str, ...],
    options: LockOptions,
    thread: ThreadHolderIdentity,
    job: object,
) -> ThreadHolderIdentity:
    """Return the holder for an acquire on `thread`. `job` is the job that the thread runs for its pool, or None."""
    if not thread.is_split and not holds.is_holding(thread):
        return thread  # the usual case: the thread holds nothing
    outer = _find_outer_holder(holds.client, keys, options, thread, job)
    if outer is not None:
        return outer  # a nested call, which would block its own release
    if not holds.is_holding(thread):
        return thread  # its own identity is unused again
    if find_running_task() is not None:
        return thread  # the tasks of an event loop do wait as one thread
    # The thread holds a lock for an earlier caller.
    thread.is_split = True
    return ThreadHolderIdentity()


def _find_outer_holder(
    client: int,
    keys: tuple[str, ...],
    options: LockOptions,
    thread: ThreadHolderIdentity,
    job: object,
) -> ThreadHolderIdentity | None:
    """Return the holder of the newest lock in this context under which the caller runs. A re-entry prefers a lock on its key."""
    newest = None
    record = newest_record.get()
    while record is not None:
        hold = record.hold
        if hold is not None and record.client == client:
            holder = cast("ThreadHolderIdentity", hold.holder)
            is_same_thread = holder.thread is thread.thread  # an identity names its real thread
            if is_same_thread and _should_share_holder(hold, options, job):
                if not options.reentrant or keys[0] in hold.response.keys:
                    return holder
                newest = newest or holder
        record = record.previous
    return newest


def _should_share_holder(hold: ClientHold, options: LockOptions, job: object) -> bool:
    """Return whether a call shares the holder of `hold`, a lock of its own context and thread.

    The jobs of a pool may share their thread's context, as with `run_in_executor`, and each is still a new caller. Only a job
    that has inherited the context, as under `sync_to_async`, may continue another job: it can enter that job's lock again, but
    neither waits as its holder nor passes a waiting writer under it.
    """
    if hold.job is job:
        return True
    if hold.kept is not None and (hold.kept.blocks or not hold.watches):  # no plain lock is in use
        return hold.is_attempt  # otherwise another job must name the transaction to share its lock
    mark = hold.context_mark
    if mark is not None and PoolJob(hold.job, mark).has_left_its_context():
        return False
    return options.reentrant or not (options.wait_seconds > 0 or options.is_reader)
