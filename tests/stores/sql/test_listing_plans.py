"""Tests that a page of a listing has the right keys, and that its work does not grow with the rows that it leaves out."""

from __future__ import annotations

import itertools
import random

import pytest

from holdfast.stores.sql.calls import reads
from stores.sql.counted_work import list_closed, list_locks, name_keys, open_counted_store

pytestmark = [pytest.mark.slow, pytest.mark.sampled("store", per_file=True)]

OTHER_ROWS = 3_000
"""The rows of each kind that a listing must not read. A test adds them twice."""
PAGE = 10
GROWTH_MAX = {"sqlite": 100, "postgresql": 25, "mysql": 10}
"""The work that further rows may add, as when an index gets another level. A scan of `OTHER_ROWS` in any index adds more."""


@pytest.fixture(
    params=[
        "sqlite",
        pytest.param("postgres", marks=pytest.mark.needs("postgres_server")),
        pytest.param("mysql", marks=pytest.mark.needs("mysql_server")),
        pytest.param("mariadb", marks=[pytest.mark.needs("mariadb_server"), pytest.mark.release]),
    ]
)
def store(request, tmp_path):
    if request.param == "sqlite":
        url = f"sqlite:///{tmp_path / 'locks.db'}"
    elif request.param == "postgres":
        url = request.getfixturevalue("counting_server").new_database()
    else:
        url = request.getfixturevalue(f"{request.param}_url")
    with open_counted_store(url) as opened:
        yield opened


@pytest.fixture(params=["analyzed", pytest.param("stale", marks=pytest.mark.release)])
def find_growing(request, store):
    """Return a function that calls `add_rows` twice, and returns the calls whose work has grown with the second time.

    Each call is a tuple of a listing and its arguments, and maps to the keys that it must return.
    """

    def count_all(calls):
        if request.param == "analyzed":
            store.analyze()
        counted = {call: store.count(*call) for call in calls}
        assert {call: keys for call, (keys, _) in counted.items()} == calls
        return {call: work for call, (_, work) in counted.items()}

    def find(add_rows, calls):
        store.analyze()
        add_rows("1")
        before = count_all(calls)
        add_rows("2")
        after = count_all(calls)
        return {
            call[1:]: (before[call], after[call])
            for call in calls
            if after[call] > before[call] + GROWTH_MAX[store.kind]
        }

    return find


def test_listing_of_locks_passes_no_keys_of_ended_sessions(store, find_growing):
    store.add_sessions(["holder", "waiter"])
    store.add_sessions(["closed"], ended="released", deadline_ms=1)
    store.add_sessions(["dead"], deadline_ms=1)
    store.add_locks(["a/held", "z/held"], ["holder"])
    store.add_groups(["z/shared"], "holder")
    store.add_waiters(["z/held", "z/wanted"], "waiter")

    def add_rows(name):
        store.add_locks(
            name_keys(f"m/{name}/released", OTHER_ROWS), ["closed", "swept"], "released"
        )
        store.add_locks(name_keys(f"m/{name}/expired", OTHER_ROWS), ["dead"])

    last = ["z/held", "z/shared", "z/wanted"]
    calls = {
        (list_locks, "", None, PAGE): ["a/held", *last],
        (list_locks, "", "a/held", PAGE): last,
        (list_locks, "z/", None, PAGE): last,
        (list_locks, "m/", None, PAGE): [],
    }
    assert find_growing(add_rows, calls) == {}


def test_listing_of_locks_passes_no_released_keys_of_live_sessions_after_the_sweep(
    store, find_growing
):
    store.add_sessions(["worker"])
    store.add_locks(["a/held", "z/held"], ["worker"])

    def add_rows(name):
        store.add_locks(name_keys(f"m/{name}/", OTHER_ROWS), ["worker"], "released")
        store.sweep_twice()

    calls = {(list_locks, "", None, PAGE): ["a/held", "z/held"], (list_locks, "m/", None, PAGE): []}
    assert find_growing(add_rows, calls) == {}


def test_listing_of_locks_passes_no_keys_in_use_outside_its_page(store, find_growing):
    store.add_sessions(["holder", "waiter"])
    store.add_locks(["b/held", "é/held"], ["holder"])

    def add_rows(name):
        held = name_keys(f"m/{name}/", OTHER_ROWS)
        store.add_locks(held, ["holder"])
        store.add_waiters(held, "waiter")
        store.add_groups(name_keys(f"s/{name}/", OTHER_ROWS // 3), "holder")
        store.add_locks(name_keys(f"支/{name}/", OTHER_ROWS), ["holder"], "released")

    held = name_keys("m/1/", 100 + PAGE)
    calls = {
        (list_locks, "", None, PAGE): ["b/held", *held[: PAGE - 1]],
        (list_locks, "m/", held[99], PAGE): held[100:],
        (list_locks, "s/", None, PAGE): name_keys("s/1/", PAGE),
        (list_locks, "b/", None, PAGE): ["b/held"],
        (list_locks, "é", None, PAGE): ["é/held"],
        (list_locks, "c/", None, PAGE): [],
    }
    assert find_growing(add_rows, calls) == {}


def test_listing_of_done_keys_passes_no_open_or_expired_keys(store, find_growing):
    store.add_results(["a/done", "z/done"])

    def add_rows(name):
        store.add_doubts(name_keys(f"m/{name}/doubt", OTHER_ROWS))
        store.add_results(name_keys(f"m/{name}/expired", OTHER_ROWS), expires_ms=1)

    calls = {
        (list_closed, "done", "", None, PAGE): ["a/done", "z/done"],
        (list_closed, "done", "m/", None, PAGE): [],
        (list_closed, "in_doubt", "", None, PAGE): name_keys("m/1/doubt", PAGE),
        (list_closed, "in_doubt", "a/", None, PAGE): [],
        (list_closed, "pending", "a/", None, PAGE): [],
        (list_closed, "delay", "", None, PAGE): [],
        (list_closed, None, "", None, PAGE): ["a/done", *name_keys("m/1/doubt", PAGE - 1)],
        (list_closed, None, "a/", None, PAGE): ["a/done"],
    }
    assert find_growing(add_rows, calls) == {}


def test_listing_of_closed_keys_passes_no_done_keys_outside_its_page(store, find_growing):
    store.add_doubts(["z/doubt"])
    store.add_doubts(["z/pending"], check_at_ms=2**48)
    done = name_keys("m/1/", 100 + PAGE)
    calls = {
        (list_closed, "done", "", None, PAGE): done[:PAGE],
        (list_closed, "done", "m/", done[99], PAGE): done[100:],
        (list_closed, "done", "z/", None, PAGE): [],
        (list_closed, "in_doubt", "", None, PAGE): ["z/doubt"],
        (list_closed, "pending", "", None, PAGE): ["z/pending"],
        (list_closed, None, "", None, PAGE): done[:PAGE],
    }

    def add_rows(name):
        store.add_results(name_keys(f"m/{name}/", OTHER_ROWS))

    assert find_growing(add_rows, calls) == {}


def test_listing_of_doubts_or_pending_keys_passes_few_of_the_other_kind(store, find_growing):
    store.add_doubts(["p/z"])
    calls = {
        (list_closed, "in_doubt", "", None, PAGE): ["p/z"],
        (list_closed, "doubts", "", None, PAGE): ["p/z"],
        (list_closed, "checks", "", None, PAGE): [],
        (list_closed, "pending", "", None, PAGE): name_keys("p/1/", PAGE),
    }

    def add_rows(name):
        store.add_doubts(name_keys(f"p/{name}/", OTHER_ROWS), check_at_ms=2**48)

    assert find_growing(add_rows, calls) == {}


def read_all_pages(store, listing, limit):
    keys = []
    while len(page := store.read(*listing, keys[-1] if keys else None, limit)) == limit:
        assert not keys or page[0] > keys[-1]
        keys += page
    return keys + page


@pytest.mark.parametrize("listed_sessions_max", [0, reads.LISTED_SESSIONS_MAX])
def test_pages_have_exactly_the_wanted_keys_however_these_are_spread(
    store, monkeypatch, listed_sessions_max
):
    """The wanted keys are dense under some prefixes and rare under others, so a search changes its way in the middle of a page."""
    monkeypatch.setattr(reads, "LISTED_SESSIONS_MAX", listed_sessions_max)
    chance = random.Random(1)  # noqa: S311
    share_by_prefix = {"a/": 0.5, "a/~": 0.01, "a0": 1, "b%": 0, "bé": 0.1, "é": 0.02, "支": 0.3}
    wanted, others = [], []
    for prefix, share in share_by_prefix.items():
        for key in name_keys(prefix, 20 if share > 0.2 else 200):
            (wanted if chance.random() < share else others).append(key)
    store.add_sessions(["live"])
    store.add_sessions(["dead"], deadline_ms=1)
    store.add_locks(wanted[0::3], ["live"])
    store.add_groups(wanted[1::3], "live")
    store.add_waiters(wanted[2::3] + wanted[::2], "live")
    store.add_locks(others[0::20], ["live"], "released")
    store.add_locks(others[1::2], ["dead"])
    store.add_groups(others[2::20], "dead")
    store.add_waiters(others[3::20], "dead")
    store.add_waiters(others[4::20], "live", deadline_ms=1)
    store.add_results(wanted)
    store.add_results(others[::2], expires_ms=1)
    store.add_doubts(others[1::2])
    prefixes = ["", "a", "b_", "nothing", *share_by_prefix]
    for prefix, limit in itertools.product(prefixes, (3, 100)):
        expected = sorted(key for key in wanted if key.startswith(prefix))
        assert read_all_pages(store, (list_locks, prefix), limit) == expected
        assert read_all_pages(store, (list_closed, "done", prefix), limit) == expected
