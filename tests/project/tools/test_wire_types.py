"""Tests of the generator for the schemas in openapi.yaml and the types in wire.ts."""

import runpy
from pathlib import Path

import pytest

from holdfast.wire import AttemptDetails

GENERATOR = runpy.run_path(str(Path(__file__).parents[3] / "tools" / "wire_types.py"))


@pytest.mark.slow
def test_checked_in_schemas_and_typescript_types_match_the_msgspec_types():
    files = GENERATOR["render_files"]()
    stale = [path.name for path, text in files.items() if path.read_text() != text]
    assert not stale, f"{' and '.join(stale)}: out of date; run `{GENERATOR['COMMAND']}`"


def test_every_field_in_the_grant_of_an_attempt_has_a_description():
    fields = AttemptDetails.__struct_fields__
    assert [each for each in fields if not GENERATOR["describe"](AttemptDetails, each)] == []
