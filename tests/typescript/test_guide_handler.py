"""Tests that the guide's payment handler is right with faults, late outcomes, reversals and changed prices."""

import asyncio
import shutil

import pytest

# A line of the compiled handler, and a mistake in its place.
MISTAKES = {
    "compares no amount": ("intent.amount !== amount", "false"),
    "misses a lost dispute": ('status === "lost"', "false"),
    "books every outcome as paid": ('outcome.status === "paid" ? amount : 0', "amount"),
    "sends no idempotency key": ("}, { idempotencyKey })", "}, { idempotencyKey: Math.random() })"),
}


def test_guide_handler_charges_once_and_books_what_the_provider_holds(
    project, run_program, endpoint
):
    assert run_program(project, "node", "search.mjs", HOLDFAST_ENDPOINTS=endpoint) == "189 cases\n"


@pytest.mark.release
@pytest.mark.sampled("mistake")
@pytest.mark.parametrize("mistake", MISTAKES)
async def test_search_finds_a_planted_mistake(project, run_program, new_cluster, tmp_path, mistake):
    right, wrong = MISTAKES[mistake]
    handler = (project / "payments.js").read_text()
    assert handler.count(right) == 1
    (tmp_path / "payments.js").write_text(handler.replace(right, wrong))
    shutil.copy(project / "search.mjs", tmp_path)
    shutil.copy(project / "package.json", tmp_path)
    (tmp_path / "node_modules").symlink_to(project / "node_modules")
    async with new_cluster(nodes=1) as cluster:
        search = (tmp_path, "node", "search.mjs")
        with pytest.raises(AssertionError, match=r"(?s)finisher: .*\[cause\]: AssertionError"):
            await asyncio.to_thread(run_program, *search, HOLDFAST_ENDPOINTS=cluster.endpoints)
