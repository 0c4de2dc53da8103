"""Explains why an endpoint cannot be reached, what to do about it, and whether a retry in a moment may help.

Rule: only for attempts that certainly took no effect. It knows the errors of aiohttp, of the system and of TLS, and makes no
requests.
"""

from __future__ import annotations

import errno
import ipaddress
import os
import socket
import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import aiohttp

from holdfast.connection import credentials
from holdfast.connection.attempts import NotSent
from holdfast.reading.certificate_dates import not_after_ms

_NO_SUCH_NAME: Final = {
    getattr(socket, name) for name in ("EAI_NONAME", "EAI_NODATA") if hasattr(socket, name)
}

_NO_TLS: Final = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"}
"""What OpenSSL says of an answer that is not TLS; the second since its version 3.2."""

UNREACHED: Final = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.InvalidURL,
)
"""Errors of aiohttp that come before anything of a request has left."""


def not_sent(endpoint: str, error: Exception) -> NotSent:
    """For one of `UNREACHED`."""
    if isinstance(error, aiohttp.InvalidURL):
        return NotSent(f"{endpoint} is not an address", is_lasting=True)
    told = f"{endpoint} cannot be reached: {reason_of(error)}"
    cause = getattr(error, "os_error", None)
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return NotSent(told, is_lasting=True)
    if isinstance(cause, ssl.SSLError) and cause.reason in _NO_TLS:
        plain = f"It speaks plain HTTP: write http://{endpoint.partition('://')[2]}"
        return NotSent(told, is_lasting=True, remedy=plain)
    if isinstance(cause, socket.gaierror):
        return NotSent(told, is_lasting=cause.errno in _NO_SUCH_NAME, may_come=True)
    if isinstance(cause, OSError) and cause.errno == errno.ECONNREFUSED:
        return NotSent(told, is_lasting=True, may_come=True, remedy=remedy(endpoint))
    return NotSent(told)


def not_taken(endpoint: str, error: Exception, tls: ssl.SSLContext | None) -> NotSent:
    """For a node that has answered a request without an effect by ending the connection, or with something that is no HTTP."""
    if not isinstance(error, aiohttp.ServerDisconnectedError | ConnectionResetError):
        return NotSent(f"{endpoint}: {type(error).__name__}: {error}")
    return NotSent(
        f"{endpoint} ends each connection right after the TLS handshake, as a node does that does not accept the client's "
        f"certificate: {_shown_to(tls)}",
        is_lasting=True,
    )


def _shown_to(tls: ssl.SSLContext | None) -> str:
    """Which certificate that is, for a person."""
    files = None if tls is None else credentials.files_of(tls)
    if tls is None or (files is not None and files.certificate_file is None):
        return "none is shown; give `certificate_file` to `holdfast.tls_context`"
    if files is None or files.certificate_file is None:
        return "look at its dates, and at who has signed it"
    path = files.certificate_file
    try:
        until = datetime.fromtimestamp(not_after_ms(Path(path)) / 1000, UTC)
    except (OSError, ValueError) as error:
        return f"{path!r} can no longer be read ({error})"
    return f"{path!r}, which is good until {until:%Y-%m-%d %H:%M} UTC; is it signed by whom the nodes trust?"


def reason_of(error: Exception) -> str:
    """Why there is no connection, in the words of the operating system; aiohttp's repeat the address twice."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"its certificate is not accepted: {error.certificate_error}"
    cause = getattr(error, "os_error", None)
    if isinstance(cause, ssl.SSLError):
        return f"no TLS with it: {(cause.reason or str(cause)).replace('_', ' ').lower()}"
    if not isinstance(cause, OSError):
        return str(error) or "no connection in time"
    if cause.errno is not None and cause.errno > 0:
        return os.strerror(cause.errno)
    return cause.strerror or str(cause)  # a name that cannot be resolved has numbers of its own


def remedy(endpoint: str) -> str:
    """What to do if nothing listens there; empty if that is not known."""
    host = urlsplit(endpoint).hostname or ""
    try:
        is_here = host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        is_here = False
    return "`holdfast up` starts a cluster on this machine" if is_here else ""
