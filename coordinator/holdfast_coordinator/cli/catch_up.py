"""Tracks a new node's progress in copying the leader's data and replaying the log, so that commands can report it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.cli.cluster.address_probe import open_anonymous_session
from holdfast.protocol.decoding import decode_problem
from holdfast_coordinator.raft.ports import COPYING, REPLAYING

if TYPE_CHECKING:
    from collections.abc import Callable

POLLS_PER_PROGRESS_LINE: Final = 10


class CatchUpProgress:
    """The progress of a node that is catching up with the leader, reported at most every `POLLS_PER_PROGRESS_LINE` polls."""

    def __init__(self, node: str, report_progress: Callable[[str], None]) -> None:
        self._node = node
        self._report_progress = report_progress
        self._positions: dict[str, str] = {}
        self._quiet_polls = POLLS_PER_PROGRESS_LINE

    def record_poll(self, why_not_ready: str) -> bool:
        """Parse the node's status `why_not_ready`, and return whether the node has copied or replayed more since the last poll."""
        self._quiet_polls += 1
        phase, _, position = why_not_ready.partition(": ")
        if phase == REPLAYING:
            position = position.partition(",")[0]  # the commit index rises on a stuck node too
        elif phase != COPYING:
            return False
        if self._positions.get(phase) == position:
            return False
        self._positions[phase] = position
        if self._quiet_polls >= POLLS_PER_PROGRESS_LINE:
            self._report_progress(f"{self._node} is {why_not_ready}")
            self._quiet_polls = 0
        return True


def parse_why_not_ready(problem: object) -> str:
    """Return why a node is not ready, given its `/readyz` response body `problem`, or "" if the body has no reason."""
    detail = decode_problem(problem).detail if isinstance(problem, dict) else ""
    return detail.removeprefix("not ready: ")


async def fetch_why_not_ready(url: str) -> str:
    """Return why the node at `url` is not ready, or an empty string if it is ready or cannot be asked from this machine."""
    import aiohttp

    try:
        async with (
            open_anonymous_session() as http,
            http.get(f"{url.rstrip('/')}/readyz", allow_redirects=False) as response,
        ):
            return parse_why_not_ready(await response.json(content_type=None))
    except aiohttp.ClientError, TimeoutError, ValueError:
        return ""
