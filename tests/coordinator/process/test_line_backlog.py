"""Tests of the bound, the order and the priorities of the backlog of unwritten lines."""

from __future__ import annotations

import pytest

from holdfast_coordinator.process.line_backlog import LineBacklog, LineKind


def fill_backlog(bytes_max: int, lines: bytes) -> LineBacklog:
    """Return a backlog that was given each word of `lines`; words in upper case are important."""
    backlog = LineBacklog(bytes_max)
    for line in lines.split():
        backlog.add_line(line, LineKind.IMPORTANT if line.isupper() else LineKind.ROUTINE)
    return backlog


@pytest.mark.parametrize(
    ("lines", "kept", "routine", "important"),
    [
        (b"a B c D", b"aBcD", 0, 0),
        (b"A b c D e f", b"ADef", 2, 0),
        (b"A b c d EEE", b"AEEE", 3, 0),
        (b"A B C D e", b"ABCD", 1, 0),
        (b"A B C d E F", b"BCEF", 1, 1),
        (b"a B CCCCC ddddd", b"aB", 1, 1),
    ],
)
def test_full_backlog_keeps_the_order_and_drops_important_lines_last(
    lines, kept, routine, important
):
    backlog = fill_backlog(4, lines)
    assert backlog.take_lines(100) == kept
    assert dict(backlog.dropped) == {"routine": routine, "important": important}


def test_batches_consist_of_whole_lines_and_free_their_room():
    backlog = fill_backlog(9, b"a BB cc dddd")
    assert [backlog.take_lines(3) for _ in range(4)] == [b"aBB", b"cc", b"dddd", b""]
    backlog.add_line(b"e" * 9, LineKind.ROUTINE)
    assert backlog.dropped.total() == 0


@pytest.mark.parametrize(("lines", "kept"), [(b"a B c D e", b"BDe"), (b"a b", b"ab")])
def test_expediting_drops_only_routine_lines_that_delay_an_important_one(lines, kept):
    backlog = fill_backlog(9, lines)
    backlog.expedite_important_lines()
    assert backlog.take_lines(9) == kept
