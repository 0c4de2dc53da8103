"""Every error of Holdfast, with the answer that the framework pages must give to it."""

from __future__ import annotations

import holdfast

BUSY, UNAVAILABLE, UNKNOWN = [409, True], [503, True], [500, False]
"""A status, and whether the response invites a repeat with `Retry-After`."""

ERRORS = {
    name: error.__new__(error)  # the handlers read no attribute
    for name in holdfast.__all__
    if isinstance(error := getattr(holdfast, name), type)
    and issubclass(error, holdfast.HoldfastError)
}
ANSWERS = (
    dict.fromkeys(ERRORS, UNKNOWN)
    | dict.fromkeys(("NotAcquired", "AlreadyDone", "KeyHeld", "KeyClosed", "Deadlock"), BUSY)
    | dict.fromkeys(("TryAgain", "Unreachable", "UnknownOutcome", "SessionLost"), UNAVAILABLE)
    | dict.fromkeys(("LimitReached", "RecordsLost", "ClusterReplaced", "Sealed"), UNAVAILABLE)
)


def summarize(response):
    return [response.status_code, "Retry-After" in response.headers]
