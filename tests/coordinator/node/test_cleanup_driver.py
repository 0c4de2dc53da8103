"""Tests that the leader continues the cleanup with one operation at a time, and only while snapshots keep up."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from holdfast.table.operations import CleanUp
from holdfast_coordinator.node.cleanup_driver import BACKLOG_PERCENT_MAX, CleanupDriver


@pytest.mark.parametrize(
    ("is_leader", "percent", "is_throttled", "expected"),
    [
        (True, BACKLOG_PERCENT_MAX - 1, False, [CleanUp()]),
        (True, BACKLOG_PERCENT_MAX, False, []),
        (True, 0, True, []),
        (False, 0, False, []),
    ],
)
async def test_one_cleanup_is_submitted_only_by_a_leader_with_room_in_its_backlog(
    is_leader, percent, is_throttled, expected, monkeypatch
):
    loop, timers = asyncio.get_running_loop(), []
    submit = Mock(return_value=loop.create_future())
    driver = CleanupDriver(
        SimpleNamespace(is_leader=is_leader, backlog=SimpleNamespace(percent=percent)),
        SimpleNamespace(submit_internal_operation=submit),
        SimpleNamespace(is_active=is_throttled),
    )
    with monkeypatch.context() as patch:
        patch.setattr(loop, "call_later", lambda _, callback: timers.append(callback) or Mock())
        for _ in range(2):
            driver.schedule()
            driver.schedule()
            while timers:
                timers.pop()()
    assert [call.args[0] for call in submit.call_args_list] == expected
