"""What a run and its worker processes tell each other, as lines of JSON.

The run sends the name of a stage that it has reached, and the jobs that begin with it. Those begin together, so that their calls
form batches. A worker sends each new state of a `Call`, and each step of the fast path for attempts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast_jepsen.checker.lost_grants import Kind

type Stage = Literal[
    "start", "held", "lagging", "lost", "failover-1", "failover-2", "released"
]  # fmt: skip
"""The stages of a run, in their order. `run.py` has the timeline."""


@dataclass(frozen=True, slots=True)
class Job:
    """The calls of one task or thread of a worker.

    Attributes:
        begins: The stage at which the first call is made.
        until: The stage until which the job's only call holds its keys. None means brief holds, again and again.
        wait: The `wait` of each call, in seconds.
        ttl: The lease of a session of the call's own, in seconds. None means the client's session.
    """

    worker: str
    kind: Kind
    keys: Sequence[str]
    begins: Stage
    until: Stage | None = None
    wait: float = 0.0
    ttl: float | None = None
