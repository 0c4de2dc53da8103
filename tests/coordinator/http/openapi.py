"""Helpers that validate responses against the schemas in `openapi.yaml`."""

from __future__ import annotations

from functools import cache
from typing import Any

import yaml
from openapi_schema_validator import OAS31Validator

from holdfast_coordinator.http import read_openapi_document

DOCUMENT: dict[str, Any] = yaml.safe_load(read_openapi_document())
SCHEMAS = DOCUMENT["components"]["schemas"]


@cache
def validator(name: str) -> Any:
    """Return a validator for the OpenAPI schema `name`. Its `validate(value)` raises on a mismatch."""
    return OAS31Validator({**SCHEMAS[name], "components": DOCUMENT["components"]})
