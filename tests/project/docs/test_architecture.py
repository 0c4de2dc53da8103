"""The pages for maintainers name files and tests that exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "ARCHITECTURE.md").read_text()
WHICH_TESTS = (
    (ROOT / "CONTRIBUTING.md")
    .read_text()
    .partition("# Which tests to run\n")[2]
    .partition("\n#")[0]
)
TEST_FILE = re.compile(r"`((?:tests/)?(?:[a-z_]+/)*test_[a-z_]+\.py)((?:::[A-Za-z_0-9]+)*)`")
FOLDER = re.compile(r"`((?:client|coordinator|jepsen_like|deploy|bench|tools)/[a-z_/]*)`")


def file_of(name: str) -> Path:
    """Resolve a name as a path from the repository root or from `tests/`, or as a unique file name under `tests/`."""
    for path in (ROOT / name, ROOT / "tests" / name):
        if path.is_file():
            return path
    found = list((ROOT / "tests").rglob(name))
    assert len(found) == 1, f"{name}: {found}"
    return found[0]


@pytest.mark.parametrize(("name", "case"), sorted(set(TEST_FILE.findall(TEXT + WHICH_TESTS))))
def test_tests_cited_in_the_architecture_document_exist(name: str, case: str) -> None:
    text = file_of(name).read_text()
    for part in filter(None, case.split("::")):
        assert re.search(rf"(def|class) {part}\b", text), f"{name} has no {part}"


@pytest.mark.parametrize("name", sorted(set(FOLDER.findall(TEXT))))
def test_folders_cited_in_the_architecture_document_exist(name: str) -> None:
    assert (ROOT / name).is_dir()


def test_test_folders_named_for_contributors_exist() -> None:
    paths = re.findall(r"\btests/[\w/.]*\w", WHICH_TESTS)
    assert len(paths) > 20
    assert [each for each in paths if not (ROOT / each).exists()] == []


def test_every_package_has_a_place_in_the_code_map() -> None:
    code_map = TEXT.partition("## Code map")[2].split("```")[1].split()
    packages = [
        *ROOT.glob("client/holdfast/*/__init__.py"),
        *ROOT.glob("coordinator/*_coordinator/*/__init__.py"),
    ]
    assert [each for each in packages if f"{each.parent.name}/" not in code_map] == []


def test_packages_in_the_code_map_exist() -> None:
    folders, parent = [], ""
    for line in TEXT.partition("## Code map")[2].split("```")[1].strip().splitlines():
        names = line.strip().partition("  ")[0].split()
        if line.startswith(" "):
            folders += [parent + name for name in names]
        else:
            parent = names[0]
            folders += names
    assert [each for each in folders if not (ROOT / each).is_dir()] == []
