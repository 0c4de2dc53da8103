"""Translation of aiohttp, socket and TLS connection errors into `NotSent` errors with a cause and a remedy.

Use this module only for requests that certainly had no effect.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
import ssl
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlsplit

import aiohttp

from holdfast import wire
from holdfast.runtime.posix import HAS_POSIX
from holdfast.runtime.text.certificate_dates import earliest_expiry_ms
from holdfast.stores.connection.transport import NotSent

_NO_SUCH_NAME: Final = {
    getattr(socket, name) for name in ("EAI_NONAME", "EAI_NODATA") if hasattr(socket, name)
}

_NOT_TLS_REASONS: Final = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"}
"""OpenSSL's error reasons for a peer that does not speak TLS; the second appears from version 3.2."""

CONNECT_ERRORS: Final = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.InvalidURL,
)
"""The aiohttp errors that occur before any byte of a request is sent."""


def classify_connect_error(endpoint: str, error: Exception) -> NotSent:
    """Convert an aiohttp connection error to a `NotSent` that says whether a retry may help."""
    if isinstance(error, aiohttp.InvalidURL):
        return NotSent(f"{endpoint} is not an address; use http://host:port", is_lasting=True)
    message = f"{endpoint} cannot be reached: {describe_connect_error(error)}"
    cause = getattr(error, "os_error", None)
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return NotSent(message, is_lasting=True, is_tls_failure=True)
    if isinstance(cause, ssl.SSLError) and cause.reason in _NOT_TLS_REASONS:
        hint = f"It speaks plain HTTP: write http://{endpoint.partition('://')[2]}"
        return NotSent(message, is_lasting=True, is_tls_failure=True, remedy=hint)
    if _is_tls_alert(cause):
        return NotSent(message, is_tls_failure=True)
    if isinstance(cause, socket.gaierror):
        return NotSent(message, is_lasting=cause.errno in _NO_SUCH_NAME, may_be_starting=True)
    if _is_refused(cause):
        return NotSent(
            message, is_lasting=True, may_be_starting=True, remedy=local_cluster_hint(endpoint)
        )
    return NotSent(message)


def require_room(endpoint: str, health: aiohttp.ClientResponse) -> None:
    """Raise `NotSent` if a health check shows a full node. It would reset the next request, whose outcome would then be unknown."""
    if limit := health.headers.get(wire.HEADER_FULL):
        raise NotSent(f"{endpoint} accepts no further connection; it has reached its {limit}")


def classify_probe_error(endpoint: str, error: Exception, tls: ssl.SSLContext | None) -> NotSent:
    """Build the `NotSent` for a health probe that was disconnected or got a reply that is not HTTP."""
    if not is_closed_after_handshake(endpoint, error):
        return NotSent(f"{endpoint}: {type(error).__name__}: {error}")
    return NotSent(
        f"{endpoint} closed the connection after the TLS handshake, probably because it does not accept the client's "
        f"certificate: {_describe_client_certificate(tls)}",
        is_lasting=True,
        is_tls_failure=True,
    )


def is_closed_after_handshake(endpoint: str, error: Exception) -> bool:
    """Return whether a health probe failed in a way that suggests that the server refused the client's TLS certificate."""
    is_disconnect = isinstance(error, aiohttp.ServerDisconnectedError | ConnectionResetError)
    is_reset = isinstance(error, aiohttp.ClientOSError) and error.errno == errno.ECONNRESET
    return endpoint.startswith("https:") and (
        is_disconnect or is_reset or _is_tls_alert(error.__cause__)
    )


def _is_refused(error: object) -> bool:
    """Return whether a connection was refused. On Windows a `ConnectionRefusedError` may carry another errno."""
    return isinstance(error, ConnectionRefusedError) or (
        isinstance(error, OSError) and error.errno == errno.ECONNREFUSED
    )


def _is_tls_alert(error: object) -> bool:
    return isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or "")


def _describe_client_certificate(tls: ssl.SSLContext | None) -> str:
    """Describe the client's TLS certificate for an error message about its rejection."""
    files, paths = getattr(tls, "holdfast_reloader", None), getattr(tls, "holdfast_paths", {})
    if tls is not None and (files is None or len(files.paths) != len(paths)):
        return "check the certificate's validity period and issuer"  # the caller has loaded it
    if files is None or (path := paths.get("certificate_file")) is None:
        return "no certificate was presented; pass `certificate_file` to `holdfast.tls_context`"
    if files.value is not files.read() or files.failed_versions is not None:
        return f"{str(path)!r} as it was before the TLS files changed; the log says if the new ones are unusable"
    try:
        until = datetime.fromtimestamp(earliest_expiry_ms(path) / 1000, UTC)
    except OSError, ValueError, ImportError:
        return f"{str(path)!r}; check its validity period, and that the nodes trust its issuer"
    return f"{str(path)!r}, which is valid until {until:%Y-%m-%d %H:%M} UTC; check that the nodes trust its issuer"


def describe_connect_error(error: Exception) -> str:
    """Return the operating system's description of a connection failure, which is shorter than aiohttp's."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"its certificate is not accepted: {error.certificate_error}"
    cause = getattr(error, "os_error", None)
    if isinstance(cause, ssl.SSLError):
        return f"TLS handshake failed: {(cause.reason or str(cause)).replace('_', ' ').lower()}"
    if not isinstance(cause, OSError):
        return str(error) or "the connection timed out"
    if _is_refused(cause):
        return "Connection refused"
    if HAS_POSIX and cause.errno is not None and cause.errno > 0:
        return os.strerror(cause.errno)
    return cause.strerror or str(cause)  # resolvers and Windows have their own error numbers


def local_cluster_hint(endpoint: str) -> str:
    """Return advice on starting a cluster if the endpoint is a loopback address, or else an empty string."""
    host = urlsplit(endpoint).hostname or ""
    try:
        is_local = host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_local = False
    where = "on this machine" if HAS_POSIX else "on Linux or macOS, or in WSL"
    return f"`holdfast up` starts a cluster {where}" if is_local else ""
