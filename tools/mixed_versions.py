"""An upgrade from an older checkout to this one, with the real programs of both, node by node, under load.

    git worktree add /tmp/older <commit>
    python tools/mixed_versions.py /tmp/older

Three nodes of the older version take snapshots all the time; one client holds a lock throughout, another takes and releases one
as fast as it can, and a third leaves done records, keys in doubt and unclean ends. Each node is stopped with SIGTERM and
started with this version. Once every node has a store, each is restarted and must know all these records. So must a cluster that
is restored from a backup of the older version. Then a node goes back to the older version, which must refuse the raised level.

The dependencies of both versions must be installed in this environment.

One line a step, with the longest time between two grants; the exit code is 0 if nothing was lost and tokens only rose.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from signal import Signals
from typing import Any, Final

import aiohttp

import holdfast
from holdfast.runtime.clock import BootClock
from holdfast_coordinator.config import load
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.offline import backups

SETTINGS: Final = "snapshots: {after_entries: 100, keep_entries: 5}"
GRANTS_BETWEEN: Final = 150
"""Before each step: enough entries for a snapshot."""
WITHIN_SECONDS: Final = 120.0
READS_AT_ONCE: Final = 32
DAY_MS: Final = 86_400_000


class Mixed(LocalCluster):
    """`older`: the nodes that run the programs of the other checkout."""

    def __init__(self, directory: Path, checkout: Path, settings: str = SETTINGS) -> None:
        super().__init__(directory, settings=settings)
        self.older = set(self.names)
        self._path = f"{checkout}/client:{checkout}/coordinator"

    def build_command(self, name: str) -> Sequence[str]:
        older = ("env", f"PYTHONPATH={self._path}") if name in self.older else ()
        return (*older, *super().build_command(name))


class Records:
    """Leaves done records, keys in doubt and unclean ends, and verifies them."""

    def __init__(self, cluster: LocalCluster, http: aiohttp.ClientSession) -> None:
        self.expected: dict[str, tuple[int, str | None, str | None]] = {}
        """By key: the token of its last hold, how it is closed, and its result."""
        self._cluster = cluster
        self._http = http

    async def leave_until_cancelled(self) -> None:
        """Leave one record after the other, through any node."""
        session = "mixed-versions-" + "0" * 20
        await self._post("sessions", {"session": session, "ttl_ms": DAY_MS})
        for number in itertools.count(1):
            key, by = f"records/{number}", ("done", "done", "in_doubt", None)[number % 4]
            request = {"key": key, "session": session, "request_id": number, "settled": number - 1}
            terms = {"on_unclean": "refuse"} if by == "in_doubt" else {}
            token, result = (await self._post("locks/acquire", request | terms))["token"], None
            if by == "done":
                result = f"receipt {number}"
                await self._post(
                    "locks/complete",
                    {"session": session, "token": token, "result": result, "retain_ms": DAY_MS},
                )
            else:
                await self._post(
                    "locks/force-release",
                    {"key": key, "token": token, "reason": "hung", "operator": "tool"},
                )
            self.expected[key] = (token, by, result)

    async def _post(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        async with asyncio.timeout(WITHIN_SECONDS):
            for name in itertools.cycle(self._cluster.names):
                with contextlib.suppress(aiohttp.ClientError):
                    url = f"{self._cluster.url(name)}/v1/{path}"
                    async with self._http.post(url, json=body) as response:
                        answer: dict[str, Any] = await response.json(content_type=None)
                    if response.status < 300:
                        break
                    if response.status < 500:
                        raise RuntimeError(f"{path} was refused: {answer}")
                await asyncio.sleep(0.02)
        return answer

    async def verify(self, url: str, keys: list[str], subject: str) -> bool:
        """Return whether the node at `url` knows the records of `keys`, and report it."""
        wrong = []

        async def verify_key(key: str) -> None:
            async with self._http.get(f"{url}/v1/locks", params={"key": key}) as response:
                lock = await response.json(content_type=None)
            previous, closed = lock["previous"] or {}, lock["closed"] or {}
            found = (previous or closed).get("token"), closed.get("by"), closed.get("result")
            if found != self.expected[key] or not (closed or previous.get("ended") == "forced"):
                wrong.append(key)

        for first in range(0, len(keys), READS_AT_ONCE):
            await asyncio.gather(*map(verify_key, keys[first : first + READS_AT_ONCE]))
        say(
            f"{subject} knows {len(keys) - len(wrong)} of {len(keys)} records {' '.join(wrong[:5])}".strip()
        )
        return not wrong


class Worker:
    """Takes and releases one lock, and notes tokens and the time between grants."""

    def __init__(self, client: holdfast.AsyncClient) -> None:
        self.tokens: list[int] = []
        self.longest = 0.0
        self._client = client
        self._clock = BootClock()
        self._last = self._clock.now()

    async def work(self) -> None:
        while True:
            try:
                async with self._client.lock("worked", wait=5) as grant:
                    self.tokens.append(grant.token)
                    now = self._clock.now()
                    self.longest, self._last = max(self.longest, now - self._last), now
            except (holdfast.NotAcquired, holdfast.Unreachable, holdfast.UnknownOutcome):
                continue

    async def some_more(self) -> float:
        """The longest time between two grants since the last call."""
        goal = len(self.tokens) + GRANTS_BETWEEN
        async with asyncio.timeout(WITHIN_SECONDS):
            while len(self.tokens) < goal:  # noqa: ASYNC110 - other processes decide
                await asyncio.sleep(0.02)
        longest, self.longest = self.longest, 0.0
        return longest


def say(sentence: str) -> None:
    sys.stdout.write(f"{sentence}\n")
    sys.stdout.flush()


async def is_backup_whole(backup: Path, records: Records, keys: list[str]) -> bool:
    """Restore a backup into a new cluster of this version, and verify the records of `keys` there."""

    def restore(config_path: Path) -> None:
        backups.restore(backup, load(config_path, {}), (), keep_holds=False)

    directory = backup.parent / "restored"
    async with LocalCluster(
        directory, nodes=1, settings="incarnation: 1", before_start=restore
    ) as restored:
        return await records.verify(
            restored.url("n1"), keys, "the restored backup of the older version"
        )


async def upgrade(directory: Path, checkout: Path) -> bool:
    cluster = Mixed(directory, checkout)
    lost: list[holdfast.Grant] = []
    async with (
        cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=20.0, on_lost=lost.append) as client,
        client.lock("held through it all") as grant,
    ):
        worker = Worker(client)
        working = asyncio.ensure_future(worker.work())
        records = Records(cluster, http)
        recording = asyncio.ensure_future(records.leave_until_cancelled())
        await worker.some_more()
        backed_up = list(records.expected)
        async with http.post(f"{cluster.url('n1')}/v1/cluster/backup") as response:
            (directory / "backup").write_bytes(await response.read())
        for name in cluster.names:
            await cluster.kill(name, Signals.SIGTERM)
            cluster.older.discard(name)
            await cluster.start(name)
            gap = await worker.some_more()
            say(f"{name} runs this version; the longest time between two grants was {gap:.2f} s")
        async with asyncio.timeout(WITHIN_SECONDS):
            while not all(any(cluster.data_dir(n).glob("store-*[0-9]")) for n in cluster.names):
                await worker.some_more()
        if not recording.cancel():
            recording.result()
        are_whole = []
        for name in cluster.names:
            await cluster.kill(name)
            await cluster.start(name)
            subject = f"{name}, restarted on its store,"
            are_whole.append(
                await records.verify(cluster.url(name), list(records.expected), subject)
            )
        are_whole.append(await is_backup_whole(directory / "backup", records, backed_up))
        await worker.some_more()
        reports = await client.reports()
        levels = [
            r.raw["format_levels"] for r in reports.values() if isinstance(r, holdfast.NodeReport)
        ]
        say(f"format levels: {levels}")
        name = cluster.names[0]
        await cluster.kill(name, Signals.SIGTERM)
        cluster.older.add(name)
        await cluster.start_without_waiting(name)
        if any(each["current"] > 1 for each in levels):
            status = await asyncio.wait_for(cluster.wait_for_exit(name), WITHIN_SECONDS)
            say(f"{name} went back and ended with {status}: {cluster.log(name).splitlines()[-1]}")
        gap = await worker.some_more()
        say(f"the others go on; the longest time between two grants was {gap:.2f} s")
        working.cancel()
        is_good = not lost and grant.remaining() > 0 and worker.tokens == sorted(set(worker.tokens))
        say(
            "no lock was lost, and tokens only rose"
            if is_good
            else "A LOCK WAS LOST, OR A TOKEN FELL"
        )
        return is_good and all(are_whole)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("older", type=Path, help="a checkout of the older version")
    options = parser.parse_args()
    os.environ.pop("PYTHONPATH", None)
    with tempfile.TemporaryDirectory() as directory:
        return 0 if asyncio.run(upgrade(Path(directory), options.older.resolve())) else 1


if __name__ == "__main__":
    sys.exit(main())
