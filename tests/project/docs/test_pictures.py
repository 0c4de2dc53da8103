"""Tests that the pictures of the manual show their current sources, and need no network."""

from __future__ import annotations

import re
from pathlib import Path

import pictures
import pytest


def list_outdated() -> list[str]:
    return [each.path.stem for each in pictures.list_pictures() if not each.is_current()]


def test_every_picture_is_drawn_from_its_current_source() -> None:
    assert list_outdated() == [], "run: python tools/pages/pictures.py"
    assert {each.path for each in pictures.list_pictures()} == set(pictures.FOLDER.glob("*.svg"))


@pytest.mark.parametrize(
    ("source", "old", "new", "outdated"),
    [
        ("PYPROJECT", '"payments", "once"', '"once", "payments"', ["layers"]),
        ("PYPROJECT", '"holdfast_coordinator.node",', "", ["layers"]),
        ("PYPROJECT", "aiohttp", "other", []),
        ("PUBLISHED", "grants_ms", "other", ["failover"]),
        ("PUBLISHED", "each_p99_ms", "other", ["sustained"]),
    ],
)
def test_change_of_a_source_outdates_only_the_pictures_that_show_it(
    source: str,
    old: str,
    new: str,
    outdated: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / source).write_text(getattr(pictures, source).read_text().replace(old, new))
    monkeypatch.setattr(pictures, source, tmp_path / source)
    assert list_outdated() == outdated


def test_pictures_have_a_dark_scheme_and_load_nothing() -> None:
    for picture in pictures.list_pictures():
        svg = picture.path.read_text("utf-8")
        assert "prefers-color-scheme:dark" in svg
        assert set(re.findall(r"#[0-9a-fA-F]{6}", picture.source)) <= set(pictures.DARK_BY_LIGHT)
        assert not re.search(r"""(href=|url\(|@import )["']?(http|//)""", svg)
