"""Reloads the objects that the caller's sessions have loaded before a grant. This module is imported only after the ORM."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from holdfast.transactions.uses import WatchedUse


def reload_objects(use: WatchedUse) -> object:
    """Reload the unchanged objects. For an asynchronous client, the result may be an awaitable that does so."""
