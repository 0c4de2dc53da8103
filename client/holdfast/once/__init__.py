"""`once`: run a function at most once for each key, and give its result to every duplicate call.

`function.py` validates the decorated function, `flow.py` has the logic of a call, and `serialization/` encodes arguments and
results. `commits.py` stores a result only after the caller's database transactions have committed (`locks/transactions/`).
`answers.py` decides what a returned value says about the work, and `collisions.py` detects different calls with the same key.

For `reconcile`, `scheduler.py` chooses the next key from the queues of `due_keys.py`, `restoring.py` rebuilds its original call,
`reconcile.py` looks it up, and `passes.py` does the I/O. `heartbeat.py` tells `doctor` what `backlog.py` has measured.

Mistakes to avoid:
* Changing a rule in Python only. The TypeScript client repeats the rules of `once` and of the reconciler, and workers of both
  languages share keys. Change `client/typescript/`, docs/reference/once-protocol.md and that page's test vectors together.
* Adding a new way for a flow to call the user's code. `check_handler` sees only what `OnceFunction.build_copy` intercepts: `body`,
  `build_recover_call` and `build_book_call`. It would neither observe another call nor inject faults into it.
"""

from holdfast.once.answers import NOT_DONE, NotDone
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
