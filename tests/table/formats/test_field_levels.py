"""Tests of `FIELD_LEVELS`, from which the format level of an operation and the length of its encoding follow."""

from __future__ import annotations

import itertools
from typing import get_args

import msgspec
import pytest
from msgspec.structs import astuple, fields

from holdfast.table.formats import layouts
from holdfast.table.formats.codec import encode_lock_options, encode_operation
from holdfast.table.formats.layouts import required_level
from holdfast.table.formats.levels import FIELD_LEVELS, HIGHEST_LEVEL
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Barrier,
    ImportRecords,
    Operation,
    RedisWrite,
    Release,
    Resolve,
    Terms,
)
from holdfast.table.portable import PortableDoubt, PortableRecord
from holdfast_jepsen.model.reference.machine import required_format_level


def find_struct_types(annotation):
    for kind in layouts.list_struct_types(annotation):
        yield kind
        for each in fields(kind):
            yield from find_struct_types(each.type)


def extend(kind, monkeypatch=None):
    """Return `kind` with one more field. With `monkeypatch`, `FIELD_LEVELS` has the new type, but lacks the field."""
    extended = msgspec.defstruct(
        "Extended",
        [("field_of_a_later_release", int, 0)],
        bases=(kind,),
        tag=kind.__struct_config__.tag,
    )
    if monkeypatch is not None:
        monkeypatch.setitem(FIELD_LEVELS, extended, FIELD_LEVELS[kind])
    return extended


def test_table_has_every_field_of_every_operation_in_order():
    """If this fails, append a group with the new field and the newest format level to `FIELD_LEVELS`."""
    listed = {kind: tuple(" ".join(groups).split()) for kind, groups in FIELD_LEVELS.items()}
    assert listed == {kind: kind.__struct_fields__ for kind in find_struct_types(Operation)}


def test_later_groups_have_later_levels_and_can_be_omitted():
    for kind, groups in FIELD_LEVELS.items():
        numbers, config = list(groups.values()), kind.__struct_config__
        assert numbers == sorted(numbers), kind
        assert numbers[-1] <= HIGHEST_LEVEL, kind
        assert config.array_like or config.omit_defaults or len(groups) == 1, kind
        later = " ".join(list(groups)[1:]).split()
        assert not [e for e in fields(kind) if e.name in later and e.default is msgspec.NODEFAULT]


def test_no_operation_is_a_subclass_of_acquire():
    assert [each for each in get_args(Operation) if issubclass(each, Acquire)] == [Acquire]


@pytest.mark.parametrize(
    "old",
    [
        Acquire(("k",), "s"),
        Release("s", 1),
        Barrier(),
        Terms("shared"),
        Attempt("k", "d", verify=True),
        RedisWrite("k", b"v"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_unlisted_field_needs_the_newest_level_and_is_encoded_only_when_it_is_set(old, monkeypatch):
    extended = extend(type(old), monkeypatch)
    unset, used = extended(*astuple(old)), extended(*astuple(old), 7)
    assert (required_level(unset), required_level(used)) == (required_level(old), HIGHEST_LEVEL)
    assert bytes(encode_operation(unset)) == bytes(encode_operation(old))
    assert msgspec.msgpack.decode(encode_operation(used), type=extended) == used


def test_new_lock_option_raises_the_level_of_its_acquire(monkeypatch):
    terms = extend(Terms, monkeypatch)(field_of_a_later_release=7)
    assert required_level(Acquire(("k",), "s", terms=terms)) == HIGHEST_LEVEL
    assert encode_lock_options(terms) == [*astuple(Terms()), 7]


def test_unlisted_operation_needs_the_newest_level():
    assert required_level(extend(Resolve)("k", 1, "why", "olga")) == HIGHEST_LEVEL


def test_every_attempt_has_its_released_level_and_length():
    for flags in itertools.product((False, True), repeat=7):
        recover, keeps, lookup, any_digest, verify, payment, reopen = flags
        attempt = Attempt("k", "d", recover, "" if keeps else None, *flags[2:])
        acquire = Acquire(("k",), "s", terms=Terms(attempt=attempt))
        length = (
            9 if payment or reopen else 7 if verify else 6 if keeps or lookup or any_digest else 3
        )
        assert encode_lock_options(acquire.terms)[-1] == list(astuple(attempt)[:length])
        assert required_level(acquire) == required_format_level(acquire)


@pytest.mark.parametrize(
    ("details", "level"), [({}, 8), ({"note": ""}, 9), ({"first_age_ms": 0}, 9)]
)
def test_import_has_the_level_of_its_newest_record(details, level):
    records = (
        PortableRecord("a", generation=1),
        PortableRecord("b", doubt=PortableDoubt("expired", **details)),
    )
    operation = ImportRecords(records, 1, "", "olga")
    assert required_level(operation) == level
    *before_move, _ = msgspec.to_builtins(operation)
    assert bytes(encode_operation(operation)) == msgspec.msgpack.encode(before_move)
    assert required_level(ImportRecords(records, 1, "", "olga", "a1")) == 13
