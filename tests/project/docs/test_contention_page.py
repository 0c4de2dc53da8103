"""Tests that the program and the queries of docs/operations/contention.md work as they stand."""

import re
import subprocess
import sys
from pathlib import Path

import promql_parser
import pytest

from holdfast.locks.timings import DESCRIPTIONS

PAGE = (Path(__file__).parents[3] / "docs/operations/contention.md").read_text()


def find_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


@pytest.mark.slow
def test_program_shows_that_the_shared_account_is_the_hot_template():
    (program,), (shown,) = find_blocks("python"), find_blocks("text")
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120)  # noqa: S603 - our own page
    assert re.sub(r"\d+", "0", output) == re.sub(r"\d+", "0", shown)
    order_wait, order_hold, account_wait, account_hold = map(int, re.findall(r"\d+", output))
    assert min(order_hold, account_hold) >= 20
    assert account_wait > order_wait


@pytest.mark.parametrize("query", find_blocks("promql"))
def test_query_is_valid_and_reads_a_histogram_of_the_client(query):
    promql_parser.parse(query)
    (step,) = re.findall(r"holdfast_client_(\w+)_duration_seconds_(?:sum|count|bucket)\b", query)
    assert step in DESCRIPTIONS
