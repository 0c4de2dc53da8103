"""Loads the handlers of examples/providers, which import their client and settings from the reader's module `shop`."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

FOLDER = Path(__file__).parents[2] / "examples" / "providers"


def load_provider_example(program: str, **shop: Any) -> SimpleNamespace:
    """Run the file `program` with `shop` as the contents of that module, and return the names that it defines."""
    path, names = FOLDER / program, {"__name__": "example"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "shop", SimpleNamespace(**shop))
        exec(compile(path.read_text(), path, "exec", dont_inherit=True), names)  # noqa: S102 - our own example
    return SimpleNamespace(**names)
