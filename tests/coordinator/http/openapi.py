"""Helpers that validate responses against the schemas in `openapi.yaml`."""

from __future__ import annotations

from functools import cache
from typing import Any

import yaml
from openapi_schema_validator import OAS31Validator

from holdfast_coordinator.http import read_openapi_document


def make_strict(part: Any) -> Any:
    """Return a part of the document without its room for newer nodes, so that this version must describe all that it sends.

    Unconditional rules move out of `then`, so that Schemathesis generates requests from them.
    """
    if isinstance(part, list):
        return list(map(make_strict, part))
    if not isinstance(part, dict):
        return part
    strict = {key: make_strict(value) for key, value in part.items()}
    if "x-extensible-enum" in strict:
        strict["enum"] = strict.pop("x-extensible-enum")
    if "properties" in strict and strict.get("additionalProperties") is True:
        strict["additionalProperties"] = False
    if strict.get("if") == {"type": "object"}:
        del strict["if"]
        rules = strict.pop("then")
        for name, rule in rules.pop("properties", {}).items():
            strict["properties"][name] |= rule
        strict = rules | strict
    return strict


PUBLISHED: dict[str, Any] = yaml.safe_load(read_openapi_document())
DOCUMENT: dict[str, Any] = make_strict(PUBLISHED)
SCHEMAS = DOCUMENT["components"]["schemas"]


@cache
def validator(name: str) -> Any:
    """Return a validator for the OpenAPI schema `name`. Its `validate(value)` raises on a mismatch."""
    return OAS31Validator({**SCHEMAS[name], "components": DOCUMENT["components"]})
