"""Tests of `reconcile` and `settle` in virtual time: key ages, backoff, pacing, crashes and rebuilt arguments."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
from dataclasses import dataclass
from datetime import timedelta

import pytest

import holdfast
from holdfast.locks.keys.key_templates import KeyTemplates
from holdfast.testing import Cluster
from kit.deploys import deploy

NOW = {"older_than": 0}


class Refusal(Exception):
    pass


class Declined(Refusal):
    pass


@pytest.fixture
def cluster():
    with Cluster() as made:
        yield made


@pytest.fixture
def hf(cluster):
    return cluster.connect_sync()


def leave_in_doubt(function, *args, **kwargs):
    with pytest.raises(TimeoutError):
        function(*args, **kwargs)


def outcomes(result):
    return [each.outcome for each in result.keys]


def time_out(payment: str, amount: int) -> str:
    raise TimeoutError


def find_nothing(payment: str, amount: int) -> str | holdfast.NotDone:
    return holdfast.NOT_DONE


def find_paid(payment: str, amount: int) -> str:
    return f"{payment} paid {amount}"


# -- time


def test_default_pass_waits_a_minute_backs_off_and_reopens_after_an_hour(cluster):
    def declare(client):
        return client.once("p/{payment}", recover=find_nothing, verify=False, keep=True)(time_out)

    with cluster.connect_sync() as worker:
        leave_in_doubt(declare(worker), "1", 5)
    seen = []
    for seconds in (59, 2, 5, 2, 3000, 299, 232, 301):
        cluster.advance_sync(seconds)  # no session keeps the table's time running
        with cluster.connect_sync() as client:
            seen += outcomes(client.reconcile(declare(client)))
    looked_up = "not_done"
    assert seen == [
        "young",
        looked_up,
        "backoff",
        looked_up,
        looked_up,
        "backoff",
        looked_up,
        "reopened",
    ]


def test_body_that_ran_again_restarts_the_wait_for_late_requests(cluster, hf):
    collect = hf.once("p/{payment}", recover=find_nothing, verify=False, keep=True)(time_out)
    leave_in_doubt(collect, "1", 5)
    cluster.advance_sync(100)
    leave_in_doubt(collect, "1", 5)
    assert outcomes(hf.reconcile(collect, reopen_after=50, **NOW)) == ["not_done"]


def test_pending_key_is_looked_up_each_time_that_it_is_due(cluster, hf):
    lookups = []

    def find(payment: str) -> str:
        lookups.append(cluster.now() - start)
        raise holdfast.Pending(check_after=5)

    @hf.once("p/{payment}", recover=find, verify=False)
    def collect(payment: str) -> str:
        raise holdfast.Pending(check_after=timedelta(seconds=100))

    start = cluster.now()
    with pytest.raises(holdfast.Pending):
        collect("1")
    for seconds in (99, 1, 4, 1):
        cluster.advance_sync(seconds)
        assert outcomes(hf.reconcile(collect)) == ["pending"]
    assert lookups == [100, 105]


async def test_pass_keeps_to_its_rate_and_reports_its_progress(cluster):
    hf, times, progress = cluster.connect(), [], []

    async def find(payment: int) -> str:
        times.append(cluster.now())
        if payment < 15:
            raise ConnectionError
        return "paid"

    @hf.once("p/{payment}", recover=find, verify=False)
    async def collect(payment: int) -> str:
        raise TimeoutError

    for payment in range(10, 20):
        with pytest.raises(TimeoutError):
            await collect(payment)
    work = hf.reconcile(collect, rate=0.1, on_progress=lambda *each: progress.append(each), **NOW)
    result = await cluster.run(work)
    assert [later - earlier for earlier, later in itertools.pairwise(times)] == [10] * 9
    assert progress == [(each, at, 10) for at, each in enumerate(result.keys, 1)]
    assert (len(result.settled), result.open["p/10"].detail) == (5, "ConnectionError: ")
    await hf.aclose()


# -- faults


@pytest.mark.parametrize("way", ["duplicate", "settle", "reconcile"])
async def test_worker_that_dies_in_recover_leaves_the_token_valid(cluster, way):
    hf, grants = cluster.connect(), asyncio.Queue()

    async def find(payment: str) -> str:
        grants.put_nowait(holdfast.current_grant())
        return await asyncio.Future()

    @hf.once("p/{payment}", recover=find, verify=False)
    async def collect(payment: str) -> str:
        raise TimeoutError

    with pytest.raises(TimeoutError):
        await collect("1")
    first = (await hf.read_lock("p/1")).closed
    start = {
        "duplicate": lambda: collect("1"),
        "settle": lambda: hf.settle(collect, "1"),
        "reconcile": lambda: hf.reconcile(collect, **NOW),
    }
    call = asyncio.create_task(start[way]())
    cluster.expire(await grants.get())
    with contextlib.suppress(holdfast.LockLost):
        await cluster.run(call)
    after = (await hf.read_lock("p/1")).closed
    assert (after, after.doubt.later_error) == (first, "expired")
    await hf.aclose()


async def test_body_does_not_run_unless_its_mark_is_acknowledged(cluster):
    hf, runs = cluster.connect(timeout=2), []

    async def find(payment: str) -> str | holdfast.NotDone:
        cluster.partition(hf)
        return holdfast.NOT_DONE

    @hf.once("p/{payment}", recover=find, verify=False)
    async def collect(payment: str) -> str:
        runs.append(payment)
        raise TimeoutError

    with pytest.raises(TimeoutError):
        await collect("1")
    with pytest.raises((holdfast.UnknownOutcome, holdfast.Unreachable)):
        await cluster.run(collect("1"))
    assert runs == ["1"]
    cluster.heal()
    await hf.aclose()


async def test_unreachable_store_ends_the_pass_but_the_same_error_from_recover_does_not(cluster):
    hf = cluster.connect(timeout=2)

    async def find(payment: str) -> str:
        raise holdfast.Unreachable("another store")

    @hf.once("p/{payment}", recover=find, verify=False)
    async def collect(payment: str) -> str:
        raise TimeoutError

    for payment in "123":
        with pytest.raises(TimeoutError):
            await collect(payment)
    assert outcomes(await cluster.run(hf.reconcile(collect, **NOW))) == ["failed"] * 3
    with pytest.raises((holdfast.Unreachable, holdfast.UnknownOutcome)):
        await cluster.run(
            hf.reconcile(collect, on_progress=lambda *_: cluster.partition(hf), **NOW)
        )
    cluster.heal()
    await hf.aclose()


def test_pending_of_an_inner_function_does_not_make_the_outer_key_pending(hf):
    shared = holdfast.Pending()

    @hf.once("debits/{payment}")
    def debit(payment: str) -> str:
        raise shared

    @hf.once("orders/{payment}")
    def order(payment: str) -> str:
        return debit(payment)

    for payment in "12":
        with pytest.raises(holdfast.Pending):
            order(payment)
    assert [each.by for each in hf.all_closures()] == ["pending"] * 2 + ["in_doubt"] * 2


@pytest.mark.parametrize(
    ("options", "state"),
    [
        ({"final": Declined, "no_effect": Refusal}, "declined"),
        ({"final": Refusal, "no_effect": Declined}, None),
    ],
)
def test_nearest_listed_class_decides_between_final_and_no_effect(hf, options, state):
    @hf.once("p", **options)
    def collect() -> None:
        raise Declined

    with pytest.raises(Declined):
        collect()
    closed = hf.read_lock("p").closed
    assert (closed and closed.by) == state


# -- rebuilt arguments


def test_pass_leaves_the_keys_of_longer_templates_to_their_own_functions(hf):
    collect = hf.once("p/{payment}", recover=find_nothing, verify=False, keep=True)(time_out)
    refund = hf.once("p/{payment}/refund", recover=find_paid, verify=False, keep=True)(time_out)
    leave_in_doubt(refund, "1", 5)
    leave_in_doubt(hf.once("p/{payment}/void")(time_out), "1", 5)
    leave_in_doubt(collect, "with/slash", 5)
    assert outcomes(hf.reconcile(collect, reopen_after=0, **NOW)) == ["reopened"]
    assert hf.reconcile(collect, refund, **NOW).settled == ["p/1/refund"]


def test_arguments_in_the_key_are_used_only_if_the_digest_confirms_them(hf):
    @hf.once("p/{payment}", recover=find_paid, verify=False)
    def collect(payment: str, amount: int = 100) -> str:
        raise TimeoutError

    leave_in_doubt(collect, "usual")
    leave_in_doubt(collect, "other", 5)
    assert outcomes(hf.reconcile(collect, **NOW)) == ["no_arguments", "settled"]
    assert collect("usual") == "usual paid 100"


def test_rerun_ends_23_hours_after_the_first_attempt_and_leaves_the_key_to_a_person(cluster):
    runs = []

    def define(hf):
        @hf.once("p/{payment}", recover=lambda payment: holdfast.NOT_DONE, verify=False)
        def collect(payment: str) -> str:
            runs.append(payment)
            raise TimeoutError

        return collect

    def reconcile_after(hours, **options):
        cluster.advance_sync(hours * 3600)
        with cluster.connect_sync() as hf:
            (key,) = hf.reconcile(define(hf), **options).keys
        return key

    with cluster.connect_sync() as hf:
        leave_in_doubt(define(hf), "1")
    assert [reconcile_after(it, rerun=True).outcome for it in (11, 11.9)] == ["failed", "failed"]
    late = reconcile_after(1.1, rerun=True)
    assert (late.outcome, late.is_open, len(runs)) == ("review", True, 3)
    assert "first attempt was 24.0 h ago" in late.detail
    assert reconcile_after(1, rerun=True, rerun_within=timedelta(days=2)).outcome == "failed"
    assert reconcile_after(1.1).outcome == "reopened"


@pytest.mark.parametrize("uses_card", [False, True])
def test_argument_that_was_not_kept_is_never_guessed(hf, uses_card):
    def find(payment: str, card: str) -> str | holdfast.NotDone:
        return "paid" if uses_card and card == "4242" else holdfast.NOT_DONE

    @hf.once("p/{payment}", recover=find, verify=False, keep="payment")
    def collect(payment: str, card: str) -> str:
        raise TimeoutError

    leave_in_doubt(collect, "1", "4242")
    (key,) = hf.reconcile(collect, reopen_after=0, rerun=True, **NOW).keys
    assert key.outcome == "no_arguments"
    assert ("'card' is needed" in key.detail) == uses_card
    assert outcomes(hf.reconcile(collect, reopen_after=0, **NOW)) == ["no_arguments"]


@pytest.mark.parametrize("keep", [True, "amount"])
@pytest.mark.parametrize("rerun", [False, True])
def test_default_is_not_taken_for_an_optional_argument_that_was_not_kept(hf, keep, rerun):
    """A `once` function failed with an unknown outcome, and one of its optional arguments was not stored.

    `reconcile` must not assume that the argument had its default: it could search the wrong account, find nothing and
    charge again. It must report `no_arguments`, even if newer code stores that argument or only tests it for None.
    """
    accounts = []

    def find(payment: str, amount: int, account: str | None) -> str | holdfast.NotDone:
        accounts.append(account is None)
        return holdfast.NOT_DONE

    def collect(payment: str, amount: int, account: str | None = None) -> str:
        raise TimeoutError

    leave_in_doubt(hf.once("p/{payment}", keep="amount")(collect), "1", 5, "acct_9")
    deployed = hf.once("p/{payment}", recover=find, verify=False, keep=keep)(collect)
    assert outcomes(hf.reconcile(deployed, reopen_after=0, rerun=rerun, **NOW)) == ["no_arguments"]
    assert accounts == [False]


@pytest.mark.parametrize("keep", [False, "amount"])
def test_key_of_an_overlapping_template_goes_to_its_own_function(hf, keep):
    def declare(template, found):
        @hf.once(template, recover=lambda payment, amount: found, verify=False, keep=keep)
        def function(payment: str, amount: int = 0) -> str:
            raise TimeoutError

        return function

    collect, refund = declare("p/{payment}", "charge"), declare("p/{payment}-refund", "refund")
    leave_in_doubt(refund, "7")
    assert outcomes(hf.reconcile(collect, **NOW)) == ["no_arguments"]
    assert outcomes(hf.reconcile(collect, refund, refund, **NOW)) == ["settled"]
    assert refund("7") == "refund"


def test_key_that_fits_two_instances_is_left_open(hf):
    class Gateway:
        @hf.once(
            "p/{payment}", recover=lambda self, payment: holdfast.NOT_DONE, verify=False, keep=True
        )
        def collect(self, payment: str) -> str:
            raise TimeoutError

    first, second = Gateway(), Gateway()
    leave_in_doubt(second.collect, "1")
    (key,) = hf.reconcile(first.collect, second.collect, reopen_after=0, **NOW).keys
    assert (key.outcome, "several functions" in key.detail) == ("no_arguments", True)


def test_instance_does_not_look_up_the_key_of_another_that_differs_in_the_payload(hf):
    @dataclass
    class Gateway:
        account: str

        def find(self, payment: str) -> str:
            return self.account

        @hf.once("p/{payment}", recover=find, verify=False, keep=True, payload="self.account")
        def collect(self, payment: str) -> str:
            raise TimeoutError

    eu, us = Gateway("eu"), Gateway("us")
    leave_in_doubt(eu.collect, "1")
    assert outcomes(hf.reconcile(us.collect, **NOW)) == ["no_arguments"]
    assert outcomes(hf.reconcile(us.collect, eu.collect, **NOW)) == ["settled"]
    assert eu.collect("1") == "eu"


def test_kept_argument_of_a_removed_parameter_is_dropped_only_without_a_payload(hf):
    def collect(payment: str) -> str:
        return "ran again"

    leave_in_doubt(hf.once("p/{payment}", keep=True)(time_out), "1", 5)
    for payload, outcome in ((None, "no_arguments"), ((), "settled")):
        deployed = deploy(hf).once(
            "p/{payment}", recover=lambda payment: "paid", verify=False, payload=payload
        )(collect)
        assert outcomes(hf.reconcile(deployed, **NOW)) == [outcome]


def test_kept_arguments_survive_a_deploy_that_renames_and_adds_parameters(hf):
    leave_in_doubt(hf.once("p/{payment}", keep=True)(time_out), "1", 5)

    def find(payment: str, cents: int, currency: str, note: str = "") -> str:
        return str(cents)

    def collect(payment: str, cents: int, currency: str, note: str = "!") -> str:
        raise AssertionError("the body ran")

    options = {"recover": find, "verify": False, "keep": ("payment", "cents", "note")}
    deploy(hf)
    (key,) = hf.reconcile(hf.once("p/{payment}", **options)(collect), **NOW).keys
    assert (key.outcome, "renamed=" in key.detail) == ("no_arguments", True)
    deployed = hf.once("p/{payment}", renamed={"amount": "cents"}, **options)(collect)
    assert hf.reconcile(deployed, **NOW).settled == ["p/1"]
    assert hf.read_lock("p/1").closed.result == '"5"'


def test_bound_method_under_another_decorator_is_settled_and_reconciled(hf):
    def logged(function):
        @functools.wraps(function)
        def wrapper(*args):
            return function(*args)

        return wrapper

    class Shop:
        name = "shop"

        def find(self, payment: str) -> str:
            return f"{self.name} {payment}"

        @logged
        @hf.once("p/{payment}", recover=find, verify=False, keep=True)
        def collect(self, payment: str) -> str:
            raise TimeoutError

    shop = Shop()
    leave_in_doubt(shop.collect, "1")
    assert hf.reconcile(shop.collect, **NOW).settled == ["p/1"]
    assert (shop.collect("1"), hf.settle(shop.collect, "2")) == ("shop 1", "shop 2")


@pytest.mark.parametrize(
    ("template", "key", "may_match", "values"),
    [
        ("p/{payment}/c", "p/1/c", True, {"payment": "1"}),
        ("p/{payment}/c", "p//c", False, None),
        ("p/{payment}/c", "p/c", False, None),
        ("p/{payment}", "p/1/refund", True, None),
        ("{payment}-{amount}", "a-5", True, {"payment": "a", "amount": "5"}),
        ("{payment}-{amount}", "a-b-5", True, None),
        ("{payment}{amount}", "a5", True, None),
        ("{{p}}/{payment}", "{p}/1", True, {"payment": "1"}),
        ("nightly", "nightly", True, {}),
        ("nightly", "nightly/2", False, None),
    ],
)
def test_key_is_parsed_only_where_it_has_one_reading(template, key, may_match, values):
    templates = KeyTemplates(time_out, template)
    assert (templates.split_key(key) is not None, templates.parse_key(key)) == (may_match, values)
    assert key.startswith(templates.prefix)


# -- mistakes


@pytest.mark.parametrize(
    "options",
    [
        {"older_than": -1},
        {"reopen_after": float("nan")},
        {"reopen_after": None},
        {"rate": 0},
        {"concurrency": 0},
        {"rerun": "no"},
        {"rerun_within": -1},
    ],
)
def test_invalid_option_of_reconcile_is_named(hf, options):
    collect = hf.once("p/{payment}", recover=find_paid, verify=False)(time_out)
    with pytest.raises(ValueError, match=f"^{min(options)} must be"):
        hf.reconcile(collect, **options)


def test_unusable_function_is_refused_before_any_request(cluster, hf):
    async def asynchronous(payment: str, amount: int) -> str: ...

    for function, message in (
        (time_out, "not a `once` handler"),
        (hf.once("p/{payment}")(time_out), "has no recover"),
        (
            cluster.connect().once("p", recover=find_paid, verify=False)(asynchronous),
            "holdfast.connect$",
        ),
    ):
        with pytest.raises(TypeError, match=message):
            hf.reconcile(function)
        with pytest.raises(TypeError, match=message):
            hf.settle(function, "1", 5)


@pytest.mark.parametrize(
    "options",
    [
        {"final": Exception},
        {"final": OSError},
        {"final": holdfast.Pending},
        {"final": holdfast.HoldfastError},
        {"final": ConnectionError},
        {"final": Declined, "no_effect": Declined},
    ],
)
def test_final_refuses_classes_that_are_no_definite_answer(hf, options):
    with pytest.raises(TypeError, match="final"):
        hf.once("p/{payment}", **options)(time_out)


@pytest.mark.parametrize("check_after", [-1, float("nan"), timedelta(days=400)])
def test_pending_refuses_an_invalid_delay(check_after):
    with pytest.raises(ValueError, match="check_after must be"):
        holdfast.Pending(check_after=check_after)
