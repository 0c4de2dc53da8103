"""Helpers that build test identities. The bearer token of identity NAME is the text `credential of NAME`."""

from __future__ import annotations

import hashlib
from typing import Any

from holdfast_coordinator import access
from holdfast_coordinator.access import IdentityRegistry, IdentitySettings, PermissionSettings

EVERYTHING = [PermissionSettings(["acquire", "read", "force"]), PermissionSettings(["admin"])]


def credential(name: str) -> str:
    return f"credential of {name}"


def bearer(name: str) -> dict[str, str]:
    """Return the Authorization header of the test identity `name`."""
    return {"Authorization": f"Bearer {credential(name)}"}


def identity(name: str, *may: PermissionSettings, **more: Any) -> IdentitySettings:
    digest = hashlib.sha256(credential(name).encode()).hexdigest()
    return IdentitySettings(name, **{"bearer_sha256": [digest], "may": list(may)} | more)


def access_of(*identities: IdentitySettings, **more: Any) -> IdentityRegistry:
    written = access.AccessSettings(list(identities), **more)
    return access.parse_access(written, by_certificate=True)


def grant(right: str, *prefixes: str) -> PermissionSettings:
    """Return a permission that grants `right` under `prefixes`, or for all keys if none are given."""
    return PermissionSettings([right], list(prefixes) or None)
