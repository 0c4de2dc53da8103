"""Tests of the command that runs the correct programs on two checkouts."""

import compare_programs
import pytest
from compare_programs import PASSED, THIS_TREE

import holdfast
import holdfast_coordinator

FAULT = """
import logging
from holdfast.api.blocking import connect_sync as connect_quietly

def connect_sync(*arguments, **options):
    logging.getLogger("holdfast").warning("a planted warning")
    return connect_quietly(*arguments, **options)
"""
TWO_CASES = "memory-lock_object-f-string or once-one_loop-no_event-sqlite"


def make_checkout(folder, addition):
    """Make a checkout that links to this tree's modules, and whose client has `addition` at its end.

    It lacks `__main__.py`, which tests/conftest.py imports, as an earlier release may lack any private module.
    """
    for root, package in (("client", holdfast), ("coordinator", holdfast_coordinator)):
        source, copy = THIS_TREE / root / package.__name__, folder / root / package.__name__
        copy.mkdir(parents=True)
        for each in source.iterdir():
            if each.name not in ("__init__.py", "__pycache__", "__main__.py"):
                (copy / each.name).symlink_to(each)
        text = (source / "__init__.py").read_text()
        (copy / "__init__.py").write_text(text + (addition if package is holdfast else ""))
    return str(folder)


@pytest.mark.release
@pytest.mark.slow
def test_comparison_lists_what_each_side_saw_in_both_kinds_of_test(tmp_path, capfd):
    checkout = make_checkout(tmp_path, FAULT)
    assert compare_programs.main([checkout, "-k", TWO_CASES, "--workers", "0"]) == 0
    output = capfd.readouterr().out
    assert "checkout:  failure: the program heard: a planted warning\nthis tree: passed" in output
    assert "checkout:  failure: the program heard: WARNING holdfast: a planted warning" in output
    assert "[once-one_loop-no_event-sqlite]" in output
    assert "2 differ, 0 fail alike, 0 pass on both sides" in output


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.usefixtures("checkout")  # reports a clone that lacks the release
def test_comparison_runs_on_the_previous_release_by_default(capfd):
    assert compare_programs.main(["-k", TWO_CASES, "--workers", "0"]) == 0
    assert "0 differ, 0 fail alike, 2 pass on both sides" in capfd.readouterr().out


@pytest.mark.release
@pytest.mark.slow
def test_comparison_stops_if_a_side_imports_another_tree(tmp_path, capfd):
    checkout = make_checkout(tmp_path, f"__file__ = {holdfast.__file__!r}")
    assert compare_programs.main([checkout, "-k", TWO_CASES, "--workers", "0"]) == 2
    assert f"holdfast was imported from {THIS_TREE / 'client'}, not " in capfd.readouterr().err


@pytest.mark.parametrize(
    ("path", "problem"),
    [(THIS_TREE / "client", "has no package client/holdfast"), (THIS_TREE, "is this tree")],
    ids=["no checkout", "this tree"],
)
def test_comparison_refuses_a_wrong_path(path, problem, capsys):
    with pytest.raises(SystemExit, match="2"):
        compare_programs.main([str(path)])
    assert problem in capsys.readouterr().err


def test_comparison_names_cases_that_fail_alike_or_run_on_one_side(capsys):
    theirs = {"fine": PASSED, "broken": "failure: held"}
    compare_programs.print_comparison(theirs, theirs | {"new": PASSED})
    assert capsys.readouterr().out.split("\n\n") == [
        "\ncheckout:  failure: held\nthis tree: failure: held\n    broken",
        "checkout:  did not run\nthis tree: passed\n    new",
        "1 differ, 1 fail alike, 1 pass on both sides\n",
    ]
