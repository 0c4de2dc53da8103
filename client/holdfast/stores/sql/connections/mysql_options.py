"""The options of a MySQL address: their names, and the TLS context that they describe.

SQLAlchemy and PyMySQL each read some of the TLS options. Together they drop `ssl_ca` beside `ssl_verify_cert`, and ignore
`ssl_verify_identity` without `ssl_ca`. So the context is built here.
"""

from __future__ import annotations

import inspect
import ssl
from typing import TYPE_CHECKING, Any, Final

import pymysql
from sqlalchemy.util import asbool

if TYPE_CHECKING:
    from sqlalchemy import URL

_KNOWN: Final = {
    *inspect.signature(pymysql.Connection).parameters,
    "ssl_capath",
    "ssl_cipher",
    "ssl_check_hostname",
}


def check_options(url: URL) -> None:
    """Raise `ValueError` if an option of `url` is unknown or invalid, or names a file that cannot be used."""
    if unknown := sorted(url.query.keys() - _KNOWN):
        raise ValueError(
            f"a MySQL address has no option {unknown[0]}=; its options are fence_floor and PyMySQL's connection "
            "parameters, such as ssl_ca= and unix_socket="
        )
    try:
        _build_tls_parameters(url)
    except OSError as error:
        files = ", ".join(
            f"{name}={url.query[name]}"
            for name in ("ssl_ca", "ssl_cert", "ssl_key")
            if name in url.query
        )
        raise ValueError(
            f"the TLS files of the MySQL address cannot be loaded ({files}): {error}"
        ) from error


def correct_parameters(url: URL, parameters: dict[str, Any]) -> dict[str, Any]:
    """Return the driver's `parameters` for `url` with its TLS context, and with the password in UTF-8 as other clients send it."""
    corrected = parameters | _build_tls_parameters(url)
    if isinstance(password := corrected.get("password"), str):
        corrected["password"] = password.encode()
    return corrected


def _build_tls_parameters(url: URL) -> dict[str, Any]:
    options: dict[str, Any] = {
        name: value for name, value in url.query.items() if name.startswith("ssl")
    }
    if asbool(options.pop("ssl_disabled", False)) or not asbool(options.get("ssl", True)):
        return {"ssl_disabled": True}
    if not options:
        return {}  # PyMySQL then uses TLS if the server offers it
    authorities: dict[str, Any] = {
        "cafile": options.get("ssl_ca"),
        "capath": options.get("ssl_capath"),
    }
    verifies = asbool(options.get("ssl_verify_cert", any(authorities.values())))
    context = ssl.create_default_context(**authorities)
    # The certificates that MySQL generates fail the strict checks.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.check_hostname = asbool(
        options.get("ssl_verify_identity", options.get("ssl_check_hostname", verifies))
    )
    context.verify_mode = ssl.CERT_REQUIRED if verifies or context.check_hostname else ssl.CERT_NONE
    if "ssl_cert" in options:
        context.load_cert_chain(
            options["ssl_cert"], options.get("ssl_key"), options.get("ssl_key_password", "")
        )
    if "ssl_cipher" in options:
        context.set_ciphers(options["ssl_cipher"])
    return {"ssl": context}
