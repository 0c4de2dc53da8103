"""Client credentials: bearer tokens and TLS contexts.

A node's host name is always verified, and no repr shows a credential. A context from `tls_context` and a token
from a file follow their files: each new connection uses the last good content.
"""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypedDict

from holdfast.protocol.bearer import find_bearer_token_error
from holdfast.runtime.text import pem_files, small_files, spelling
from holdfast.runtime.text.file_reloader import FileReloader
from holdfast.runtime.text.pem_files import PemError, describe_ssl_error
from holdfast.runtime.text.small_files import choose_value_or_file, read_env_variable

if TYPE_CHECKING:
    from collections.abc import Mapping

ENV_BEARER: Final = "HOLDFAST_BEARER"
ENV_BEARER_FILE: Final = "HOLDFAST_BEARER_FILE"
ENV_CA_FILE: Final = "HOLDFAST_CA_FILE"
ENV_CERTIFICATE_FILE: Final = "HOLDFAST_CERTIFICATE_FILE"
ENV_KEY_FILE: Final = "HOLDFAST_KEY_FILE"

BEARER_BYTES_MAX: Final = 4096
"""The maximum size of a bearer token file, in any text encoding."""


class ConnectKeywords(TypedDict):
    """The credential keyword arguments of `connect` and `connect_sync`."""

    token: str | None
    tls: ssl.SSLContext | None


@dataclass(frozen=True, slots=True)
class Credentials:
    """A bearer token and a TLS context, for `holdfast.connect(endpoints, **credentials.keywords)`.

    Attributes:
        token: The bearer token, or None.
        tls: The TLS context, or None for the system defaults.
    """

    token: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None

    @property
    def keywords(self) -> ConnectKeywords:
        """The credentials as keyword arguments for `connect` and `connect_sync`."""
        return {"token": self.token, "tls": self.tls}


class _FileToken(str):
    """The first bearer token of a file. It carries the file through every `token` argument, and through pickling."""

    file: FileReloader[str]


def build_authorization(token: str | None) -> dict[str, str]:
    """Return the HTTP header for a bearer token, if there is one. A token from a file is replaced by the current one."""
    token = token.file.read() if isinstance(token, _FileToken) else token
    return {} if token is None else {"Authorization": f"Bearer {token}"}


def tls_context(
    *,
    ca_file: str | Path | None = None,
    certificate_file: str | Path | None = None,
    key_file: str | Path | None = None,
) -> ssl.SSLContext:
    """Build a TLS context for `https://` endpoints from PEM files.

    Each new connection uses the files as they are then, or the last good ones if they are unusable. That ends if you call
    `load_cert_chain` or `load_verify_locations` on the context yourself.

    Args:
        ca_file: The only authorities trusted to sign node certificates. None uses the system's trust store.
        certificate_file: The client certificate to present to the nodes, with its chain.
        key_file: The certificate's private key. None reads it from `certificate_file`.

    Returns:
        A context for the `tls` argument of `connect`.

    Raises:
        ValueError: A file is unreadable or invalid. The message names it.
    """
    if key_file is not None and certificate_file is None:
        raise ValueError("a TLS key file was given without a certificate file; pass both")
    given = {"ca_file": ca_file, "certificate_file": certificate_file, "key_file": key_file}
    paths = {name: _anchor_path(each) for name, each in given.items() if each is not None}
    reloader = FileReloader[ssl.SSLContext](
        paths.values(), partial(_load_context, paths), "the client"
    )

    def call_current(method: str, *arguments: Any, **keywords: Any) -> Any:
        current = reloader.read()
        if method.startswith("load"):
            reloader.paths = ()  # a rebuilt context would lack what the caller loads
        return getattr(type(current), method)(current, *arguments, **keywords)

    # A context cannot forget an authority, and aiohttp keys its pools by context. So the first one stands for all later ones.
    # A subclass would break if gevent patched `ssl` after this module was imported.
    methods = ("wrap_bio", "wrap_socket", "load_cert_chain", "load_verify_locations")
    vars(reloader.value).update({each: partial(call_current, each) for each in methods})
    vars(reloader.value).update(holdfast_paths=paths, holdfast_reloader=reloader)
    return reloader.value


def _anchor_path(written: str | Path) -> Path:
    """Return a path that survives a change of the working directory. Symbolic links stay, because Kubernetes swaps them."""
    return small_files.expand_path(str(written)).absolute()


def _load_context(paths: dict[str, Path], former: ssl.SSLContext | None) -> ssl.SSLContext:
    trusted, is_reload = paths.get("ca_file"), former is not None
    try:
        authorities = pem_files.read_pem_blocks(trusted, whole=is_reload) if trusted else None
        context = ssl.create_default_context(cadata=authorities)
    except (OSError, ValueError) as error:
        reason = error.detail if isinstance(error, PemError) else describe_ssl_error(error)
        raise ValueError(f"{str(trusted)!r} is not a valid CA certificate file: {reason}") from None
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    for name in ("check_hostname", "verify_mode", "verify_flags", "minimum_version"):
        setattr(context, name, getattr(former or context, name))  # the caller may have changed it
    if certificate := paths.get("certificate_file"):
        key = paths.get("key_file", certificate)
        try:
            for path in (certificate, key):
                pem_files.read_pem_blocks(path)
            pem_files.load_cert_and_key(context, certificate, key)
        except PemError as error:
            detail = f"{str(certificate)!r} with the key {str(key)!r} cannot be used: {error}"
            raise ValueError(detail) from None
    return context


def build_credentials(
    *,
    token: str | None = None,
    token_file: str | Path | None = None,
    ca_file: str | Path | None = None,
    certificate_file: str | Path | None = None,
    key_file: str | Path | None = None,
) -> Credentials:
    """Load credentials from a token and files, all optional; raise `ValueError` if one is invalid."""
    try:
        token, token_path = choose_value_or_file(
            token, None if token_file is None else str(token_file)
        )
    except ValueError:
        detail = f"{ENV_BEARER} and a file with a bearer token are both given; give one"
        raise ValueError(detail) from None
    if token_path is not None:
        path = _anchor_path(token_path)
        file = FileReloader([path], partial(_read_token, path), "the client")
        token = _FileToken(file.value)
        token.file = file
    elif token is not None:
        token = _validate_token(token)
    if (ca_file, certificate_file, key_file) == (None, None, None):
        return Credentials(token)
    tls = tls_context(ca_file=ca_file, certificate_file=certificate_file, key_file=key_file)
    return Credentials(token, tls)


def credentials_from_environment(environ: Mapping[str, str]) -> Credentials:
    """Load credentials from environment variables.

    The variables are `HOLDFAST_BEARER` or `HOLDFAST_BEARER_FILE`, `HOLDFAST_CA_FILE`, `HOLDFAST_CERTIFICATE_FILE` and
    `HOLDFAST_KEY_FILE`.

    Args:
        environ: The variables, usually `os.environ`.

    Returns:
        The credentials, with None for each part that is not configured.

    Raises:
        ValueError: The token or a file is invalid, or both token variables are set.
    """
    return build_credentials(
        token=environ.get(ENV_BEARER),
        token_file=read_env_variable(environ, ENV_BEARER_FILE),
        ca_file=read_env_variable(environ, ENV_CA_FILE),
        certificate_file=read_env_variable(environ, ENV_CERTIFICATE_FILE),
        key_file=read_env_variable(environ, ENV_KEY_FILE),
    )


def has_tls_variables(environ: Mapping[str, str]) -> bool:
    """Return whether the environment names a TLS file."""
    names = (ENV_CA_FILE, ENV_CERTIFICATE_FILE, ENV_KEY_FILE)
    return any(read_env_variable(environ, name) is not None for name in names)


def parse_bearer_token(data: bytes) -> str:
    """Extract a bearer token from file contents, ignoring surrounding whitespace and a byte-order mark.

    The `ValueError` for an invalid token never contains the token.
    """
    try:
        return _validate_token(small_files.decode_text(data))
    except small_files.UnreadableFile as error:
        raise ValueError(f"the bearer token {error}") from None


def _read_token(path: Path, _former: str | None) -> str:
    try:
        return parse_bearer_token(small_files.read_file_with_limit(path, BEARER_BYTES_MAX))
    except (OSError, ValueError) as error:
        raise ValueError(f"{str(path)!r} cannot be read: {describe_ssl_error(error)}") from None


def _validate_token(token: str) -> str:
    """Return the trimmed bearer token, or raise a `ValueError` that does not reveal it."""
    token = spelling.strip_invisible(token)
    if (reason := find_bearer_token_error(token)) is not None:
        raise ValueError(f"the bearer token {reason}")
    return token
