"""The certificates of a cluster on loopback, with keys on P-256."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path


def issue_certificates(directory: Path, names: Iterable[str]) -> str:
    """Write a certificate and key for each node, and return the path of their authority's certificate."""
    import trustme

    authority = trustme.CA()
    for name in names:
        issued = authority.issue_cert(name, "127.0.0.1")
        issued.cert_chain_pems[0].write_to_path(directory / f"{name}.pem")
        (directory / f"{name}.key").touch(0o600)
        issued.private_key_pem.write_to_path(directory / f"{name}.key")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    return str((directory / "ca.pem").resolve())
