"""`once`: run a function at most once for each key, and give its result to every duplicate call.

`function.py` checks a function and its options, `flow.py` decides each step of a call, and `serialization/` has the argument
digests, kept arguments and stored results. `reconcile.py` decides a pass over the keys in doubt, `restoring.py` rebuilds their
calls, and `passes.py` runs it. `transactions.py` lets a result wait for the application's commit, and `collisions.py` warns of
different work under one key.
"""

from holdfast.once.flow import NOT_DONE, NotDone
from holdfast.once.function import (
    CLIENT_ATTRIBUTE,
    DAY,
    ONCE_ATTRIBUTE,
    RETAIN_SECONDS,
    WAIT_SECONDS,
    OnceFunction,
    OnceKeywords,
    check_store_and_key,
    find_once_function,
)

__all__ = [
    "CLIENT_ATTRIBUTE",
    "DAY",
    "NOT_DONE",
    "ONCE_ATTRIBUTE",
    "RETAIN_SECONDS",
    "WAIT_SECONDS",
    "NotDone",
    "OnceFunction",
    "OnceKeywords",
    "check_store_and_key",
    "find_once_function",
]
