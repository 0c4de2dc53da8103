"""Selection of the signals that a long-running command handles."""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable


def signals_to_handle(signals: Iterable[signal.Signals]) -> tuple[signal.Signals, ...]:
    """Return the signals to install handlers for, omitting SIGHUP if it is ignored.

    A handler would defeat `nohup`, both for this process and for its children.
    """
    ignores_hangup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return tuple(each for each in signals if each != signal.SIGHUP or not ignores_hangup)
