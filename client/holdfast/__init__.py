"""Holdfast: distributed locks with fencing tokens; this package is the client.

    async with holdfast.connect("http://127.0.0.1:7601,http://127.0.0.1:7602") as hf:
        async with hf.lock("1234collectPayment", wait=0) as grant:
            await ledger.capture(..., fence=grant.fence)

`connect_sync` is the blocking form. The names of this module are the public API. Importing it loads no server; the network
library is loaded when a client is made.
"""

# The `holdfast` command runs these imports before it can install its signal handlers, so keep them few and quick (__main__.py).

from __future__ import annotations

import contextlib
import importlib.util
import sys
from typing import TYPE_CHECKING

from holdfast._version import __version__
from holdfast.errors import (
    AlreadyDone,
    BadRequest,
    ClientClosed,
    ClusterReplaced,
    Deadlock,
    HoldfastError,
    InDoubt,
    KeyClosed,
    KeyHeld,
    LimitReached,
    LockLost,
    LossCode,
    NoLongerKept,
    NotAcquired,
    NotAllowed,
    NotEnoughTime,
    PayloadMismatch,
    Pending,
    RecordsLost,
    Refused,
    ResultNotReadable,
    ResultNotStorable,
    Sealed,
    SessionLost,
    TryAgain,
    UnknownOutcome,
    Unreachable,
    Unsuitable,
)
from holdfast.locks.grant import Grant, current_grant
from holdfast.runtime.exits import release_on_sigterm

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient, connect
    from holdfast.api.blocking import BlockingGrant, BlockingLock, Client, connect_sync
    from holdfast.api.blocking.election import BlockingElection, BlockingLeadership
    from holdfast.api.blocking.watch import BlockingWatch
    from holdfast.locks.async_grant import AsyncGrant, SharedGrant
    from holdfast.locks.election import Election, Leader, Leadership
    from holdfast.locks.lock import Lock
    from holdfast.locks.watch import Watch
    from holdfast.once import DAY, NOT_DONE, NotDone
    from holdfast.payments.outcomes import (
        UNKNOWN,
        Declined,
        Outcome,
        Paid,
        Processing,
        Reversed,
        Unknown,
    )
    from holdfast.results.closed import Blocked, Checkpoint, ClosedPage, Closure, Doubt, Forced
    from holdfast.results.explanation import Blocker, Explanation
    from holdfast.results.locks import (
        ClusterInfo,
        GrantPause,
        Holder,
        LockInfo,
        LockPage,
        NodeInfo,
        Previous,
        Waiter,
    )
    from holdfast.results.reconciliation import ReconciledKey, Reconciliation
    from holdfast.results.records import HistoryGap, HistoryPage, LateWrite, Record, Restarted
    from holdfast.results.reports import NodeReport
    from holdfast.results.transfer import ImportResult, RecordPage, VerificationPeriod
    from holdfast.stores.connection.credentials import (
        Credentials,
        credentials_from_environment,
        tls_context,
    )
    from holdfast.table.portable import MoveState, PortableRecord

__all__ = [
    "DAY",
    "NOT_DONE",
    "UNKNOWN",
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
    "ClusterReplaced",
    "Credentials",
    "Deadlock",
    "Declined",
    "Doubt",
    "Election",
    "Explanation",
    "Forced",
    "Grant",
    "GrantPause",
    "HistoryGap",
    "HistoryPage",
    "Holder",
    "HoldfastError",
    "ImportResult",
    "InDoubt",
    "KeyClosed",
    "KeyHeld",
    "LateWrite",
    "Leader",
    "Leadership",
    "LimitReached",
    "Lock",
    "LockInfo",
    "LockLost",
    "LockPage",
    "LossCode",
    "MoveState",
    "NoLongerKept",
    "NodeInfo",
    "NodeReport",
    "NotAcquired",
    "NotAllowed",
    "NotDone",
    "NotEnoughTime",
    "Outcome",
    "Paid",
    "PayloadMismatch",
    "Pending",
    "PortableRecord",
    "Previous",
    "Processing",
    "ReconciledKey",
    "Reconciliation",
    "Record",
    "RecordPage",
    "RecordsLost",
    "Refused",
    "Restarted",
    "ResultNotReadable",
    "ResultNotStorable",
    "Reversed",
    "Sealed",
    "SessionLost",
    "SharedGrant",
    "TryAgain",
    "Unknown",
    "UnknownOutcome",
    "Unreachable",
    "Unsuitable",
    "VerificationPeriod",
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

_LAZY_NAMES = {
    "locks.async_grant": ("AsyncGrant", "SharedGrant"),
    "api.blocking": ("BlockingGrant", "BlockingLock", "Client", "connect_sync"),
    "api.blocking.election": ("BlockingElection", "BlockingLeadership"),
    "api.blocking.watch": ("BlockingWatch",),
    "api.asynchronous": ("AsyncClient", "connect"),
    "stores.connection.credentials": ("Credentials", "credentials_from_environment", "tls_context"),
    "locks.election": ("Election", "Leader", "Leadership"),
    "locks.lock": ("Lock",),
    "once": ("DAY", "NOT_DONE", "NotDone"),
    "payments.outcomes": (
        "UNKNOWN",
        "Declined",
        "Outcome",
        "Paid",
        "Processing",
        "Reversed",
        "Unknown",
    ),
    "table.portable": ("MoveState", "PortableRecord"),
    "results.closed": ("Blocked", "Checkpoint", "ClosedPage", "Closure", "Doubt", "Forced"),
    "results.explanation": ("Blocker", "Explanation"),
    "results.locks": (
        "ClusterInfo",
        "GrantPause",
        "Holder",
        "LockInfo",
        "LockPage",
        "NodeInfo",
        "Previous",
        "Waiter",
    ),
    "results.reconciliation": ("ReconciledKey", "Reconciliation"),
    "results.records": ("HistoryGap", "HistoryPage", "LateWrite", "Record", "Restarted"),
    "results.reports": ("NodeReport",),
    "results.transfer": ("ImportResult", "RecordPage", "VerificationPeriod"),
    "locks.watch": ("Watch",),
}
"""The public names that are imported at first use, by submodule."""
_MODULE_BY_NAME = {name: module for module, names in _LAZY_NAMES.items() for name in names}

# Now, because Python refuses this import once the main thread has ended (runtime/late_threads.py). If that is already the case,
# only the libraries that need it fail. eventlet cannot patch the module's mutex later, so its thread pools would deadlock.
if "eventlet" not in sys.modules and importlib.util.find_spec("eventlet") is None:
    with contextlib.suppress(RuntimeError):
        importlib.import_module("concurrent.futures.thread")


def __getattr__(name: str) -> object:
    if name in _MODULE_BY_NAME:
        return getattr(importlib.import_module(f"holdfast.{_MODULE_BY_NAME[name]}"), name)
    if name in ("options", "tracing"):  # the manual shows these after a plain `import holdfast`
        return importlib.import_module(f"holdfast.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted(set(globals()) | set(__all__))
