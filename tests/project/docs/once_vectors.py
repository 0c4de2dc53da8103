"""Helpers that load the test vectors of docs/reference/once-vectors.json and convert their values to Python types."""

import inspect
import json
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID

VECTORS = json.loads(
    (Path(__file__).parents[3] / "docs" / "reference" / "once-vectors.json").read_text()
)
CONVERTERS = {
    "$integer": int,
    "$float": float,
    "$decimal": Decimal,
    "$bytes": bytes.fromhex,
    "$uuid": UUID,
    "$datetime": datetime.fromisoformat,
    "$date": date.fromisoformat,
    "$time": time.fromisoformat,
    "$duration": lambda text: timedelta(microseconds=int(text)),
    "$tuple": tuple,
    "$set": set,
    "$map": dict,
}
DECLARED_TYPES = {"decimal": Decimal, "datetime": datetime, "uuid": UUID, "bytes": bytes}


def read_value(notation):
    if isinstance(notation, list):
        return [read_value(each) for each in notation]
    if not isinstance(notation, dict):
        return notation
    members = {name: read_value(each) for name, each in notation.items()}
    for name in members.keys() & CONVERTERS.keys():
        return CONVERTERS[name](members[name])
    return members


def build_call(vector):
    """Return a function with the parameters of a vector, and the arguments of its call."""
    defaults, declared = read_value(vector.get("defaults", {})), vector.get("declared", {})
    arguments = read_value(vector["arguments"])

    def function(**_): ...

    function.__signature__ = inspect.Signature(
        [
            inspect.Parameter(
                name,
                inspect.Parameter.KEYWORD_ONLY,
                default=defaults.get(name, inspect.Parameter.empty),
                annotation=DECLARED_TYPES.get(declared.get(name), inspect.Parameter.empty),
            )
            for name in arguments
        ]
    )
    return function, arguments


def define_error(name):
    return type(name, (Exception,), {"__module__": "shop.errors"})
