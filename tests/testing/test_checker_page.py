"""Tests that the example in docs/guide/testing_workers.md fails as the page shows, and passes with the page's fix."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from holdfast.testing import UnsafeHandler

PAGE = (Path(__file__).parents[2] / "docs" / "guide" / "testing_workers.md").read_text()
PROGRAM, STORY, *_ = re.findall(r"```\w+\n(.*?)\n```", PAGE, re.DOTALL)

pytestmark = pytest.mark.slow


def run_test(program: str, address: str) -> None:
    names: dict[str, Any] = {"__name__": "test_collect"}
    exec(program.replace("http://127.0.0.1:7601", address), names)  # noqa: S102 - the page's own code
    with names["hf"]:
        names["test_collect"]()


def test_handler_on_the_page_fails_with_the_story_on_the_page(production: str) -> None:
    with pytest.raises(UnsafeHandler) as raised:
        run_test(PROGRAM, production)
    problem, first_number, steps = STORY.partition("\n  1. ")  # the page wraps the first line
    assert str(raised.value) == problem.replace("\n", " ") + first_number + steps


def test_handler_on_the_page_passes_with_the_correction(production: str) -> None:
    ((wrong, right),) = re.findall(r"Replace `(.*?)` with `(.*?)`", PAGE)
    run_test(PROGRAM.replace(wrong, right), production)


def test_handler_on_the_page_passes_if_it_never_resends(production: str) -> None:
    run_test(PROGRAM.replace("resend_for=3600", "resend_for=0"), production)
