"""The reference model's rules for a restore from a backup, which loses everything that happened after the backup was taken."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING
from zlib import crc32

from holdfast.table.redis.redis_keys import BUCKETS
from holdfast_jepsen.model.reference import cleanup, doubts
from holdfast_jepsen.model.reference.transfer import TOKENS_PER_INCARNATION

if TYPE_CHECKING:
    from holdfast_jepsen.model.reference.machine import ReferenceModel


def begin_incarnation(model: ReferenceModel, incarnation: int, *, keep_holds: bool) -> None:
    """Change `model` from the state in a backup to the initial state of the cluster that is restored from that backup."""
    first = incarnation * TOKENS_PER_INCARNATION
    model.wall = model.event_log[-1].wall_ms if model.event_log else 0
    model.token = model.horizon = model.revisions_skipped = first
    model.term, model.origins, model.event_log, model.was_restored = None, {}, [], True
    if model.cluster_id is not None:
        model.predecessors += ((model.cluster_id, ""),)
    model.cluster_id = model.first_done = model.backed_up = None
    for request in model.waiting():
        model.withdraw(request)
    model.allowance = math.inf
    cleanup.clean_up_oldest(model)
    model.last_ends = {key: end for key, end in model.last_ends.items() if model.is_unfinished(key)}
    if keep_holds:
        _keep_holds(model, first)
    else:
        _expire_holds(model)
    if model.level >= doubts.LEVEL:
        model.start_period_after_restore(model.now)
        for closure in [*model.closures, *model.doubts_in_recovery()]:
            closure.unknown_until = model.now


def _keep_holds(model: ReferenceModel, fence: int) -> None:
    for session in model.sessions:
        session.deadline = model.now + session.ttl
    for hold in model.held():
        if hold.terms.mode == "shared":
            hold.fences = (fence,) * len(hold.keys)
        if hold.redis is not None and hold.redis.ttl is not None:
            hold.redis.deadline = model.now + hold.redis.ttl


def _expire_holds(model: ReferenceModel) -> None:
    for session in list(model.sessions):
        model.end_session(session, "expired")
    # Only Redis keys are left. They end in the order of a SCAN.
    for hold in sorted(model.held(), key=lambda each: crc32(each.keys[0].encode()) % BUCKETS):
        model.end(hold, "expired")
