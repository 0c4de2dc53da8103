"""Tests of the comparison by which a move verifies its copy."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from holdfast.cli.move.comparison import Pair, is_faithful, pair_records
from holdfast.table.portable import PortableDoubt, PortableRecord

DONE = PortableRecord("k", "digest", "result", 5_000, generation=7)
DOUBT = PortableDoubt("expired", 10, arguments="[1]", note="note", check_after_ms=5)
PENDING = PortableRecord("k", "digest", doubt=DOUBT)
key_sets = st.sets(st.text("ab/é", min_size=1, max_size=2))


@given(key_sets, key_sets)
def test_every_key_of_either_store_is_paired_once_and_in_order(originals, copies):
    def build(keys):
        return {key: PortableRecord(key) for key in sorted(keys)}

    first, second = build(originals), build(copies)
    expected = [Pair(key, first.get(key), second.get(key)) for key in sorted(originals | copies)]
    assert list(pair_records(first.values(), second.values())) == expected


@pytest.mark.parametrize(
    ("original", "copy"),
    [
        (DONE, replace(DONE, retain_ms=9_000)),
        (PENDING, replace(PENDING, doubt=replace(DOUBT, age_ms=99, check_after_ms=0))),
        (None, DONE),
        (None, PortableRecord("k", generation=7)),
        (PortableRecord("k", generation=7), DONE),
    ],
)
def test_copy_may_differ_in_times_and_may_outlive_an_expired_result_or_generation(original, copy):
    assert is_faithful(Pair("k", original, copy))


@pytest.mark.parametrize(
    ("original", "copy"),
    [
        (DONE, None),
        (None, PENDING),
        (DONE, PortableRecord("k", generation=7)),
        *[(DONE, replace(DONE, **{name: None})) for name in ("digest", "generation")],
        (DONE, replace(DONE, result="other")),
        (PENDING, replace(DONE, generation=None)),
        *[
            (PENDING, replace(PENDING, doubt=replace(DOUBT, **{name: None})))
            for name in ("arguments", "note", "check_after_ms")
        ],
    ],
)
def test_copy_that_would_decide_a_call_differently_is_not_faithful(original, copy):
    assert not is_faithful(Pair("k", original, copy))
