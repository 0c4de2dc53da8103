"""Tests of the Python client, and of a worker with only JSON types, against the vectors in once-vectors.json."""

import hashlib
import json
import re
import uuid
from pathlib import Path
from typing import Any

import plain_worker
import pytest
from once_vectors import DECLARED_TYPES, VECTORS, build_call, define_error, read_value

import holdfast
from holdfast.fencing.idempotency import NAMESPACE
from holdfast.once.serialization.arguments import ArgumentKeeper
from holdfast.once.serialization.digest import ArgumentHasher
from holdfast.once.serialization.errors import FinalErrorCodec
from holdfast.once.serialization.results import ResultCodec
from holdfast.once.serialization.standard_types import FORMS_BY_NAME
from holdfast.payments.progress import decode_note, decode_result
from holdfast.protocol.idempotency import derive_attempt_key

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "once-protocol.md").read_text()


def each_vector(section):
    return pytest.mark.parametrize("vector", VECTORS[section], ids=lambda vector: vector["name"])


@each_vector("digests")
def test_arguments_have_the_digest_of_the_vector(vector):
    function, arguments = build_call(vector)
    assert hashlib.sha256(vector["text"].encode()).hexdigest()[:32] == vector["digest"]
    assert ArgumentHasher(function, None)(arguments) == vector["digest"]
    if vector["json_only"]:
        defaults = vector.get("defaults", {})
        assert plain_worker.compute_digest(vector["arguments"], defaults) == vector["digest"]


@each_vector("results")
def test_result_is_written_and_read_as_in_the_vector(vector):
    codec = ResultCodec(DECLARED_TYPES.get(vector.get("declared"), Any), {})
    value, text = read_value(vector["value"]), vector["text"]
    assert codec.encode(value) == text
    assert (codec.decode(text), type(codec.decode(text))) == (value, type(value))
    if "as_json" in vector:
        assert plain_worker.read_result(text) == vector["as_json"]
    if vector["json_only"]:
        assert plain_worker.write_result(vector["value"]) == text


@each_vector("errors")
def test_final_error_is_written_and_read_as_in_the_vector(vector):
    name, message, text = vector["class"], vector["message"], vector["text"]
    kind, attributes = define_error(name), read_value(vector.get("attributes", {}))
    codec = FinalErrorCodec((kind,))
    error = codec.decode(text)
    assert (type(error), str(error), vars(error)) == (kind, message or name, attributes)
    assert plain_worker.read_error(text) == (name, message)
    written = (
        plain_worker.write_error(name, message, attributes)
        if vector["json_only"]
        else codec.encode(error)
    )
    assert written == text


@each_vector("kept_arguments")
def test_kept_arguments_are_written_and_read_as_in_the_vector(vector):
    function, arguments = build_call(vector)
    keeper, text = ArgumentKeeper(function, True, {}), vector["text"]
    assert (keeper.encode(arguments), keeper.decode(text)) == (text, arguments)
    assert plain_worker.read_arguments(text) == vector["as_json"]
    if vector["json_only"]:
        assert plain_worker.write_arguments(vector["arguments"]) == text


@each_vector("idempotency_keys")
def test_idempotency_key_equals_the_vector_and_the_formula_of_the_page(vector):
    key, generation = vector["key"], vector["generation"]
    assert derive_attempt_key(key, generation) == vector["idempotency_key"]
    parts = (b"once" if generation is None else b"once/%d" % generation, key.encode())
    data = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
    name = "holdfast-" + hashlib.sha256(data).hexdigest()[:40]
    assert name == vector["hashed_name"]
    assert str(uuid.uuid5(NAMESPACE, name)) == vector["idempotency_key"]
    assert f"namespace {NAMESPACE}" in PAGE


def build_outcome(pair):
    return getattr(holdfast, pair[0])(*pair[1:])


@each_vector("payment_outcomes")
def test_outcome_is_written_and_read_as_in_the_vector(vector):
    outcome, text = build_outcome(vector["outcome"]), vector["text"]
    assert decode_result(text) == outcome
    assert (decode_note(text).foreign_result is not None) == vector["foreign"]
    assert decode_note(text).encode_result() == text


@each_vector("payment_notes")
def test_note_advances_as_in_the_vector(vector):
    before = decode_note(vector["before"])
    found = build_outcome(vector["found"])
    after = before.advance(
        found, has_whole_history=vector["whole_history"], age_ms=vector.get("age_ms", 0)
    )
    assert (None if after == before else after.encode_note()) == vector["after"]


def test_json_only_vectors_have_no_floats_and_no_notation():
    sections = [each for each in VECTORS.values() if isinstance(each, list)]
    text = json.dumps([each for section in sections for each in section if each["json_only"]])
    floats = []
    json.loads(text, parse_float=floats.append)
    assert floats == []
    assert [name for name in VECTORS["notation"] if f'"{name}"' in text] == []


def test_stored_texts_on_the_page_are_vectors():
    sections = ("results", "errors", "kept_arguments", "payment_notes")
    shown = re.findall(r"^\{.*", PAGE.replace("\n  {", "{"), re.MULTILINE)  # long texts are wrapped
    assert len(shown) == len(sections)
    for text, section in zip(shown, sections, strict=True):
        assert text in [each.get("text") or each["after"] for each in VECTORS[section]]
    assert any(f"\n{each['text']}\n{each['digest']}\n" in PAGE for each in VECTORS["digests"])


def test_page_names_every_standard_tag_that_could_be_taken_for_a_class():
    assert [tag for tag in FORMS_BY_NAME if tag[0] != "$" and f"`{tag}`" not in PAGE] == []
