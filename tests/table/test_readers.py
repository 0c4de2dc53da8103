"""Tests that the index of readers finds what a search of all holds finds, and that it keeps nothing afterwards."""

from __future__ import annotations

import itertools
from unittest import mock

from hypothesis import given
from hypothesis import strategies as st

from holdfast.table import readers, wide_readers
from holdfast.table.containers import sorted_keys
from holdfast.table.entities import Hold, Session, SharedHoldGroup
from holdfast.table.operations import Terms
from holdfast.table.readers import ReaderIndex

KEYS = "abc"
SESSIONS = "stuvwxyz"
STEPS = st.tuples(
    st.sampled_from(["add", "add", "add", "remove", "renew"]),
    st.sampled_from(SESSIONS),
    st.sampled_from(KEYS),
    st.integers(0, 5),
)


class SharedKeys:
    def __init__(self):
        self.sessions = {name: Session(name, 1, None, False, 3) for name in SESSIONS}
        self.groups = {key: SharedHoldGroup(0, None) for key in KEYS}
        self.index = ReaderIndex(self.sessions)
        self.tokens = itertools.count(1)

    def add(self, session, key):
        hold = Hold(next(self.tokens), session, (key,), None, Terms("shared"), None, 0)
        self.groups[key].holds[hold.token] = hold
        self.index.note_added_hold(key, self.groups[key], hold)

    def remove_oldest(self, key):
        group = self.groups[key]
        self.index.note_removed_hold(key, group, group.holds.pop(min(group.holds)))

    def search_all(self, key, until_ms):
        holds = sorted(
            self.groups[key].holds.values(), key=lambda it: self.sessions[it.session].end
        )
        return [it for it in holds if self.sessions[it.session].deadline_ms <= until_ms][::-1]


@given(steps=st.lists(STEPS, min_size=30, max_size=60))
@mock.patch.object(readers, "UNINDEXED_HOLDS_MAX", 1)
@mock.patch.object(readers, "ORDERS_PER_SESSION_MAX", 1)
@mock.patch.object(wide_readers, "GAP_SESSIONS_MIN", 1)
@mock.patch.object(sorted_keys, "CHUNK_KEYS_MAX", 2)
def test_index_agrees_with_a_search_of_all_holds_and_ends_empty(steps):
    shared = SharedKeys()
    index = shared.index
    for action, session, key, time_ms in steps:
        if action == "add":
            shared.add(session, key)
        elif action == "renew":
            shared.sessions[session].deadline_ms = time_ms
            index.note_moved_end(shared.sessions[session])
        elif shared.groups[key].holds:
            shared.remove_oldest(key)
        for each, group in shared.groups.items():
            found = list(index.iterate_latest_first(each, group, time_ms))
            assert found == shared.search_all(each, time_ms)
    for key, group in shared.groups.items():
        while group.holds:
            shared.remove_oldest(key)
    wide = index._wide
    assert not any((index._keys, index._readers, wide._ends, wide._gaps, wide._order.first()))
