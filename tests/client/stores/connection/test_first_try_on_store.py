"""Tests that a first try on a store, which may hang for seconds, counts like any other try."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.errors import UnknownOutcome
from holdfast.protocol.bodies import ReleaseBody
from holdfast.protocol.stream_entries import ShortReleaseEntry
from holdfast.stores.connection.admission import FINISHING, Admission
from holdfast.stores.connection.endpoints import Endpoints
from holdfast.stores.connection.requester import Requester
from holdfast.stores.connection.transport import FailedTry, NoResponse
from holdfast.testing.clock import VirtualClock, VirtualTime

SESSION = "a-session-of-the-test"
TIMEOUT = 2.0


class SilentStore:
    """A transport whose every try takes all of its time, on a virtual clock."""

    def __init__(self):
        self.time = VirtualTime()
        self.clock = VirtualClock(self.time)
        self.clock.sleep_until = AsyncMock(side_effect=self.time.move_to)

    async def try_entry(self, endpoint, entry, seconds):
        sent_at = self.clock.now()
        self.time.move_to(sent_at + seconds)
        return FailedTry(endpoint, NoResponse("silence"), sent_at)

    async def send_once(self, endpoint, request, *, seconds):
        self.time.move_to(self.clock.now() + seconds)
        raise NoResponse("silence")


async def test_silent_first_try_counts_towards_the_timeout_and_the_outage(monkeypatch):
    store, admission = SilentStore(), Admission(timeout=TIMEOUT)
    monkeypatch.setattr(admission, "note_silence", Mock())
    endpoints = Endpoints(("store",), lambda: 0.0)
    requester = Requester(store, endpoints, store.clock, lambda: 0.0, admission=admission)
    began_at = store.clock.now()
    with pytest.raises(UnknownOutcome):
        await requester.send_with_place(
            ReleaseBody(1, SESSION), FINISHING, entry=ShortReleaseEntry(0, SESSION, 1)
        )
    assert store.clock.now() - began_at < 1.5 * TIMEOUT
    assert admission.note_silence.call_args_list[0].args[:3] == (
        began_at,
        began_at,
        began_at + TIMEOUT,
    )
