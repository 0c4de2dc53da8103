"""Tells the uses of plain locks about Django's writes. This module is imported only after `django.db`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast.transactions.uses import WatchedUse


def check_acquire() -> None:
    """Raise `Unsuitable` if the calling thread is in a transaction whose end cannot be observed."""


def watch_use(use: WatchedUse) -> None:
    """Watch the statements of the calling thread while `use` is open."""
