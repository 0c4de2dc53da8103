"""Tells the uses of plain locks about SQLAlchemy's writes. This module needs only SQLAlchemy Core."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast.transactions.uses import WatchedUse


def start_watching() -> None:
    """Listen to the statements of all engines, and to all sessions if the ORM is imported. Every acquire calls this."""


def watch_use(use: WatchedUse) -> None:
    """Let the sessions that have unflushed changes at the end of `use` keep its lock."""
