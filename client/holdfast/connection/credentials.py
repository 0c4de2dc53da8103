"""Client credentials: bearer tokens and TLS contexts.

A node's host name is always verified, and no repr shows a credential. Files are read once. A program that outlives its
certificate calls `tls.load_cert_chain(...)` again; new connections then use the new certificate.
"""

from __future__ import annotations

import ssl
import weakref
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypedDict

from holdfast.protocol.bearer import find_bearer_token_error
from holdfast.reading import pem_files, small_files, spelling
from holdfast.reading.pem_files import PemError, describe_ssl_error
from holdfast.reading.small_files import choose_value_or_file, read_env_variable
from holdfast.reading.text_encoding import NotText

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


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the PEM files from which a TLS context was built."""

    ca_file: str | None
    certificate_file: str | None
    key_file: str | None

    def context(self) -> ssl.SSLContext:
        """Build a new TLS context from the current contents of the files."""
        return tls_context(**asdict(self))


_files_by_context: Final[weakref.WeakKeyDictionary[ssl.SSLContext, TlsFiles]] = (
    weakref.WeakKeyDictionary()
)


def tls_files_of(context: ssl.SSLContext) -> TlsFiles | None:
    """Return the files behind a TLS context, or None if `tls_context` did not build it."""
    return _files_by_context.get(context)


def tls_context(
    *,
    ca_file: str | Path | None = None,
    certificate_file: str | Path | None = None,
    key_file: str | Path | None = None,
) -> ssl.SSLContext:
    """Build a TLS context for `https://` endpoints from PEM files.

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
    trusted = None if ca_file is None else small_files.expand_path(str(ca_file))
    try:
        authorities = None if trusted is None else pem_files.read_pem_blocks(trusted)
        context = ssl.create_default_context(cadata=authorities)
    except (OSError, ValueError) as error:
        reason = error.detail if isinstance(error, PemError) else describe_ssl_error(error)
        raise ValueError(f"{str(trusted)!r} is not a valid CA certificate file: {reason}") from None
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    if certificate_file is not None:
        certificate = small_files.expand_path(str(certificate_file))
        key = certificate if key_file is None else small_files.expand_path(str(key_file))
        try:
            for path in (certificate, key):
                pem_files.read_pem_blocks(path)
            pem_files.load_cert_and_key(context, certificate, key)
        except PemError as error:
            detail = f"{str(certificate)!r} with the key {str(key)!r} cannot be used: {error}"
            raise ValueError(detail) from None
    files = (None if each is None else str(each) for each in (ca_file, certificate_file, key_file))
    _files_by_context[context] = TlsFiles(*files)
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
        token = _read_token(small_files.expand_path(token_path))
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


def parse_bearer_token(data: bytes) -> str:
    """Extract a bearer token from file contents, ignoring surrounding whitespace and a byte-order mark.

    The `ValueError` for an invalid token never contains the token.
    """
    try:
        return _validate_token(
            small_files.strip_bom_and_whitespace(data).decode("utf-8", "surrogateescape")
        )
    except NotText as error:
        raise ValueError(f"the bearer token {error}") from None


def _read_token(path: Path) -> str:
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
