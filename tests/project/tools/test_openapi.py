"""Tests that openapi.yaml keeps the forms that client generators need. `make generated-clients` runs such clients."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from openapi_schema_validator import OAS31Validator

from kit.requirements import cannot_run

ROOT = Path(__file__).parents[3]
OPENAPI = ROOT / "coordinator/holdfast_coordinator/http/openapi.yaml"
LINTER = "@redocly/cli@2.101.1"
LINTER_SETTINGS = {
    "REDOCLY_TELEMETRY": "off",
    "REDOCLY_SUPPRESS_UPDATE_NOTICE": "true",
    "npm_config_update_notifier": "false",
    "npm_config_prefer_offline": "true",
    "npm_config_audit": "false",
}


@pytest.fixture(scope="module")
def document():
    return yaml.load(OPENAPI.read_text(), yaml.CSafeLoader)


def walk(document, part, seen):
    """Yield the mappings that a generator reads below `part`, following each reference that is not in `seen`."""
    if isinstance(part, list):
        for each in part:
            yield from walk(document, each, seen)
    elif isinstance(part, dict):
        yield part
        below = [
            each
            for key, each in part.items()
            if key not in ("then", "dependentSchemas", "properties")
        ]
        below += part.get("properties", {}).values()
        if (reference := part.get("$ref")) and reference not in seen:
            seen.add(reference)
            *_, section, name = reference.split("/")
            below.append(document["components"][section][name])
        yield from walk(document, below, seen)


def test_schemas_have_only_forms_that_generators_translate_correctly(document):
    for schema in walk(document, document, set()):
        kind = schema.get("type", [])
        kinds = ({kind} if isinstance(kind, str) else set(kind)) - {"null"}
        assert len(kinds) <= 1, schema
        assert "integer" not in kinds or schema.get("format") == "int64", schema
        assert not schema.keys() & {"default", "uniqueItems", "not"}, schema
        assert "properties" not in schema or not schema.keys() & {"allOf", "anyOf", "oneOf"}, schema
        assert not any("additionalProperties" in each for each in schema.get("anyOf", ())), schema


def test_responses_are_json_and_allow_the_fields_and_values_of_a_newer_node(document):
    responses = [call["responses"] for path in document["paths"].values() for call in path.values()]
    sent_back_whole = {
        f"#/components/schemas/{each}"
        for each in ("PortableRecord", "MoveState", "ChangeLimitsRequest")
    }
    schemas = list(walk(document, responses, sent_back_whole))
    assert document["components"]["schemas"]["Grant"] in schemas
    for schema in schemas:
        assert not schema.keys() & {"enum", "const", "application/msgpack"}, schema
        assert "properties" not in schema or schema["additionalProperties"], schema


@pytest.mark.parametrize(
    "mistake",
    [{"ttl_ms": None}, {"key": "c"}, {"keys": ["a", "a"]}, {"mode": "new"}, {"new": 1}],
    ids=str,
)
def test_published_schema_refuses_an_invalid_acquire(document, mistake):
    validator = OAS31Validator(document | {"$ref": "#/components/schemas/AcquireRequest"})
    request = {"keys": ["a", "b"], "ttl_ms": 1000}
    assert validator.is_valid(request)
    assert not validator.is_valid(request | mistake)


@pytest.mark.release
@pytest.mark.usefixtures("external_programs", "package_index")
def test_linter_accepts_the_document(tmp_path):
    npx = shutil.which("npx") or cannot_run("lock_clients", "npm is not installed")
    ended = subprocess.run(  # noqa: S603 - our own command
        [npx, "--yes", LINTER, "lint", "--config", ROOT / "tools/redocly.yaml", OPENAPI],
        cwd=tmp_path,
        env=os.environ | LINTER_SETTINGS,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
