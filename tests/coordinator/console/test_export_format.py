"""Tests that the web console exports the same CSV as the CLI, which has its own writer and the only reader."""

from __future__ import annotations

import pytest

import holdfast
from coordinator.console.payments import OWNER, leave_one_of_each
from coordinator.console.scene import HOSTILE
from coordinator.console.test_closed_keys import download, parse_csv
from holdfast.cli.closed_keys import closed_csv, decisions

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(240),
    pytest.mark.asyncio(loop_scope="session"),
]

KEYS = [
    *("=1+1", "+49", "-5", "@sum", "'quoted", "00123", "1e5", "12/2026", "March/12", "März/12"),
    *("TRUE", "false", "x²", "ab/1", "{x}", "word", "платежи/7", 'a,"b"', "a;=b", f"{HOSTILE}!"),
]
TEXTS = ["", " =1", "\t=1", "a\r\nb", "\x1b[2J", "a\u202eb\xa0\U000e0001", "true ", "\U0001f4b3"]


async def test_export_equals_that_of_the_command_and_its_reader_finds_every_key(
    cluster, scene, page
):
    holder = await scene.program("=cmd|' /C calc'!A0")
    for key in KEYS:
        await scene.force(key, await holder.lock(key, on_unclean="refuse", context=key[:30]))
    for number, text in enumerate(TEXTS):
        done = {"token": await holder.lock(f"text/{number}"), "result": text, "retain_ms": 600_000}
        await holder.post("locks/complete", {"session": holder.session, **done})
    async with holdfast.connect(cluster.url("n1"), owner=OWNER) as hf:
        await leave_one_of_each(hf, "text")
        await page.goto(f"{cluster.url('n1')}/ui/#/closed")
        data = await download(page, "Export the list")
        closed = [each async for each in hf.all_closures() if is_own(each.key)]
    assert len(closed) == len(KEYS) + len(TEXTS) + 5

    header = closed_csv.BYTE_ORDER_MARK + closed_csv.format_row(closed_csv.COLUMNS)
    assert data.decode().startswith(header)
    for each in closed:
        assert "\r\n" + closed_csv.format_row(closed_csv.build_cells(each)) in data.decode()

    column, rows = closed_csv.COLUMNS.index("decision"), [[*it.values()] for it in parse_csv(data)]
    edited = (closed_csv.format_row([*it[:column], "reopen", *it[column + 1 :]]) for it in rows)
    filled = (header + "".join(edited)).encode()
    found = decisions.read_decisions(filled, decisions.ReadOptions("checked"))
    assert (found.problems, len(found.decisions)) == ([], len(parse_csv(data)))
    assert [(each.key, each.token) for each in found.decisions if is_own(each.key)] == [
        (each.key, each.token) for each in closed
    ]


def is_own(key):
    """Return whether a key of the shared cluster belongs to this test."""
    return key in KEYS or key.startswith("text/")
