"""Tests of the linter that finds assertions which cannot fail."""

import runpy
from pathlib import Path

import pytest

main = runpy.run_path(str(Path(__file__).parents[3] / "tools" / "check_asserts.py"))["main"]
ALWAYS_TRUE = [
    "f() or True",
    "1 or f()",
    "x == 'a' or 'b'",
    "not (f() and False)",
    "(x for x in y)",
    "[f()]",
]


@pytest.mark.parametrize("test", [*ALWAYS_TRUE, "f() or g()", "f() and True", "[*f()]", "not f()"])
def test_assert_linter_rejects_only_assertions_that_are_always_true(test, tmp_path, monkeypatch):
    (tmp_path / "sample.py").write_text(f"assert {test}\n")
    monkeypatch.setattr("sys.argv", ["check_asserts.py", str(tmp_path)])
    assert main() == int(test in ALWAYS_TRUE)
