"""Tests of the example's own tests and migration, and of the code on its page."""

import ast
import re

import psycopg
import pytest

from .comparison import DESIGNS, RESULTS
from .rig import EXAMPLE, ROOT, build_environment, run_python

COMPARISON = (ROOT / "docs/guide/why-holdfast.md").read_text()

COMMANDS = """
from django.core.management import execute_from_command_line as run
run("manage.py makemigrations billing --check".split())
run("manage.py test".split())
"""


def test_code_on_the_page_equals_the_example():
    page = (ROOT / "docs/guide/checkout.md").read_text()
    blocks = re.findall(r"^```python\n# (\S+)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    assert len(blocks) == page.count("```python") > 0
    for name, code in blocks:
        assert code in (EXAMPLE / name).read_text()


def count_lines(path):
    """Count the lines of a module, without its docstring, imports, comments and blank lines."""
    source = path.read_text()
    imports = [
        each for each in ast.parse(source).body if isinstance(each, ast.Import | ast.ImportFrom)
    ]
    lines = [line.strip() for line in source.splitlines()[imports[-1].end_lineno :]]
    return len([line for line in lines if line and not line.startswith("#")])


def test_line_counts_of_the_comparison_equal_those_of_the_designs():
    counts = [str(count_lines(path)) for path in DESIGNS.values()]
    assert re.findall(r", (\d+) lines,", COMPARISON) == counts


def test_table_of_the_comparison_has_every_result_in_which_the_designs_differ():
    words = {"paid": "correct", "charged, pending": "pending", "after the recheck": "recheck"}
    results = [row for table in RESULTS.values() for row in table.values()]
    differing = [[words.get(cell, cell) for cell in row] for row in results if len(set(row)) > 1]
    lines = re.findall(r"^\| (.*) \|$", COMPARISON.replace("**", ""), re.MULTILINE)
    head, _, *rows = (line.split(" | ")[1:] for line in lines if line.count(" | ") == len(DESIGNS))
    assert (head, sorted(rows)) == (list(DESIGNS), sorted(differing))
    assert f"plays {len(results)} scenarios" in COMPARISON


@pytest.mark.release
@pytest.mark.slow
def test_django_tests_pass_and_leave_nothing_in_the_development_database(postgres_url):
    environment = build_environment(postgres_url, DJANGO_SETTINGS_MODULE="shop.settings")
    assert "Ran 8 tests" in run_python(environment, EXAMPLE, "-c", COMMANDS)
    with psycopg.connect(postgres_url.replace("+psycopg", "")) as database:
        assert database.execute("SELECT relname FROM pg_stat_user_tables").fetchall() == []
        left = "SELECT datname FROM pg_database WHERE datname = 'test_' || current_database()"
        assert database.execute(left).fetchall() == []
