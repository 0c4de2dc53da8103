"""Defines the `http_tls` section of cluster.yml, and resolves the paths of each node's HTTPS certificate files.

This module does no I/O; `server_certificates` reads the files.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast_coordinator.config.certificates import HttpsCertificateFiles

if TYPE_CHECKING:
    from pathlib import Path

NODE_PLACEHOLDER: Final = "{node}"
"""Placeholder for the node name in a certificate path, so that all nodes can share one cluster.yml."""


class HttpTlsSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The schema of the `http_tls` section of cluster.yml."""

    certificate: str
    key: str
    ca: str | None = None
    require_client_certificate: bool = False


@dataclass(frozen=True, slots=True)
class HttpTls:
    """The validated HTTPS settings; relative paths start at `directory`, which contains cluster.yml."""

    directory: Path
    section: HttpTlsSection

    def files_for_node(self, node: str) -> HttpsCertificateFiles:
        """Return the HTTPS certificate paths of `node`."""
        section = self.section
        certificate, key = (
            self._path_of(name, node) for name in (section.certificate, section.key)
        )
        ca = None if section.ca is None else self._path_of(section.ca, node)
        return HttpsCertificateFiles(certificate, key, ca, section.require_client_certificate)

    def _path_of(self, name: str, node: str) -> Path:
        return self.directory / name.replace(NODE_PLACEHOLDER, node)
