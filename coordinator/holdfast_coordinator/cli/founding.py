"""The steps of `holdfast found`, which creates a cluster: check the empty nodes, tell each to start, and wait for the cluster.

No node votes before all have started, so an interruption leaves no partial cluster. The command first records the nodes' data
directories in a file. A repeated command therefore continues with the same directories, and refuses any other directory.
"""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Final

from holdfast.cli import exit_codes
from holdfast.cli.cluster import admin_api
from holdfast.cli.cluster.admin_api import AdminRequest, AdminRequestError
from holdfast.cli.output import fail, print_notice
from holdfast.protocol.cluster.administration import FoundingStatus
from holdfast.protocol.decoding import decode_response
from holdfast_coordinator.bundles import FOUNDING_RECORD_FILE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence
    from pathlib import Path

    import aiohttp


POLL_SECONDS: Final = 0.2
"""The pause between two requests to a node that is starting."""

_READ: Final = AdminRequest("GET", "/cluster/founding", is_idempotent=True)
_BEGIN: Final = AdminRequest("POST", "/cluster/founding", is_idempotent=True)


async def found_cluster(urls: Sequence[str], config_path: Path | None, seconds: float) -> list[str]:
    """Create a cluster from the empty nodes at `urls` and return their names. On failure, print the reason and exit."""
    async with admin_api.open_http_session(admin_api.ADMIN_TIMEOUT_SECONDS) as http:
        try:
            nodes = await _check_nodes(http, urls, seconds)
        except AdminRequestError as error:
            fail(f"nothing was founded: {error}", error.exit_code)
        if config_path is not None:
            _record_founding(config_path.parent, nodes.values())
        try:
            deadline = asyncio.get_running_loop().time() + seconds
            for url in nodes:
                await _ask(http, url, _BEGIN, deadline)
            for url in nodes:
                await _wait_until_ready(http, url, deadline)
        except AdminRequestError as error:
            fail(
                f"the founding is unfinished: {error}. Then run this command again", error.exit_code
            )
    return sorted(each.node for each in nodes.values())


async def _check_nodes(
    http: aiohttp.ClientSession, urls: Sequence[str], seconds: float
) -> dict[str, FoundingStatus]:
    """Return each node's status by URL. Raise `AdminRequestError` unless all the nodes can form one new cluster together."""
    deadline = asyncio.get_running_loop().time() + seconds

    async def check(url: str) -> FoundingStatus:
        status = await _ask(http, url, _READ, deadline)
        if status.obstacle is not None:
            raise AdminRequestError(status.obstacle, exit_codes.FAILED)
        return status

    nodes = {url: await check(url) for url in urls}
    first = nodes[urls[0]]
    _require_one_cluster(nodes.values())
    if sorted(each.node for each in nodes.values()) != sorted(first.nodes):
        nodes = {url: await check(url) for url in first.nodes.values()}
        _require_one_cluster([first, *nodes.values()])
    return nodes


def _require_one_cluster(nodes: Collection[FoundingStatus]) -> None:
    views = {f"{each.cluster} of {', '.join(sorted(each.nodes))}" for each in nodes}
    if len(views) > 1:
        raise AdminRequestError(
            f"the nodes expect different clusters ({'; '.join(sorted(views))}); start all with the same cluster.yml",
            exit_codes.FAILED,
        )


async def _ask(
    http: aiohttp.ClientSession, url: str, request: AdminRequest, deadline: float
) -> FoundingStatus:
    """Send a request to one node, and repeat it until the deadline while the node does not respond."""
    is_announced = False
    while True:
        try:
            body = await admin_api.send_to_cluster(http, [url], request)
            return decode_response(body, FoundingStatus)
        except AdminRequestError as error:
            if error.exit_code != exit_codes.UNREACHABLE:
                raise
            if asyncio.get_running_loop().time() >= deadline:
                detail = (
                    f"every node must respond, but {url} does not ({error.__cause__}); start it"
                )
                raise AdminRequestError(detail, error.exit_code) from error
        if not is_announced:
            print_notice(f"waiting for {url} to respond")
            is_announced = True
        await asyncio.sleep(POLL_SECONDS)


async def _wait_until_ready(http: aiohttp.ClientSession, url: str, deadline: float) -> None:
    while not (await _ask(http, url, _READ, deadline)).ready:
        if asyncio.get_running_loop().time() >= deadline:
            raise AdminRequestError(
                f"{url} does not serve yet; check in its log that the nodes reach each other's Raft ports, and have the "
                "same secret and limits",
                exit_codes.UNREACHABLE,
            )
        await asyncio.sleep(POLL_SECONDS)


def _record_founding(folder: Path, nodes: Iterable[FoundingStatus]) -> None:
    """Record the data directories of `nodes` in `folder`, if it is the operator's bundle. Exit if an earlier record differs."""
    path = folder / FOUNDING_RECORD_FILE
    record = "".join(sorted(f"{each.node} {each.directory}\n" for each in nodes)).encode()
    try:
        if path.exists() and path.read_bytes() != record:
            fail(
                f"nothing was founded: {path} records that this cluster was founded before, and an empty one would repeat "
                "finished work. Put the nodes' data directories back. If they are lost, run `install.sh --restore FILE` on "
                "each machine, or `holdfast restore`, which also works --without-backup. Delete the record only if no "
                "worker has ever used the cluster",
                exit_codes.FAILED,
            )
        if (folder / "env.sh").exists():
            partial = path.with_suffix(".partial")
            with partial.open("wb") as file:
                file.write(record)
                file.flush()
                os.fsync(file.fileno())
            partial.replace(path)
    except OSError as error:
        fail(
            f"nothing was founded: the founding cannot be recorded in {path} ({error.strerror}); make its folder writable",
            exit_codes.FAILED,
        )
