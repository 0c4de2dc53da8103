"""Tests that from format level 7, each kind of record has its own size budget, and changing a limit drops no data."""

from dataclasses import replace

import pytest

from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.limits.limit_rules import build_set_limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Checkpoint,
    Complete,
    Entry,
    OpenSession,
    Origin,
    RedisTransaction,
    RedisWrite,
    Release,
    RenewSession,
    Terms,
)
from holdfast.table.outcomes import Applied, Checkpointed, Completed, Granted, Released, Renewed


class Table:
    def __init__(self, level=7, **limits):
        self.machine, self.level, self.sequence = Machine(Limits(**limits)), level, 0
        self.wait(0)

    def apply(self, operation):
        self.sequence += 1
        entry = Entry(1, 0, ((Origin("n1", 1, self.sequence), operation),), level=self.level)
        outcome = self.machine.apply(entry)[0][1]
        check_invariants(self.machine)
        return outcome

    def wait(self, ms):
        for elapsed_ms in [500] * (ms // 500) + [ms % 500]:
            self.machine.apply(Entry(1, elapsed_ms, level=self.level))

    def acquire(self, key, ttl_ms=1_000, **terms):
        return self.apply(Acquire((key,), f"s{self.sequence}", ttl_ms, terms=Terms(**terms)))

    def complete(self, key, retain_ms=60_000):
        grant = self.acquire(key)
        return self.apply(Complete(grant.session, grant.token, "paid", retain_ms))

    def cycle(self, key):
        grant = self.acquire(key)
        assert isinstance(self.apply(Release(grant.session, grant.token)), Released)

    def set_limits(self, **values):
        limits = replace(self.machine.limits, **values)
        return self.apply(build_set_limits(limits, self.machine.limits_revision))


def test_ordinary_lock_is_granted_when_limits_on_completed_and_in_doubt_keys_are_reached():
    table = Table(keys_held_max=1, done_max=3, in_doubt_max=2)
    for number in range(2):
        table.acquire(f"doubt/{number}", on_unclean="refuse")
        table.wait(1_000)
    for number in range(3):
        assert isinstance(table.complete(f"pay/{number}"), Completed)
    assert table.acquire("more", on_unclean="refuse").limit == "in_doubt_max"
    assert table.complete("more").limit == "done_max"
    assert isinstance(table.apply(RenewSession(f"s{table.sequence - 2}")), Renewed)
    table.wait(1_000)
    table.cycle("plain")


def test_key_with_unknown_outcome_can_be_recovered_even_when_record_limits_are_reached():
    table = Table()
    table.acquire("pay", attempt=Attempt("pay", "digest"))
    table.wait(1_000)
    table.set_limits(done_max=0, in_doubt_max=0)
    grant = table.acquire("pay", attempt=Attempt("pay", "digest", recover=True))
    assert isinstance(table.apply(Complete(grant.session, grant.token, "paid", 1_000)), Completed)


@pytest.mark.parametrize("crashed_at_level", [6, 7])
def test_traffic_on_other_keys_does_not_evict_the_record_that_a_lock_holder_crashed(
    crashed_at_level,
):
    table = Table(crashed_at_level, previous_max=2, unclean_max=1)
    table.acquire("pay")
    table.wait(1_000)
    table.level = 7
    for number in range(5):
        table.cycle(f"other/{number}")
        table.apply(RedisTransaction((RedisWrite(f"expiring/{number}", b"1", 100),)))
        table.wait(100)
    assert table.acquire("pay", require_clean=True).code == "in_doubt"


def test_oldest_record_of_an_expired_lock_is_evicted_at_the_limit():
    table = Table(unclean_max=2)
    first = table.acquire("a")
    for key in "bc":
        table.wait(1_000)
        table.acquire(key)
    table.wait(1_000)
    assert [table.machine.lock(key).previous is None for key in "abc"] == [True, False, False]
    assert table.acquire("a").previous_horizon == first.token


def test_expired_completion_records_stop_blocking_acquires_at_once_and_are_purged_gradually():
    table = Table()
    for number in range(100):
        table.complete(f"pay/{number:03}", retain_ms=1_000)
    table.wait(999)
    assert table.acquire("pay/099").code == "already_done"
    table.wait(1)
    assert 0 < table.machine.counts().done < 100
    assert table.machine.closures("", "done", None, 10) == ([], None)
    assert isinstance(table.acquire("pay/099"), Granted)
    kinds = [each.kind for each in table.machine.event_log.events_of_key("pay/099", 0)]
    assert kinds == ["granted", "ended", "forgotten", "granted"]
    table.wait(500)
    assert table.machine.counts().done == 0


def test_retried_complete_request_is_idempotent_across_a_format_upgrade():
    table = Table(6)
    grant = table.acquire("pay")
    operation = Complete(grant.session, grant.token, "paid", 5_000)
    table.apply(operation)
    table.level = 7
    table.wait(1_000)
    table.machine = Machine.restore(table.machine.snapshot())
    assert table.apply(operation) == Completed(grant.token, 4_000)
    assert table.apply(replace_result(operation)).code == "conflict"


def replace_result(operation):
    return Complete(operation.session, operation.token, "other", operation.retain_ms)


def test_lowering_limits_below_current_usage_keeps_existing_state():
    table = Table()
    for number in range(3):
        table.complete(f"pay/{number}")
        table.acquire(f"crashed/{number}")
    table.wait(1_000)
    table.apply(OpenSession("open", 60_000))
    request = Acquire(("a", "b"), "open", request_id=1)
    grant = table.apply(request)
    table.apply(Checkpoint("open", grant.token, "step 1"))
    before = table.machine.counts()
    lowered = dict.fromkeys([*table.machine.usage(), "previous_max", "endings_max"], 1)
    assert table.set_limits(**lowered, ttl_ms_max=2_000, keys_per_acquire_max=1) == Applied()
    assert table.machine.counts() == before
    assert table.apply(request).token == grant.token
    assert not table.apply(OpenSession("open", 60_000)).created
    assert isinstance(table.apply(Checkpoint("open", grant.token, "step 2")), Checkpointed)
    assert table.acquire("new").limit == "sessions_max"
    table.apply(Release("open", grant.token))
    assert table.machine.counts().previous == before.previous


def test_set_limits_rejects_a_stale_revision_and_its_values_survive_a_snapshot():
    table = Table()
    table.acquire("tenant/1")
    raised = replace(table.machine.limits, done_max=7, quotas=(Quota("tenant/", holds=1),))
    assert table.apply(build_set_limits(raised, 0)) == Applied()
    assert table.apply(build_set_limits(raised, 0)) == Applied()
    assert table.apply(build_set_limits(Limits(), 0)).code == "conflict"
    table.machine = Machine.restore(table.machine.snapshot(), Limits(done_max=1))
    assert (table.machine.limits, table.machine.limits_revision) == (raised, 1)
    assert table.acquire("tenant/2").limit == "quota.holds:tenant/"
