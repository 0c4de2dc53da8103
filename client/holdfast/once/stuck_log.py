"""`StuckLog`, which tells an application's error tracker of payments that cannot be booked or need a person."""

from __future__ import annotations

import logging
import math
from collections import OrderedDict
from typing import Final

from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.logs import log

ERRORS_PER_MINUTE: Final = 30
REMEMBERED_MAX: Final = 10_000
NEEDS_A_PERSON: Final = "needs a person"


class StuckLog:
    """Logs one ERROR for each key and problem. A key beyond the rate is not remembered, so that its next try logs it.

    The problems are a failure of `book` or of the reconciler's commit after money has moved, and a key that needs a person, as when
    the reconciler cannot rebuild its arguments. If a caller's own commit fails, the caller gets that exception, and the reconciler
    later books the payment or logs it.

    The rate is `ERRORS_PER_MINUTE` for each handler and process, and the last `REMEMBERED_MAX` reports are not repeated. The log
    takes no mutex, so any thread may use it. A race only logs a few lines more.
    """

    def __init__(self) -> None:
        self._logged: OrderedDict[tuple[str, str], None] = OrderedDict()
        self._minute_ends_at = -math.inf
        self._count = 0

    def report(self, key: str, problem: str, detail: str, error: Exception | None = None) -> None:
        """Log that `key` has `problem`. That is a constant, because error trackers group lines by their template."""
        if (key, problem) in self._logged or not log.is_enabled_for(logging.ERROR):
            return
        if (now := boot_seconds()) >= self._minute_ends_at:
            self._minute_ends_at, self._count = now + 60, 0
        self._count += 1
        if self._count > ERRORS_PER_MINUTE:
            return
        if self._count == ERRORS_PER_MINUTE:
            detail += " (no further key is logged in this minute; `holdfast closed --by in_doubt` lists all)"
        self._logged[key, problem] = None
        if len(self._logged) > REMEMBERED_MAX:
            self._logged.popitem(last=False)
        template = f"%r {problem}: %s"
        log.error(template, key, detail, exc_info=error)
