"""Finds the store of the Django project that DJANGO_SETTINGS_MODULE names."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from holdfast.cli.connection import find_store_file, probe_store
from holdfast.cli.output import print_warning
from holdfast.cli.records.once_discovery import ENV_DJANGO_SETTINGS
from holdfast.stores.address import mask_passwords, unpack_sqlalchemy_object
from holdfast.stores.store_address import SqlEngine, SqlUrl


def find_project_endpoints() -> str | None:
    """Return the endpoints of the project's client, or None if there is no project or it has no store.

    The variable may be set for a project that does not use that client, so a failure is only a warning.
    """
    if not (module := os.environ.get(ENV_DJANGO_SETTINGS)):
        return None
    try:
        endpoints = _read_endpoints()
    except Exception as error:  # noqa: BLE001 - whatever the project's settings raise
        reason = mask_passwords(f"{type(error).__name__}: {error}")
        print_warning(
            f"cannot read the store from {module} ({reason}); run this beside manage.py, in the project's environment"
        )
        return None
    if endpoints.startswith("memory:"):
        print_warning(f"{module} keeps its locks in memory, where no other process can see them")
        return None
    if _is_absent(endpoints):
        print_warning(f"the database of {module} has no store yet; its first lock creates one")
        return None
    return endpoints


def _read_endpoints() -> str:
    if (directory := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, directory)
    from holdfast.contrib._django_client import read_store_settings

    address, _ = read_store_settings()
    if isinstance(address, SqlEngine):  # its arguments and hooks can lead elsewhere than its URL
        raise TypeError("HOLDFAST_ADDRESS is an engine; give its database with --endpoints")
    if isinstance(address, SqlUrl):
        return unpack_sqlalchemy_object(address)[0]
    return address if isinstance(address, str) else ",".join(address)


def _is_absent(endpoints: str) -> bool:
    if (file := find_store_file(endpoints)) is not None and not file.exists():
        return True
    store = probe_store(endpoints)
    return store is not None and not store.found
