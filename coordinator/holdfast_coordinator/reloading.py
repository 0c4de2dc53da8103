"""Reloading of cluster.yml in a running node, on SIGHUP or through the admin route.

A reload applies all reloadable settings or none. It never turns authentication off: the listeners stay where they are, so the
exposure checks of the new file say nothing about them.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from typing import TYPE_CHECKING, Any, Final

import structlog

from holdfast_coordinator.config import ClusterConfig, ConfigError, load
from holdfast_coordinator.node.types import AdminRefused

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from holdfast_coordinator.addresses import AddressBook

log = structlog.get_logger("holdfast.server")

IDENTITY_SETTINGS: Final = ("cluster", "incarnation", "data_dir")
"""Settings that must not differ on reload, because they define a node's identity."""

RELOADED_SETTINGS: Final = (
    *("nodes", "epoch", "access", "secret", "secondary_secret", "rates", "quota_labels"),
    *("machine_limits", "initial_limits"),  # only compared with the replicated limits
)
"""Settings that a reload takes over. Changes to the others take effect at the next start."""


class ConfigReloader:
    """The holder of a node's configuration in force, which reads, checks and applies the file again.

    `reload_addresses` makes the node take over what was offered to `addresses`.
    """

    def __init__(
        self,
        config: ClusterConfig,
        environ: Mapping[str, str],
        addresses: AddressBook,
        reload_addresses: Callable[[], Awaitable[int]],
    ) -> None:
        self.config = config
        self.listeners: list[Callable[[ClusterConfig], None]] = []
        """The callbacks that apply an accepted configuration; they must not fail."""
        self.result_observer: Callable[[str | None], None] = lambda _: None
        """A callback that receives, after each reload, why it was refused, or None."""
        self._environ = environ
        self._addresses = addresses
        self._reload_addresses = reload_addresses
        self._lock = asyncio.Lock()

    async def reload(self) -> int:
        """Reload the file and return its epoch.

        Raises:
            AdminRefused: The file is invalid or needs a restart. Nothing has changed.
        """
        async with self._lock:
            try:
                new = await self._read_and_check()
                self._addresses.offer(new)
                await self._reload_addresses()
            except AdminRefused as refusal:
                detail = f"{refusal}; the previous settings stay in force"
                log.error("config_reload_refused", reason=detail)  # noqa: TRY400 - not a bug
                self.result_observer(detail)
                raise AdminRefused(refusal.code, detail) from None
            self._apply(new)
            return new.epoch

    async def reload_on_request(self, requested: asyncio.Event) -> None:
        """Reload whenever `requested` is set, until cancelled."""
        while True:
            await requested.wait()
            requested.clear()
            with contextlib.suppress(AdminRefused):  # logged by `reload`
                await self.reload()

    async def _read_and_check(self) -> ClusterConfig:
        try:
            # Parsing a thousand identities takes longer than an election timeout.
            new = await asyncio.to_thread(load, self.config.file, self._environ)
        except ConfigError as error:
            raise AdminRefused("conflict", str(error)) from error
        if (why_not := _explain_needed_restart(self.config, new)) is not None:
            raise AdminRefused("conflict", f"{new.file}: {why_not}")
        return new

    def _apply(self, new: ClusterConfig) -> None:
        old = self.config
        values: dict[str, Any] = {name: getattr(new, name) for name in RELOADED_SETTINGS}
        self.config = dataclasses.replace(old, **values)
        for listener in self.listeners:
            listener(self.config)
        self.result_observer(None)
        changed = _find_changes(old, self.config)
        log.info("config_reloaded", changed=changed, needs_restart=_find_changes(self.config, new))


def _find_changes(old: ClusterConfig, new: ClusterConfig) -> list[str]:
    """Return the names, as in cluster.yml, of the settings that differ."""
    names = (each.name for each in dataclasses.fields(old) if each.name not in _DERIVED_FIELDS)
    changed = (name for name in names if getattr(old, name) != getattr(new, name))
    return sorted({_NAMES_IN_FILE.get(name, name) for name in changed})


# `serve --log-format` changes `log` without the file.
_DERIVED_FIELDS: Final = frozenset({"warnings", "initial_limits", "has_secret", "log"})
_NAMES_IN_FILE: Final = {
    "machine_limits": "limits",
    "http_limits": "limits",
    "rates": "quotas",
    "quota_labels": "quotas",
}


def _explain_needed_restart(old: ClusterConfig, new: ClusterConfig) -> str | None:
    """Return why a running node may not change from one configuration to the other, or None."""
    for name in IDENTITY_SETTINGS:
        if getattr(old, name) != getattr(new, name):
            return f"{name} has changed, which needs a restart of the node"
    if old.has_secret != new.has_secret:
        return "the secret was added or removed, which needs a restart of all nodes"
    if not ({old.secret, old.secondary_secret} & {new.secret, new.secondary_secret}) - {None}:
        return "secret has changed, which would disconnect this node; first add the new one as secondary_secret_file on all nodes"
    if new.access is None:
        return None if old.access is None else _ACCESS_REMOVED
    if new.access.by_certificate and (old.http_tls is None or old.http_tls.section.ca is None):
        return "access has certificate_names, but this node started without http_tls.ca; restart it"
    return None


_ACCESS_REMOVED: Final = (
    "the access section is missing; put it back, or restart the node to turn access control off"
)
