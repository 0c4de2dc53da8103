"""Ties the life of a process to that of its parent."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable
from functools import cache
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def request_signal_on_parent_death(number: int) -> bool:
    """Ask the kernel to send this process the signal `number` when the thread that started it ends.

    Return False if that is not possible: outside Linux, or on a Python built without `ctypes`.
    """
    prctl = find_prctl()
    return prctl is not None and prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0) == 0


@cache
def find_prctl() -> Callable[..., int] | None:
    """Return the C library's `prctl`, or None if it cannot be called."""
    if not sys.platform.startswith("linux") or importlib.util.find_spec("_ctypes") is None:
        return None
    import ctypes

    return ctypes.CDLL(None).prctl
