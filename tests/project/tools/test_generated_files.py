"""Tests that `.gitattributes` marks the files that `make generate` writes."""

import re
from pathlib import Path

import pictures
import pytest

ROOT = Path(__file__).parents[3]
ATTRIBUTES = (ROOT / ".gitattributes").read_text()
PATTERN = re.compile(r"^(\S+) linguist-generated$", re.MULTILINE)


def list_written_files():
    """Return the files that `make generate` writes as a whole."""
    makefile = (ROOT / "Makefile").read_text()
    recipe = makefile.partition("\ngenerate:")[2].partition("\n\n")[0]
    saved = re.findall(r"\$\(call write,\S+,(\S+)\)", recipe)
    copied = re.findall(r"\tcp \S+ (\S+)", recipe)
    return {
        *(ROOT / name for name in saved + copied),
        *(each.path for each in pictures.list_pictures()),
    }


def test_first_section_marks_exactly_the_files_of_make_generate():
    patterns = PATTERN.findall(ATTRIBUTES.partition("\n\n")[0])
    marked = {path for pattern in patterns for path in ROOT.glob(pattern)}
    assert marked == list_written_files(), "correct the first section of .gitattributes"


@pytest.mark.parametrize("pattern", PATTERN.findall(ATTRIBUTES))
def test_every_pattern_matches_a_file(pattern):
    assert list(ROOT.glob(pattern.replace("**", "*")))
