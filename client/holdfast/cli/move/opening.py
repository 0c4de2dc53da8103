"""Opens the stores that the arguments of `holdfast move` and `holdfast unseal` name."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from urllib.parse import urlsplit

from holdfast.cli import connection, exit_codes
from holdfast.cli.move.moving_store import MovingStore
from holdfast.cli.output import fail
from holdfast.cli.records.record_transfer import CLUSTER_BATCHES_IN_FLIGHT, RequestPool
from holdfast.stores.address import parse_store_address
from holdfast.stores.connection.credentials import Credentials
from holdfast.stores.connection.endpoints import parse_endpoints
from holdfast.table.portable import MOVE_ADDRESS_BYTES_MAX


@contextlib.contextmanager
def open_store(
    address: str, argument: str, credentials: Credentials | None = None
) -> Iterator[MovingStore]:
    """Connect to `address`, the value of the command's `argument`, or exit. A missing store is created by the first call."""
    kind = connection.find_store_kind(address)
    if kind == "redis":
        fail(
            f"{argument}: Redis has no records, and cannot be sealed. To change from or to Redis, see docs/guide/fencing.md, "
            "'Another store under the same resource'",
            exit_codes.USAGE,
        )
    client = connection.connect_blocking(address, argument, credentials, may_be_missing=True)
    parsed = parse_store_address(address)
    fence_floor = 0 if parsed is None else parsed.fence_floor
    with RequestPool(client, CLUSTER_BATCHES_IN_FLIGHT if kind is None else 1) as pool:
        yield MovingStore(
            name_store(address), pool, is_cluster=kind is None, fence_floor=fence_floor
        )


def name_store(address: str) -> str:
    """Return where the valid `address` leads, without its login and options. Workers' errors and the other store get this name."""
    store = parse_store_address(address)
    if (file := connection.find_store_file(address)) is not None:
        name = f"sqlite:///{file.resolve()}"
    elif store is not None:
        from holdfast.stores.sql.presence import format_location

        name = format_location(store)
    else:
        nodes = map(urlsplit, parse_endpoints(address))
        name = ",".join(f"{each.scheme}://{each.netloc.rpartition('@')[2]}" for each in nodes)
    return name.encode(errors="replace")[:MOVE_ADDRESS_BYTES_MAX].decode(errors="ignore")


def is_missing(address: str) -> bool:
    """Return whether `address` names a SQL store that does not exist yet."""
    if (file := connection.find_store_file(address)) is not None and not file.exists():
        return True
    presence = connection.probe_store(address)
    return presence is not None and not presence.found
