"""Tests that importing Holdfast or one integration loads no unrelated framework."""

from __future__ import annotations

import subprocess
import sys

import pytest

FRAMEWORKS = {"celery", "django", "starlette", "fastapi", "prometheus_client"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "brings"),
    [
        ("holdfast", set()),
        ("holdfast.contrib", set()),
        ("holdfast.contrib.leading", set()),
        ("holdfast.contrib.mutex", set()),
        ("holdfast.fencing", set()),
        ("holdfast_ledger", set()),
        ("holdfast.contrib.celery", {"celery"}),
        ("holdfast.contrib.django", {"django"}),
        ("holdfast.contrib.prometheus", {"prometheus_client"}),
        ("holdfast.contrib.starlette", set()),  # needs starlette's protocol alone, not its code
    ],
)
def test_each_framework_is_imported_only_by_its_own_integration_module(
    module: str, brings: set[str]
) -> None:
    """Importing Holdfast's integration for one framework must not import another, which the user may not have installed.

    Likewise, only the command-line tool may import the click and rich libraries.
    """
    code = f"import sys, {module}; print(*{{name.partition('.')[0] for name in sys.modules}})"
    run = subprocess.run(  # noqa: S603 - our own interpreter
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    loaded = set(run.stdout.split())
    if (
        module == "holdfast.contrib.celery"
    ):  # Celery has a command line, and looks whether Django is there
        loaded -= {"click", "rich", "django"}
    assert loaded & FRAMEWORKS == brings
    assert not loaded & {"click", "rich"}
