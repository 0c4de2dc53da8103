"""Tests that the pictures of the manual show their current sources, and need no network."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pictures
import pytest


def list_outdated() -> list[str]:
    return [each.path.stem for each in pictures.list_pictures() if not each.is_current()]


def test_every_picture_is_drawn_from_its_current_source() -> None:
    assert list_outdated() == [], "run `make generate`; a plot needs `make bench-publish`"
    assert {each.path for each in pictures.list_pictures()} == set(pictures.FOLDER.glob("*.svg"))


@pytest.mark.parametrize(
    ("source", "old", "new", "outdated"),
    [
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


def list_drawn_packages(group: str) -> list[str]:
    """Return the packages in one group of layers.d2, from the top. They are the second line of each label."""
    source = (pictures.FOLDER / "layers.d2").read_text()
    lines = re.findall(rf'^[\w.]*\b{group}\.\w+: ".*\\n\((.*)\)"', source, re.MULTILINE)
    return ", ".join(lines).split(", ")


def list_contract_modules(name: str) -> list[str]:
    """Return the modules of the import contract whose name begins with `name`, from the top."""
    project = tomllib.loads((pictures.ROOT / "pyproject.toml").read_text())
    contracts = project["tool"]["importlinter"]["contracts"]
    (layers,) = [each["layers"] for each in contracts if each["name"].startswith(name)]
    return re.findall(r"[\w.]+", " ".join(layers))


def test_layers_picture_has_every_client_package_in_the_order_of_the_contract() -> None:
    labels = list_drawn_packages("client") + list_drawn_packages("shared")
    drawn = [each.removesuffix("*") for each in labels]
    packages = {path.parent.name for path in pictures.ROOT.glob("client/holdfast/*/__init__.py")}
    assert packages <= set(drawn)
    assert drawn == [each for each in list_contract_modules("Client layers") if each in drawn]


def test_layers_picture_has_the_server_packages_in_the_order_of_the_contract() -> None:
    drawn = [f"holdfast_coordinator.{each}" for each in list_drawn_packages("server")]
    modules = list_contract_modules("Coordinator layers")
    assert drawn == [each for each in modules if each.startswith("holdfast_coordinator.")]


def test_layers_picture_marks_the_client_packages_that_the_server_imports() -> None:
    imported = set()
    for path in pictures.ROOT.glob("coordinator/holdfast_coordinator/**/*.py"):
        imported.update(re.findall(r"(?:from|import) holdfast\.([a-z]\w*)", path.read_text()))
    marked = {each.removesuffix("*") for each in list_drawn_packages("client") if "*" in each}
    assert marked == imported - set(list_drawn_packages("shared"))
