"""Creates a client from the `--endpoints` and credential options of a command."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

import holdfast
from holdfast.cli import exit_codes
from holdfast.cli.errors import run_coroutine_or_exit
from holdfast.cli.output import fail, print_warning
from holdfast.stores.address import mask_passwords, parse_store_address
from holdfast.stores.capabilities import SQL_STORES
from holdfast.stores.connection.credentials import (
    ENV_BEARER,
    ENV_BEARER_FILE,
    ENV_CA_FILE,
    ENV_CERTIFICATE_FILE,
    ENV_KEY_FILE,
    Credentials,
    build_credentials,
)
from holdfast.stores.sqlite_paths import read_sqlite_path

if TYPE_CHECKING:
    from holdfast.stores.sql.presence import Presence

ENDPOINTS_DEFAULT: Final = "http://127.0.0.1:7601,http://127.0.0.1:7602,http://127.0.0.1:7603"
"""URLs of the default local cluster that `holdfast up` starts."""
REQUEST_TIMEOUT_SECONDS: Final = 5.0
"""Timeout of a command's request: long enough for a leader election, short enough not to look hung."""

_STORE_CREATING_COMMANDS: Final = ("lock", "once", "elect", "import", "start")
"""The commands that may create a SQL store. `records import` and `verification start` prepare one for its first workers."""

_CREDENTIALS_META_KEY: Final = "holdfast.cli.credentials"
"""The key under which the credential options are stored in click's `Context.meta`."""
_TARGET_META_KEY: Final = "holdfast.cli.target_credentials"
_TARGET_PREFIX: Final = "target_"

_CREDENTIAL_OPTIONS: Final = (
    ("--ca", "ca_file", ENV_CA_FILE, "PEM file with the CA certificates that verify the nodes."),
    ("--cert", "certificate_file", ENV_CERTIFICATE_FILE, "PEM file with the client certificate."),
    ("--key", "key_file", ENV_KEY_FILE, "PEM file with the private key, if not in --cert."),
    ("--bearer-file", "token_file", ENV_BEARER_FILE, "File with the bearer token."),
)


def endpoints_option[CommandFunction: Callable[..., object]](
    command: CommandFunction,
) -> CommandFunction:
    """Add `--endpoints` and the TLS and credential options to a command."""
    command = credential_options(command)
    return click.option(
        "--endpoints",
        envvar="HOLDFAST_ENDPOINTS",
        default=ENDPOINTS_DEFAULT,
        show_envvar=True,
        metavar="URLS",
        help="Comma-separated URLs of any of the nodes (default: the cluster of `holdfast up`), or the URL of another "
        "store, such as sqlite:////path/locks.db or redis://host.",
    )(command)


def credential_options[CommandFunction: Callable[..., object]](
    command: CommandFunction,
) -> CommandFunction:
    """Add the TLS and credential options to a command.

    There is no option for the bearer token itself, because every user of a machine can read a process's arguments.
    """
    for name, keyword, variable, help_text in reversed(_CREDENTIAL_OPTIONS):
        command = _define_file_option(name, keyword, variable, help_text)(command)
    return command


def target_credential_options[CommandFunction: Callable[..., object]](
    command: CommandFunction,
) -> CommandFunction:
    """Add the TLS and credential options for a second cluster to a command."""
    for name, keyword, _, _ in reversed(_CREDENTIAL_OPTIONS):
        help_text = f"Like {name}, for a TARGET with credentials of its own."
        option = f"--target-{name.removeprefix('--')}"
        command = _define_file_option(option, _TARGET_PREFIX + keyword, None, help_text)(command)
    return command


def _define_file_option[CommandFunction: Callable[..., object]](
    name: str, keyword: str, variable: str | None, help_text: str
) -> Callable[[CommandFunction], CommandFunction]:
    return click.option(
        name,
        keyword,
        envvar=variable,
        show_envvar=variable is not None,
        type=click.Path(exists=True, dir_okay=False),
        expose_value=False,
        callback=_record_credential,
        help=help_text,
    )


def _record_credential(context: click.Context, option: click.Parameter, value: str | None) -> None:
    if value is not None:
        keyword = option.name.removeprefix(_TARGET_PREFIX)
        group = _CREDENTIALS_META_KEY if keyword == option.name else _TARGET_META_KEY
        context.meta.setdefault(group, {})[keyword] = value


def require_intended_endpoints(endpoints: str) -> None:
    """Exit if the command is about to use its default cluster, although the application's variable may name another store."""
    source = click.get_current_context().get_parameter_source("endpoints")
    is_default = source is ParameterSource.DEFAULT and endpoints == ENDPOINTS_DEFAULT
    if is_default and os.environ.get("HOLDFAST_ADDRESS"):
        fail(
            "HOLDFAST_ADDRESS is set, but this command reads HOLDFAST_ENDPOINTS, and would ask the cluster of `holdfast up` "
            'instead; run `export HOLDFAST_ENDPOINTS="$HOLDFAST_ADDRESS"`, or give --endpoints',
            exit_codes.USAGE,
        )


def load_credentials() -> Credentials:
    """Load the credentials given to the current command, or exit if one of their files is unusable."""
    files = click.get_current_context().meta.get(_CREDENTIALS_META_KEY, {})
    return _build_credentials_or_exit(os.environ.get(ENV_BEARER), files)


def load_target_credentials() -> Credentials | None:
    """Load the credentials of a second cluster, which take nothing from those of the first. Return None if none is given."""
    files = click.get_current_context().meta.get(_TARGET_META_KEY)
    return None if files is None else _build_credentials_or_exit(None, files)


def _build_credentials_or_exit(token: str | None, files: dict[str, str]) -> Credentials:
    try:
        return build_credentials(token=token, **files)
    except ValueError as error:
        fail(str(error), exit_codes.USAGE)


def connect(endpoints: str, *, ttl: float = 10.0, owner: str | None = None) -> holdfast.AsyncClient:
    """Create a client for `endpoints`, or exit if the address is invalid, an in-memory store, or a missing SQL store."""
    client = _create_client(holdfast.connect, endpoints, ttl=ttl, owner=owner)
    client._cores.first.sessions.has_private_loop = True  # noqa: SLF001 - no option, as only the command needs it
    return client


def connect_blocking(
    endpoints: str,
    argument: str = "--endpoints",
    credentials: Credentials | None = None,
    *,
    may_be_missing: bool = False,
) -> holdfast.Client:
    """Create a blocking client for `endpoints`, or exit if the address is invalid, in-memory, or a missing SQL store.

    Messages call the address `argument`. `credentials` replaces those of the command. With `may_be_missing`, the caller looks
    for the store itself.
    """
    return _create_client(
        holdfast.connect_sync, endpoints, argument, credentials, may_be_missing=may_be_missing
    )


def _create_client[Result](
    create: Callable[..., Result],
    endpoints: str,
    argument: str = "--endpoints",
    credentials: Credentials | None = None,
    *,
    may_be_missing: bool = False,
    **options: object,
) -> Result:
    require_intended_endpoints(endpoints)
    if endpoints.strip().startswith("memory:"):
        fail(
            f"{argument}: in-memory locks are invisible to other processes; use a shared store such as sqlite:////path/locks.db",
            exit_codes.USAGE,
        )
    if not (may_be_missing or click.get_current_context().command.name in _STORE_CREATING_COMMANDS):
        require_existing_store(endpoints)
    _refuse_missing_relative_file(endpoints, argument)
    try:
        is_cluster = parse_store_address(endpoints) is None
        credentials = (credentials or load_credentials()) if is_cluster else Credentials()
        return create(endpoints, timeout=REQUEST_TIMEOUT_SECONDS, **options, **credentials.keywords)
    except (ValueError, ModuleNotFoundError, holdfast.HoldfastError) as error:
        fail(f"{argument}: {error}", exit_codes.USAGE)


def require_cluster_address(endpoints: str) -> None:
    """Exit with a usage error if `endpoints` names a store, such as SQLite or Redis, instead of a cluster.

    A malformed address is left for the caller to report.
    """
    try:
        is_store = parse_store_address(endpoints) is not None
    except ModuleNotFoundError:
        is_store = True  # a store whose extra is not installed
    except ValueError:
        return
    if is_store:
        fail(
            "--endpoints: this command needs the URLs of cluster nodes, not the URL of a store",
            exit_codes.USAGE,
        )


def find_store_kind(endpoints: str) -> str | None:
    """Return the kind of store that `endpoints` names, such as `sqlite`, or None for a cluster or an invalid address."""
    try:
        address = parse_store_address(endpoints)
    except ValueError, ModuleNotFoundError:
        return None
    return None if address is None else address.capabilities.store


def find_store_file(endpoints: str) -> Path | None:
    """Return the file of a SQLite address, or None for any other address."""
    address = parse_store_address(endpoints) if find_store_kind(endpoints) == "sqlite" else None
    return None if address is None else Path(read_sqlite_path(address.url))


def _refuse_missing_relative_file(endpoints: str, argument: str = "--endpoints") -> None:
    """Exit if `endpoints` is a relative SQLite path that leads to no file. The client's first call would be refused."""
    file = find_store_file(endpoints)
    address = None if file is None or file.exists() else parse_store_address(endpoints)
    if address is not None and address.creation_refusal is not None:
        fail(f"{argument}: {address.creation_refusal}", exit_codes.USAGE)


def require_existing_store(endpoints: str, argument: str = "--endpoints") -> None:
    """Exit if `endpoints` names a SQL store that does not exist or lacks tables. Connecting would create or migrate them."""
    if (file := find_store_file(endpoints)) is not None and not file.exists():
        fail(
            f"{argument}: there is no file {file}; check the path (an absolute one has four slashes: sqlite:////var/locks.db)",
            exit_codes.USAGE,
        )
    store = probe_store(endpoints)
    if store and store.found and (lack := store.describe_missing(mask_passwords(endpoints))):
        fail(lack, exit_codes.FAILED)
    if store and not store.found:
        fail(
            f"{argument}: there is no store in {mask_passwords(endpoints)}; check the address, or create the store with "
            "`holdfast lock KEY true`",
            exit_codes.USAGE,
        )


def announce_new_store(endpoints: str) -> None:
    """Print a notice if `endpoints` names a SQL store that is about to be created, because the address may be mistyped."""
    _refuse_missing_relative_file(endpoints)
    if (file := find_store_file(endpoints)) is not None and not file.exists():
        print_warning(f"there is no file {file} yet; creating a new store")
    elif (store := probe_store(endpoints)) and not store.found:
        print_warning(f"there is no store in {mask_passwords(endpoints)} yet; creating a new one")


def probe_store(endpoints: str) -> Presence | None:
    """Return which of Holdfast's objects a SQL database has, or None for another store or if it cannot be queried."""
    address = parse_store_address(endpoints) if find_store_kind(endpoints) in SQL_STORES else None
    if address is None:
        return None
    try:
        from holdfast.stores.sql import presence

        return presence.probe_store(address, find_store_file(endpoints))
    except ModuleNotFoundError, ValueError:  # `connect` explains these
        return None


def connect_cluster(endpoints: str) -> holdfast.AsyncClient:
    """Create a client for a command that works only against a cluster."""
    require_cluster_address(endpoints)
    return connect(endpoints)


def call_client_or_exit[Result](
    endpoints: str, call: Callable[[holdfast.AsyncClient], Awaitable[Result]]
) -> Result:
    """Connect, make one client call and return its result, or print the error and exit."""

    async def connect_and_call() -> Result:
        async with connect(endpoints) as client:
            return await call(client)

    return run_coroutine_or_exit(connect_and_call())
