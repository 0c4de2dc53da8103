"""`once`: run a function at most once for each key, and give its result to every duplicate call.

`function.py` checks a function and its options, `flow.py` decides each step of a call, and `serialization/` has the argument
digests and the stored results.
"""

from holdfast.once.flow import NOT_DONE, NotDone
from holdfast.once.function import (
    DAY,
    RETAIN_SECONDS,
    WAIT_SECONDS,
    OnceFunction,
    OnceKeywords,
    check_store_and_key,
)

__all__ = [
    "DAY",
    "NOT_DONE",
    "RETAIN_SECONDS",
    "WAIT_SECONDS",
    "NotDone",
    "OnceFunction",
    "OnceKeywords",
    "check_store_and_key",
]
