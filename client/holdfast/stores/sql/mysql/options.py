"""The options of a MySQL address: their names, and the TLS context that they describe.

SQLAlchemy and PyMySQL each read some of the TLS options. Together they drop `ssl_ca` beside `ssl_verify_cert`, ignore
`ssl_verify_identity` without `ssl_ca`, and parse the system's certificates for each connection. So the context is built here, once,
and again when its files change. `address.py` has reduced all spellings of the TLS mode to `sslmode=`.

PyMySQL's `ssl_ca=` also verifies the host name, unless the mode is `VERIFY_CA`.
"""

from __future__ import annotations

import inspect
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pymysql
from sqlalchemy.util import asbool

from holdfast.runtime.text.file_reloader import FileReloader

if TYPE_CHECKING:
    from sqlalchemy import URL

_KNOWN: Final = {
    *inspect.signature(pymysql.Connection).parameters.keys() - {"ssl", "ssl_disabled"},
    *("ssl_capath", "ssl_cipher", "ssl_check_hostname"),
}
_COPIED: Final = "host port unix_socket bind_address user password init_command server_public_key"
_MODES: Final = ("disable", "allow", "prefer", "require", "verify-ca", "verify-full")
_ALIASES: Final = {"sslca": "ssl_ca", "sslcert": "ssl_ca"}
"""The names that Rails and Prisma have for the file of trusted authorities."""


class ConnectionFactory:
    """A maker of unopened PyMySQL connections with the TLS settings of `url`. An invalid option or file raises `ValueError`."""

    def __init__(self, url: URL) -> None:
        self._options: dict[str, Any] = {}
        self._mode = url.query.get("sslmode", "prefer")
        for written, value in url.query.items():
            name = _ALIASES.get(written, written.replace("ssl-", "ssl_"))
            if name in _KNOWN and name.startswith("ssl"):
                self._options[name] = value
            elif name not in _KNOWN and not (name == "sslmode" and value in _MODES):
                raise ValueError(
                    f"the option {written}= of the MySQL address, or its value, is unknown; the options are fence_floor, "
                    "max_connections, assume_safe, ssl-mode (DISABLED, PREFERRED, REQUIRED, VERIFY_CA or VERIFY_IDENTITY) and "
                    "PyMySQL's, such as ssl_ca= and unix_socket="
                )
        if self._mode == "disable":
            self._options.clear()
        elif self._mode == "verify-ca" or "ssl-ca" in url.query:  # as MySQL's own client does
            self._options.setdefault("ssl_check_hostname", False)
        names = ("ssl_ca", "ssl_cert", "ssl_key")
        self._files = {name: self._options[name] for name in names if name in self._options}
        self._context = FileReloader(map(Path, self._files.values()), self._load, "the client")

    def create(self, parameters: dict[str, Any]) -> Any:
        """Create a connection. The driver's `parameters` take precedence if they have TLS settings, or name a file of options."""
        if self._mode == "disable":
            parameters = {"ssl_disabled": True} | parameters
        elif self._options or self._mode not in ("allow", "prefer"):
            parameters = {"ssl": self._context.read()} | parameters
        if any(name.startswith(("ssl", "read_default")) for name in parameters):
            return pymysql.Connection(**parameters)
        # PyMySQL takes a context only for required TLS. With these attributes it uses TLS if the server offers it.
        connection: Any = pymysql.Connection(**parameters, ssl_disabled=True)
        connection.ssl, connection.ctx = True, self._context.read()
        return connection

    def _load(self, _former: ssl.SSLContext | None) -> ssl.SSLContext:
        options, context = self._options, ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authorities = options.get("ssl_ca"), options.get("ssl_capath")
        verifies = asbool(options.get("ssl_verify_cert", any(authorities)))
        context.check_hostname = self._mode == "verify-full" or asbool(
            options.get("ssl_verify_identity", options.get("ssl_check_hostname", verifies))
        )
        try:
            if not (verifies or context.check_hostname or self._mode == "verify-ca"):
                context.verify_mode = ssl.CERT_NONE
            elif any(authorities):
                context.load_verify_locations(*authorities)
            else:
                context.load_default_certs()
            if "ssl_cert" in options:
                password = options.get("ssl_key_password", "")
                context.load_cert_chain(options["ssl_cert"], options.get("ssl_key"), password)
            if "ssl_cipher" in options:
                context.set_ciphers(options["ssl_cipher"])
        except OSError as error:
            files = ", ".join(f"{name}={path}" for name, path in self._files.items())
            raise ValueError(
                f"the TLS files of the MySQL address cannot be loaded ({files}): {error}"
            ) from error
        return context


def read_parameters(connection: Any) -> dict[str, Any]:
    """Return the parameters with which PyMySQL opens another connection like `connection`, and close `connection`."""
    with connection, connection.cursor(pymysql.cursors.Cursor) as cursor:
        cursor.execute("SELECT DATABASE()")  # a hook may have chosen it
        parameters = {name: getattr(connection, name) for name in _COPIED.split()}
        parameters["database"] = cursor.fetchone()[0]
    if connection.client_flag & pymysql.constants.CLIENT.SSL:  # TLS is required, not only preferred
        return parameters | {"ssl": connection.ctx}
    return parameters if connection.ssl else parameters | {"ssl_disabled": True}
