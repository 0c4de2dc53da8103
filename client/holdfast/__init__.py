"""Holdfast: distributed locks with fencing tokens; this package is the client.

    async with holdfast.connect("http://127.0.0.1:7601,http://127.0.0.1:7602") as hf:
        async with hf.lock("1234collectPayment", wait=0) as grant:
            await ledger.capture(..., fence=grant.fence)

`connect_sync` is the blocking form. The names of this module are the public API. Importing it loads no server; the network
library is loaded when a client is made.
"""

from __future__ import annotations

import importlib
import os
import sys
from typing import TYPE_CHECKING

if os.name != "posix":
    # Checked first, because the imports below need POSIX clocks, signals and fork handlers.
    raise ImportError(
        f"Holdfast supports Linux and macOS, not {sys.platform}; use WSL or a Linux container"
    )

from holdfast import _moved
from holdfast._version import __version__
from holdfast.decorator import current_grant
from holdfast.errors import (
    AlreadyDone,
    BadRequest,
    ClientClosed,
    Deadlock,
    HoldfastError,
    InDoubt,
    KeyClosed,
    LimitReached,
    LockLost,
    LossCode,
    NoLongerKept,
    NotAcquired,
    NotAllowed,
    NotEnoughTime,
    PayloadMismatch,
    Refused,
    ResultNotReadable,
    ResultNotStorable,
    SessionLost,
    UnknownOutcome,
    Unreachable,
    Unsuitable,
)
from holdfast.exits import release_on_sigterm
from holdfast.grant import Grant

if TYPE_CHECKING:
    from holdfast.async_grant import AsyncGrant, SharedGrant
    from holdfast.blocking import (
        BlockingElection,
        BlockingGrant,
        BlockingLeadership,
        BlockingLock,
        BlockingWatch,
        Client,
        connect_sync,
    )
    from holdfast.client import AsyncClient, connect
    from holdfast.connection.credentials import (
        Credentials,
        credentials_from_environment,
        tls_context,
    )
    from holdfast.election import Election, Leader, Leadership
    from holdfast.lock import Lock
    from holdfast.once import DAY, NOT_DONE, NotDone
    from holdfast.results.closed import Blocked, Checkpoint, ClosedPage, Closure, Forced
    from holdfast.results.explanation import Blocker, Explanation
    from holdfast.results.locks import (
        ClusterInfo,
        Holder,
        LockInfo,
        LockPage,
        NodeInfo,
        Previous,
        Waiter,
    )
    from holdfast.results.records import HistoryPage, LateWrite, Record, Restarted
    from holdfast.results.reports import NodeReport
    from holdfast.watch import Watch

__all__ = [
    "DAY",
    "NOT_DONE",
    "AlreadyDone",
    "AsyncClient",
    "AsyncGrant",
    "BadRequest",
    "Blocked",
    "Blocker",
    "BlockingElection",
    "BlockingGrant",
    "BlockingLeadership",
    "BlockingLock",
    "BlockingWatch",
    "Checkpoint",
    "Client",
    "ClientClosed",
    "ClosedPage",
    "Closure",
    "ClusterInfo",
    "Credentials",
    "Deadlock",
    "Election",
    "Explanation",
    "Forced",
    "Grant",
    "HistoryPage",
    "Holder",
    "HoldfastError",
    "InDoubt",
    "KeyClosed",
    "LateWrite",
    "Leader",
    "Leadership",
    "LimitReached",
    "Lock",
    "LockInfo",
    "LockLost",
    "LockPage",
    "LossCode",
    "NoLongerKept",
    "NodeInfo",
    "NodeReport",
    "NotAcquired",
    "NotAllowed",
    "NotDone",
    "NotEnoughTime",
    "PayloadMismatch",
    "Previous",
    "Record",
    "Refused",
    "Restarted",
    "ResultNotReadable",
    "ResultNotStorable",
    "SessionLost",
    "SharedGrant",
    "UnknownOutcome",
    "Unreachable",
    "Unsuitable",
    "Waiter",
    "Watch",
    "__version__",
    "connect",
    "connect_sync",
    "credentials_from_environment",
    "current_grant",
    "release_on_sigterm",
    "tls_context",
]

_LAZY = {
    "Blocked": "holdfast.results.closed",
    "Checkpoint": "holdfast.results.closed",
    "ClosedPage": "holdfast.results.closed",
    "Closure": "holdfast.results.closed",
    "Forced": "holdfast.results.closed",
    "Blocker": "holdfast.results.explanation",
    "Explanation": "holdfast.results.explanation",
    "HistoryPage": "holdfast.results.records",
    "LateWrite": "holdfast.results.records",
    "Record": "holdfast.results.records",
    "Restarted": "holdfast.results.records",
    "NodeReport": "holdfast.results.reports",
    "ClusterInfo": "holdfast.results.locks",
    "Holder": "holdfast.results.locks",
    "LockInfo": "holdfast.results.locks",
    "LockPage": "holdfast.results.locks",
    "NodeInfo": "holdfast.results.locks",
    "Previous": "holdfast.results.locks",
    "Waiter": "holdfast.results.locks",
    "AsyncGrant": "holdfast.async_grant",
    "BlockingGrant": "holdfast.blocking",
    "SharedGrant": "holdfast.async_grant",
    "Election": "holdfast.election",
    "Leader": "holdfast.election",
    "Leadership": "holdfast.election",
    "Watch": "holdfast.watch",
    "BlockingElection": "holdfast.blocking",
    "BlockingLeadership": "holdfast.blocking",
    "BlockingWatch": "holdfast.blocking",
    "AsyncClient": "holdfast.client",
    "Credentials": "holdfast.connection.credentials",
    "credentials_from_environment": "holdfast.connection.credentials",
    "tls_context": "holdfast.connection.credentials",
    "connect": "holdfast.client",
    "Lock": "holdfast.lock",
    "DAY": "holdfast.once",
    "NOT_DONE": "holdfast.once",
    "NotDone": "holdfast.once",
    "BlockingLock": "holdfast.blocking",
    "Client": "holdfast.blocking",
    "connect_sync": "holdfast.blocking",
}

_moved.install()


def __getattr__(name: str) -> object:
    if name in _LAZY:
        return getattr(importlib.import_module(_LAZY[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(set(globals()) | set(__all__))
