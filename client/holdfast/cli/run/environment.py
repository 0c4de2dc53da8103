"""Recovers the environment that the caller gave to `holdfast`, for the user's programs that a command starts.

These include the commands of `once --recover` and `backup --pipe`, which get none of the caller's descriptors above standard error.

Python changes one variable before any of our code runs (PEP 538):

    time 0  cron starts `holdfast` without LANG, so the locale is C
    time 1  Python sets LC_CTYPE=C.UTF-8 in its own environment
    time 2  with that variable, the user's `grep` would take a Latin-1 file for binary, and drop its lines

Without /proc, the program may still get that variable. `PYTHONCOERCECLOCALE=0` prevents that.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Final

INITIAL_ENVIRONMENT: Final = Path("/proc/self/environ")
"""The environment with which this process began. Later changes do not show in it."""
_COERCED_LOCALES: Final = ("C.UTF-8", "C.utf8", "UTF-8")
"""The values that Python may give to LC_CTYPE."""
_UTF8_MODE_IS_DEFAULT: Final = sys.version_info >= (3, 15)


def read_caller_environment() -> dict[str, str]:
    """Return a copy of the environment in which LC_CTYPE is as the caller left it."""
    environment = dict(os.environ)
    if environment.get("LC_CTYPE") not in _COERCED_LOCALES:
        return environment
    try:
        original = _read_initial_variable("LC_CTYPE")
    except OSError:  # there is no /proc
        original = _infer_initial_ctype()
    if original is None:
        del environment["LC_CTYPE"]
    else:
        environment["LC_CTYPE"] = original
    return environment


def _read_initial_variable(name: str) -> str | None:
    for entry in INITIAL_ENVIRONMENT.read_bytes().split(b"\0"):
        found, separator, value = os.fsdecode(entry).partition("=")
        if separator and found == name:
            return value
    return None


def _infer_initial_ctype() -> str | None:
    """Return a value of LC_CTYPE that selects the caller's locale, or None if the variable is not needed for that."""
    if not _has_replaced_c_locale():
        return os.environ["LC_CTYPE"]
    return None if os.environ.get("LANG", "") in ("", "C", "POSIX") else "C"


def _has_replaced_c_locale() -> bool:
    """Return whether Python shows that it has set LC_CTYPE: a start in the C locale also turns on its UTF-8 mode (PEP 540)."""
    if os.environ.get("LC_ALL") or os.environ.get("PYTHONCOERCECLOCALE") == "0":
        return False
    if _UTF8_MODE_IS_DEFAULT or os.environ.get("PYTHONUTF8"):
        return False  # the mode says nothing about the locale
    return bool(sys.flags.utf8_mode)
