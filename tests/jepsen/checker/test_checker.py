"""Tests that the linearizability checker agrees with a brute-force search and rejects impossible lock histories."""

from __future__ import annotations

from unittest import mock

import pytest
from brute_force import brute_force
from lock_histories import KEY, honest, honest_of_kinds, tampered

from holdfast_jepsen.checker import linearizability, ordering
from holdfast_jepsen.checker.search import SearchResult
from holdfast_jepsen.history import Belief, History, Lease, ObservedHolder, Operation
from holdfast_jepsen.rng import Rng


def answer(history: History) -> str:
    answers = {verdict.answer for verdict in linearizability.check(history)}
    return "illegal" if "illegal" in answers else "unknown" if "unknown" in answers else "ok"


def answer_of_search(history: History) -> str:
    """Return the checker's verdict from the full search, with its greedy first pass disabled."""
    with mock.patch.object(
        linearizability, "search_greedily", return_value=SearchResult("unknown", 0)
    ):
        return answer(history)


def acquire(session: str, called: int, returned: int | None, token: int = 0) -> Operation:
    result = "ok" if token else "unknown"
    return Operation(session, "acquire", (KEY,), session, called, returned, result, token=token)


def held(called: int, returned: int, holder: int, session: str) -> Operation:
    return Operation("c", "acquire", (KEY,), "c", called, returned, "held",
                     holders=(ObservedHolder(holder, session),))  # fmt: skip


def release(session: str, called: int, returned: int | None, token: int, result="ok") -> Operation:
    return Operation(session, "release", (KEY,), session, called, returned, result, token=token)


def reader(session: str, called: int, returned: int, token: int, fence: int) -> Operation:
    each = acquire(session, called, returned, token)
    each.shared, each.fences = True, (fence,)
    return each


def permit(session: str, called: int, returned: int, token: int, limit: int) -> Operation:
    each = acquire(session, called, returned, token)
    each.shared, each.limit = True, limit
    return each


def completed(session: str, called: int, returned: int, token: int, retain: int) -> Operation:
    return Operation(session, "complete", (KEY,), session, called, returned, "ok", token=token,
                     ttl_ns=retain)  # fmt: skip


def already_done(called: int, returned: int, token: int) -> Operation:
    return Operation("d", "acquire", (KEY,), "d", called, returned, "done", done=token)


@pytest.mark.slow
def test_checker_accepts_histories_of_correct_lock() -> None:
    for seed in range(300):
        history = honest(Rng(seed, "honest"), 40)
        assert answer(history) == "ok", seed


@pytest.mark.slow
def test_checker_agrees_with_brute_force() -> None:
    seen = {"ok": 0, "illegal": 0}
    for seed in range(1500):
        rng = Rng(seed, "brute force")
        history = honest(rng, 5)
        if rng.chance(0.8):
            history = tampered(rng, history)
        expected = "ok" if brute_force(history) else "illegal"
        assert answer(history) == answer_of_search(history) == expected, seed
        seen[expected] += 1
    assert min(seen.values()) > 300, seen


@pytest.mark.release
def test_checker_agrees_with_brute_force_on_all_lock_modes() -> None:
    seen = {"ok": 0, "illegal": 0}
    for seed in range(2_000):
        rng = Rng(seed, "kinds")
        history = honest_of_kinds(rng, 6)
        if rng.chance(0.8):
            history = tampered(rng, history)
        expected = "ok" if brute_force(history) else "illegal"
        assert answer(history) == answer_of_search(history) == expected, seed
        seen[expected] += 1
    assert min(seen.values()) > 400, seen


@pytest.mark.release
def test_checker_agrees_with_brute_force_on_multi_key_requests() -> None:
    """The linearizability checker must never reject a history of lock operations that a brute-force search accepts.

    It may miss an illegal history only if a request for a shared lock on several keys has an unknown outcome, because it
    checks such a request on each key separately.
    """
    seen = {"ok": 0, "illegal": 0, "illegal together": 0}
    for seed in range(2_000):
        rng = Rng(seed, "two keys")
        history = honest_of_kinds(rng, 8, ("x", "y"))
        if rng.chance(0.8):
            history = tampered(rng, history)
        several = [each for each in history.operations if len(each.keys) > 1]
        if not several:
            continue
        expected = "ok" if brute_force(history) else "illegal"
        found = answer(history)
        assert found == answer_of_search(history), seed
        if not any(each.shared and each.result == "unknown" for each in several):
            assert found == expected, seed
        assert found == "ok" or expected == "illegal", seed
        seen[found] += 1
        together = [each for each in linearizability.check(history) if len(each.keys) > 1]
        seen["illegal together"] += any(each.answer == "illegal" for each in together)
    assert min(seen["ok"], seen["illegal"]) > 400, seen
    assert seen["illegal together"] > 5, seen


@pytest.mark.slow
def test_checker_accepts_correct_histories_of_all_lock_modes() -> None:
    for seed in range(300):
        assert answer(honest_of_kinds(Rng(seed, "honest kinds"), 60)) == "ok", seed
        assert answer(honest_of_kinds(Rng(seed, "honest keys"), 60, ("x", "y", "z"))) == "ok", seed


def of(keys: tuple[str, ...], operation: Operation) -> Operation:
    """Set the keys of an operation, and return the operation."""
    operation.keys = keys
    return operation


BOTH = ("x", "y")

TORN = {
    # x is free until 11, and y from 20 on.
    "a grant that was never whole": [
        of(("y",), acquire("a", 0, 1, 1)), of(BOTH, acquire("c", 2, 30, 2)),
        of(("x",), acquire("b", 10, 11, 3)), of(("y",), release("a", 20, 21, 1)),
    ],
    # Whoever was granted x proves that token 1 had ended.
    "a hold that ended on one key alone": [
        of(BOTH, acquire("c", 0, 1, 1)), of(("x",), acquire("b", 2, 3, 2)),
        of(("y",), held(4, 5, 1, "c")),
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", TORN)
def test_checker_rejects_history_linearizable_only_per_key(name: str) -> None:
    history = History(list(TORN[name]), list(LONG))
    for key in BOTH:
        assert linearizability.check_together(history, (key,)).answer == "ok"
    (verdict,) = linearizability.check(history)
    assert (verdict.keys, verdict.answer) == (BOTH, "illegal")
    assert str(verdict).startswith("keys x, y: no order explains the answers; stuck at ")
    assert not brute_force(history)


def test_checker_accepts_a_force_release_refused_because_the_lock_already_expired() -> None:
    """An operator may try to force-release a lock that has already expired, because a lagging node still showed it.

    The linearizability checker must accept the refusal, even if another client has used the key in the meantime.
    """
    force = Operation("operator", "force", (KEY,), "a", 90, 95, "not_held", token=1)
    force.holders = (ObservedHolder(1, "a"),)
    asked = [acquire("a", 0, 1, 1), acquire("b", 50, 51, 2), release("b", 60, 61, 2), force]
    assert answer(History(asked, [Lease("a", 0, 20), Lease("b", 50, 1_000_000)])) == "ok"


def test_independent_keys_are_checked_separately() -> None:
    asked = (("a", "c"), ("d",), ("c", "b"))
    history = History([of(keys, acquire("s", 0, 9, n)) for n, keys in enumerate(asked, 1)])
    verdicts = linearizability.check(history)
    assert [(each.keys, each.answer) for each in verdicts] == [
        (("a", "b", "c"), "ok"), (("d",), "ok"),
    ]  # fmt: skip


LONG = [Lease("a", 0, 1_000_000), Lease("b", 0, 1_000_000)]

REJECTED = {
    "two holders": [acquire("a", 0, 1, 1), acquire("b", 2, 3, 2)],
    "a token twice": [acquire("a", 0, 1, 1), release("a", 2, 3, 1), acquire("b", 4, 5, 1)],
    "a falling token": [acquire("a", 0, 1, 2), release("a", 2, 3, 2), acquire("b", 4, 5, 1)],
    "refused while free": [
        acquire("a", 0, 1, 1), release("a", 2, 3, 1), held(4, 5, 1, "a"),
    ],
    "refused for a holder of the future": [held(0, 1, 1, "a"), acquire("a", 2, 3, 1)],
    "held by nobody who asked": [held(0, 1, 7, "x")],
    "released, and yet lost": [acquire("a", 0, 1, 1), release("a", 2, 3, 1, "not_held")],
    "released without being held": [release("a", 0, 1, 1)],
    "a writer beside a reader": [reader("a", 0, 1, 1, 1), acquire("b", 2, 3, 2)],
    "a reader beside a writer": [acquire("a", 0, 1, 1), reader("b", 2, 3, 2, 2)],
    "a phase that nobody began": [reader("a", 0, 1, 2, 1)],
    "a phase after its end": [
        reader("a", 0, 1, 1, 1), release("a", 2, 3, 1), reader("b", 4, 5, 2, 1),
    ],
    "one permit too many": [permit("a", 0, 1, 1, 1), permit("b", 2, 3, 2, 1)],
    "permits of two limits": [permit("a", 0, 1, 1, 2), permit("b", 2, 3, 2, 3)],
    "granted though it is done": [
        acquire("a", 0, 1, 1), completed("a", 2, 3, 1, 1000), acquire("b", 4, 5, 2),
    ],
    "done by nobody": [acquire("a", 0, 1, 1), already_done(2, 3, 1)],
}  # fmt: skip


@pytest.mark.parametrize("name", REJECTED)
def test_checker_rejects_histories_that_violate_lock_model(name: str) -> None:
    assert answer(History(list(REJECTED[name]), list(LONG))) == "illegal"


def test_checker_rejects_grant_before_previous_lease_can_expire() -> None:
    for at, expected in ((98, "illegal"), (101, "ok")):
        history = History(
            [acquire("a", 0, 1, 1), acquire("b", at - 1, at, 2)], [Lease("a", 0, 100)]
        )
        assert answer(history) == expected


def test_checker_rejects_grant_before_result_retention_ends() -> None:
    for at, expected in ((1_000, "illegal"), (1_004, "ok")):
        history = History(
            [acquire("a", 0, 1, 1), completed("a", 2, 3, 1, 1_010), acquire("b", at - 1, at, 2)],
            list(LONG),
        )
        assert answer(history) == expected


@pytest.mark.parametrize(("reopens", "verdict"), [(True, "ok"), (False, "illegal")])
@pytest.mark.parametrize("is_answered", [True, False])
def test_checker_accepts_a_grant_of_a_done_key_only_after_an_acquire_that_reopens_it(
    is_answered: bool, reopens: bool, verdict: str
) -> None:
    """A key whose work is marked as done may be granted again only after an acquire that asks to reopen it.

    The linearizability checker must allow that such an acquire reopened the key even if its client got no response.
    """
    second = acquire("b", 4, 5, 2) if is_answered else acquire("b", 4, None)
    second.reopens = reopens
    later = [] if is_answered else [acquire("c", 6, 7, 3)]
    operations = [acquire("a", 0, 1, 1), completed("a", 2, 3, 1, 1000), second, *later]
    assert answer(History(operations)) == verdict


def test_checker_rejects_a_grant_of_a_key_that_is_done_again_after_its_reopening() -> None:
    first = acquire("a", 0, 1, 1)
    first.reopens = True
    operations = [first, completed("a", 2, 3, 1, 1000), acquire("b", 4, 5, 2)]
    assert answer(History(operations)) == "illegal"


def test_checker_accepts_an_already_completed_refusal_after_an_unanswered_complete_request() -> (
    None
):
    """A request to mark a key's work as done may take effect at any later time, or never, if it got no response.

    The linearizability checker must accept both cases, but reject an effect that appears before the request was sent.
    """
    history = [acquire("a", 0, 1, 1), completed("a", 2, 3, 1, 9), already_done(5, 6, 1)]
    history[1].result, history[1].returned = "unknown", None
    assert answer(History(history, list(LONG))) == "ok"
    assert answer(History([*history, acquire("b", 90, 91, 2)], list(LONG))) == "ok"
    assert answer(History([*history[:2], acquire("b", 5, 6, 2)], list(LONG))) == "ok"
    history[1].called = 7
    assert answer(History(history, list(LONG))) == "illegal"


def test_checker_accepts_other_clients_observing_an_unacknowledged_grant() -> None:
    assert answer(History([acquire("a", 0, None), held(5, 6, 9, "a")])) == "ok"
    assert answer(History([acquire("a", 7, None), held(5, 6, 9, "a")])) == "illegal"


def test_exhausted_search_budget_gives_unknown_verdict() -> None:
    history = honest(Rng(1, "long"), 200)
    lost = release("a", 5_002, 5_003, 999, "not_held")
    history.operations += [acquire("a", 5_000, 5_001, 999), lost]
    history.leases += LONG
    assert answer(history) == "illegal"
    assert {v.answer for v in linearizability.check(history, steps_max=10)} == {"unknown"}


def test_token_order_is_checked_across_keys() -> None:
    one = Operation("a", "acquire", ("x",), "a", 0, 1, "ok", token=5)
    other = Operation("b", "acquire", ("y",), "b", 2, 3, "ok", token=4)
    assert ordering.check_token_order(History([one, other]))
    other.called = 1
    assert not ordering.check_token_order(History([one, other]))


def test_checker_reports_two_clients_that_believe_they_hold_one_key_at_the_same_time() -> None:
    one, other = Belief("a", "k", 1, 0, 100), Belief("b", "k", 2, 100, 200)
    assert not ordering.check_mutual_exclusion(History(beliefs=[one, other]))
    other.begun = 99
    assert len(ordering.check_mutual_exclusion(History(beliefs=[one, other]))) == 1


def test_grant_delivered_after_force_release_is_not_counted_as_held() -> None:
    """A client may learn of its grant only after an operator has force-released that lock and another client has it.

    Only fencing can stop such a client, so the mutual exclusion checker must not count it as a holder. A client that
    learned of its grant earlier counts as a holder until the force-release.
    """
    late, next_one = Belief("a", "k", 1, 50, 90), Belief("b", "k", 2, 20, 95)
    force = Operation("operator", "force", ("k",), "a", 10, 15, "ok", token=1)
    history = History([force], beliefs=[late, next_one])
    history.end_force_released_beliefs()
    assert history.beliefs == [next_one]
    force.called = 60
    history.beliefs.append(Belief("a", "k", 1, 50, 90))
    history.end_force_released_beliefs()
    assert len(ordering.check_mutual_exclusion(history)) == 1


def test_a_long_history_of_one_hot_key_is_decided_quickly() -> None:
    verdict = linearizability.check(honest(Rng(3, "hot"), 2_000))[0]
    assert verdict.answer == "ok"
    assert verdict.steps < 100_000


def waited(session: str, called: int, queued: int | None, token: int) -> Operation:
    """Return an acquire that was queued at time `queued` and granted much later."""
    each = acquire(session, called, 1000, token)
    each.queued = queued
    return each


def test_fifo_checker_detects_overtaken_waiter() -> None:
    for other in (waited("b", 21, None, 4), waited("b", 21, 30, 4)):
        history = History([waited("a", 10, 20, 5), other])
        assert len(ordering.check_queue_order(history)) == 1


def test_fifo_checker_allows_either_order_for_concurrent_waiters() -> None:
    elsewhere = waited("b", 21, 30, 4)
    elsewhere.keys = ("another",)
    for other in (waited("b", 5, 30, 4), waited("b", 20, 25, 4), waited("b", 21, 30, 6), elsewhere):
        assert ordering.check_queue_order(History([waited("a", 10, 20, 5), other])) == []
    nobody_knows = History([waited("a", 10, None, 5), waited("b", 21, 30, 4)])
    assert ordering.check_queue_order(nobody_knows) == []


def test_fifo_checker_tracks_multi_key_request_in_every_queue() -> None:
    several = waited("a", 10, 20, 5)
    several.keys = ("first", KEY)
    assert ordering.check_queue_order(History([several, waited("b", 21, 30, 4)]))
