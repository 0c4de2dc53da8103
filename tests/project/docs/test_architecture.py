"""ARCHITECTURE.md names files and tests that exist, and the folders follow its rules."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from pathlib import Path

import pytest
from stale_names import FOLDERS, GENERATED

ROOT = Path(__file__).parents[3]
TEXT = (ROOT / "ARCHITECTURE.md").read_text()
TEST_FILE = re.compile(r"`((?:tests/)?(?:[a-z_]+/)*test_[a-z_]+\.py)((?:::[A-Za-z_0-9]+)*)`")
FOLDER = re.compile(r"`((?:client|coordinator|jepsen_like|deploy|bench|tools)/[a-z_/]*)`")
LARGER_FOLDERS = {
    "client/holdfast": 37,  # its modules are public import paths
    "tests/table/transcripts": 100,  # data files of one test
}


def list_entries() -> dict[str, set[str]]:
    """Return the names of the files and folders in each folder, without what tools generate."""
    entries = defaultdict(set)
    for top in FOLDERS:
        for folder, children, files in os.walk(ROOT / top):
            children[:] = set(children) - GENERATED - {"scratch"}
            for file in files:
                parts = Path(folder, file).relative_to(ROOT).parts
                for depth in range(1, len(parts)):
                    entries["/".join(parts[:depth])].add(parts[depth])
    return dict(entries)


ENTRIES = list_entries()


def file_of(name: str) -> Path:
    """A name is a path from the root, from `tests/`, or that of the one file which is called so."""
    for path in (ROOT / name, ROOT / "tests" / name):
        if path.is_file():
            return path
    found = list((ROOT / "tests").rglob(name))
    assert len(found) == 1, f"{name}: {found}"
    return found[0]


@pytest.mark.parametrize(("name", "case"), sorted(set(TEST_FILE.findall(TEXT))))
def test_tests_cited_in_the_architecture_document_exist(name: str, case: str) -> None:
    text = file_of(name).read_text()
    for part in filter(None, case.split("::")):
        assert re.search(rf"(def|class) {part}\b", text), f"{name} has no {part}"


@pytest.mark.parametrize("name", sorted(set(FOLDER.findall(TEXT))))
def test_folders_cited_in_the_architecture_document_exist(name: str) -> None:
    assert (ROOT / name).is_dir()


def test_every_test_folder_is_listed_in_architecture_md() -> None:
    """What is missing there is not run by somebody who follows the table."""
    groups = ("tests", "tests/coordinator", "tests/project")
    folders = [f"{group}/{name}" for group in groups for name in ENTRIES[group]]
    assert [each for each in folders if each in ENTRIES and each not in TEXT] == []


def test_code_map_fits_one_screen_and_names_exactly_the_packages_that_exist() -> None:
    lines = TEXT.partition("## Code map")[2].split("```")[1].strip().splitlines()
    assert len(lines) <= 30
    mapped, parent = set(), ""
    for line in lines:
        names = line.strip().partition("  ")[0].split()
        if line.startswith(" "):
            mapped |= {parent + name.rstrip("/") for name in names}
        else:
            parent = names[0]
            assert all((ROOT / name).is_dir() for name in names)
    parents = ("client/holdfast", "coordinator/holdfast_coordinator")
    assert mapped == {each for each in ENTRIES if each.rpartition("/")[0] in parents}


def test_no_folder_has_much_more_than_twenty_entries() -> None:
    sizes = {folder: len(names - {"__init__.py"}) for folder, names in ENTRIES.items()}
    assert {each: size for each, size in sizes.items() if size > LARGER_FOLDERS.get(each, 22)} == {}
