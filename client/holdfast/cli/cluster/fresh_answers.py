"""Polling of a cluster whose answers are still true when the poll ends.

A node that hangs makes the answers of the others old, and they may be about that very node:

    time 0    the leader freezes; the poll asks all nodes, and the followers name that leader
    time 0.8  the followers have elected another leader, or have found that they cannot
    time 3    the request to the frozen node times out, and the poll ends
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.cli.connection import connect_cluster
from holdfast.errors import HoldfastError
from holdfast.runtime.clock import BootClock

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.api.asynchronous import AsyncClient

FRESH_SECONDS: Final = 0.4
"""How long an answer counts as current: the shortest election timeout by default."""


async def ask_for_fresh_answers[Answer](
    client: AsyncClient, ask: Callable[[AsyncClient], Awaitable[dict[str, Answer | HoldfastError]]]
) -> dict[str, Answer | HoldfastError]:
    """Return each endpoint's answer to `ask`. After waiting in vain for some endpoints, ask the others again."""
    clock = BootClock()
    asked_at = clock.now()
    answers = await ask(client)
    responding = [url for url, each in answers.items() if not isinstance(each, HoldfastError)]
    if len(responding) in (0, len(answers)) or clock.now() - asked_at < FRESH_SECONDS:
        return answers
    async with connect_cluster(",".join(responding)) as others:
        return answers | await ask_for_fresh_answers(others, ask)
