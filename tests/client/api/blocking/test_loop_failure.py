"""Tests that a blocking client raises an error instead of hanging when its event loop thread fails."""

from __future__ import annotations

import asyncio
import threading
from unittest import mock

import pytest

import holdfast
from holdfast.runtime.threads import SharedExecutor

NO_THREADS = RuntimeError("can't start new thread")


def test_a_call_raises_if_no_thread_starts_and_the_next_call_works() -> None:
    with holdfast.connect_sync("memory://") as hf:
        with (
            mock.patch.object(threading.Thread, "start", side_effect=NO_THREADS),
            pytest.raises(RuntimeError, match="can't start"),
        ):
            hf.acquire_lock("k")
        assert hf.acquire_lock("k")


def test_every_call_names_the_error_of_a_failed_loop(caplog: pytest.LogCaptureFixture) -> None:
    with (
        mock.patch.object(asyncio, "set_event_loop", side_effect=TypeError("foreign loop")),
        holdfast.connect_sync("memory://") as hf,
    ):
        for _ in range(2):
            with pytest.raises(holdfast.ClientClosed, match="foreign loop"):
                hf.acquire_lock("k")
    assert "event loop failed" in caplog.text


def test_a_pool_works_after_its_first_thread_failed_to_start() -> None:
    pool = SharedExecutor("test", 1)
    with (
        mock.patch.object(threading.Thread, "start", side_effect=NO_THREADS),
        pytest.raises(RuntimeError, match="can't start"),
    ):
        pool.prestart_thread()
    assert pool.submit(int, "7").result(30) == 7
