"""A helper that builds nodes on a scripted in-memory log, with no disk or network and with a clock that the test sets."""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.node.node import Node

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from holdfast_jepsen.doubles.scripted_engine import ScriptedLog


def scripted_node(
    log: ScriptedLog,
    name: str,
    clock_ns: Callable[[], int],
    members: Iterable[str] = ("n1", "n2"),
    *,
    steps_per_turn: int | None = None,
) -> Node:
    """Return a node called `name` that uses the scripted `log` and belongs to a cluster of `members`."""
    more = {} if steps_per_turn is None else {"steps_per_turn": steps_per_turn}
    return Node(
        name,
        lambda node: log.attach_host(name, node),
        clock_ns=clock_ns,
        limits=Limits(),
        cluster="test",
        members=dict.fromkeys(members, ("http", "raft")),
        session_ref_key=b"test",
        **more,
    )
