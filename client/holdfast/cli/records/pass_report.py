"""The output of `holdfast reconcile`: progress messages while it checks keys, and then the keys whose outcome has changed."""

from __future__ import annotations

import logging
import traceback
from collections import Counter, OrderedDict
from typing import TYPE_CHECKING, Final

from holdfast.cli.formatting import format_time
from holdfast.cli.output import Progress, print_json, print_line, print_notice
from holdfast.runtime.wall_clock import utc_now

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.results.reconciliation import ReconciledKey

FRAMES_SHOWN_MAX: Final = 6
"""The innermost frames of a traceback that are printed; the outer ones are the library's."""
OPEN_KEYS_SHOWN_MAX: Final = 20
"""The most open keys that one pass prints as text for each reason."""
REMEMBERED_KEYS_MAX: Final = 50_000
"""The most keys in doubt whose last outcome is remembered. A key that is forgotten is printed again."""

_WAITING_OUTCOMES: Final = frozenset({"young", "backoff", "busy"})
"""The outcomes of keys that a pass skipped without a lookup. They are not printed for a key that was already reported."""


def is_in_doubt(key: ReconciledKey) -> bool:
    """Return whether `reconcile` left `key` unresolved for any reason other than being pending at the provider."""
    return key.is_open and key.outcome != "pending"


class PassReporter:
    """Prints the results of `reconcile`: all keys of the first report, and afterwards only the keys whose outcome has changed."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._is_first = True
        self._in_doubt: OrderedDict[str, str] = OrderedDict()
        self._progress = Progress()

    def print_progress(self, _key: ReconciledKey, count: int, total: int) -> None:
        """Print that `count` of `total` keys have been checked, unless a progress message was printed recently."""
        if count < total:
            self._progress.report(f"{count:,} of {total:,} keys")

    def print_pass(self, keys: Sequence[ReconciledKey], *, is_complete: bool) -> None:
        """Print the outcomes of a single pass, or of one interval of a running reconciler, unless none of them is news."""
        news = [each for each in keys if self._remember(each) or self._is_first]
        if not (news or (self._is_first and is_complete)):
            return
        self._is_first = False
        now = format_time(utc_now())
        counts = {
            "settled": sum(each.outcome in ("settled", "declined") for each in keys),
            "reopened": sum(each.outcome == "reopened" for each in keys),
            "pending": sum(each.is_open and not is_in_doubt(each) for each in keys),
            "in_doubt": sum(map(is_in_doubt, keys)),
        }
        if self._as_json:
            rows = [{"key": it.key, "outcome": it.outcome, "detail": it.detail} for it in keys]
            rows.sort(key=lambda row: row["key"])
            print_json({"at": now, "complete": is_complete, **counts, "keys": rows})
            return
        _print_keys(news)
        summary = ", ".join(f"{count:,} {name.replace('_', ' ')}" for name, count in counts.items())
        print_line(f"{now}  {summary}{'' if is_complete else '; the pass is incomplete'}")

    def _remember(self, key: ReconciledKey) -> bool:
        """Remember the outcome of `key`, and return whether it is news. A routine check that finds a key pending is none."""
        before = self._in_doubt.pop(key.key, None)
        outcome = before if before and key.outcome in _WAITING_OUTCOMES else key.outcome
        if is_in_doubt(key):
            self._in_doubt[key.key] = outcome
            if len(self._in_doubt) > REMEMBERED_KEYS_MAX:
                self._in_doubt.popitem(last=False)
        return outcome != (before or "pending")


def _print_keys(keys: Sequence[ReconciledKey]) -> None:
    counts: Counter[str] = Counter()
    for each in sorted(keys, key=lambda each: (each.is_open, each.outcome, each.key)):
        counts[each.outcome] += each.is_open
        if counts[each.outcome] <= OPEN_KEYS_SHOWN_MAX:
            print_line(f"{each.outcome:<12}  {each.key}  {each.detail}".rstrip())
    for outcome, count in counts.items():
        if count > OPEN_KEYS_SHOWN_MAX:
            print_line(f"{outcome:<12}  {count - OPEN_KEYS_SHOWN_MAX:,} more; --json lists all")
    if counts["young"]:
        print_notice(
            "young keys are left to redelivery until they reach the age of --older-than; "
            "pass --older-than 0 to look them up now"
        )


class NoticeHandler(logging.Handler):
    """A log handler that prints warnings if the application has not set up logging. Each exception type is printed only once."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._printed_errors: set[type] = set()

    def emit(self, record: logging.LogRecord) -> None:
        """Print a record to standard error, escaping control characters."""
        text = record.getMessage()
        if record.exc_info and (error := record.exc_info[1]) is not None:
            if type(error) in self._printed_errors:
                return
            self._printed_errors.add(type(error))
            text += "\n" + "".join(traceback.format_exception(error, limit=-FRAMES_SHOWN_MAX))
        for line in text.rstrip().split("\n"):
            print_notice(line, record.levelno)
