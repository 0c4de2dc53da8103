"""Tests that remove or damage each kind of file in a data directory, on one node or all, running or stopped.

By default each kind of file gets one of these cases; `HOLDFAST_TEST_ALL_FILE_FAULTS=1` runs all of them, which takes
about twenty minutes.
"""

import asyncio
import itertools
import os
import re
import shutil
import signal
from contextlib import closing

import aiohttp
import pytest

import holdfast
from holdfast_coordinator.local_cluster import LocalClusterError
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.verification import read_verified_journal
from kit.command import run
from kit.nodes import leader_of
from kit.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(300)]

RAFT_STATE = {
    "journal-*.segment": "flipped all running",
    "vote": "removed all stopped",
    "peers": "flipped one stopped",
}
"""The kinds that only the memory of a running node can replace, each with its default case."""
RECORDS = {
    "snapshot-*": "removed one stopped",
    "store-*/records/*.sst": "flipped all stopped",
    "store-*/records/MANIFEST-*": "removed one running",
    "store-*/order/*.sst": "emptied one stopped",
    "store-*/order/MANIFEST-*": "flipped one stopped",
}
"""The kinds of which one copy must be left."""
DISPENSABLE = {
    "members": "flipped all stopped",
    "identity.json": "flipped all stopped",
    "boot": "removed all stopped",
    "lock": "removed all stopped",
    "runs": "removed all stopped",
    "evidence": "removed all running",
    "limits": "flipped all stopped",
    "initial-limits": "removed all stopped",
    "store-*/*/CURRENT": "emptied all stopped",
    "store-*/*/rocksdict-config.json": "flipped all stopped",
    "store-*/history/*.sst": "removed all stopped",
    "store-*/history/MANIFEST-*": "flipped one stopped",
    "store-*/history/CATALOG": "emptied one stopped",
}
KINDS = RAFT_STATE | RECORDS | DISPENSABLE
CASES = [(kind, *case.split()) for kind, case in KINDS.items()]
if os.environ.get("HOLDFAST_TEST_ALL_FILE_FAULTS"):
    CASES = list(
        itertools.product(
            KINDS, ("removed", "flipped", "emptied"), ("one", "all"), ("running", "stopped")
        )
    )
CASES += [(kind, "removed", "all", "stopping") for kind in ("journal-*.segment", "snapshot-*")]
PAYMENTS = 300  # enough events for a table file of the history


async def pay(cluster, count, names):
    async with holdfast.connect(
        [cluster.url(name) for name in names], ttl=60, timeout=60
    ) as client:

        @client.once("payments/{order}")
        async def charge(order):
            return os.urandom(20).hex()

        return await asyncio.gather(*map(charge, range(count)))


@pytest.fixture(scope="module")
def prepared(runner, new_shared_cluster):
    """Provide a stopped cluster, with a copy of its data in `intact`, and the receipts of its payments.

    The last payments are only in the journal, not in a snapshot.
    """
    cluster = new_shared_cluster(settings="snapshots: {keep_entries: 1, scrub_seconds: 1}")

    async def prepare():
        async with cluster, aiohttp.ClientSession() as http:
            await pay(cluster, PAYMENTS - 10, cluster.names)
            for name in cluster.names:
                async with http.post(f"{cluster.url(name)}/v1/cluster/backup") as response:
                    await response.read()
            return await pay(cluster, PAYMENTS, cluster.names)

    receipts = runner.run(prepare())
    shutil.copytree(cluster.directory / "data", cluster.directory / "intact")
    return cluster, receipts


def test_every_file_of_a_real_data_directory_is_of_a_known_kind(prepared):
    directory = prepared[0].directory / "intact" / "n1"
    known = {path for kind in KINDS for path in directory.glob(kind)}
    assert {path for path in directory.rglob("*") if path.is_file()} == known


def test_lost_identity_boot_counter_and_lock_admit_no_stranger_and_repeat_no_boot(
    prepared, tmp_path
):
    path = shutil.copytree(prepared[0].directory / "intact" / "n1", tmp_path / "n1")
    before = read_verified_journal(path)
    for name in ("identity.json", "boot"):
        (path / name).unlink()
    assert read_verified_journal(path, rescue=True).entries == before.entries
    for cluster, node in ((before.cluster, "n2"), ("other", "n1")):
        with pytest.raises(EngineFailure, match="has no identity"):
            DataDirectory.open(path, cluster=cluster, node=node)
    with closing(DataDirectory.open(path, cluster=before.cluster, node="n1")) as opened:
        assert (opened.id, opened.boot > before.boots) == (before.directory_id, True)
        (path / "lock").unlink()
        with pytest.raises(EngineFailure, match="in use"):
            DataDirectory.open(path, cluster=before.cluster, node="n1")


@pytest.mark.parametrize("case", CASES, ids=" ".join)
def test_lost_file_costs_no_receipt_and_needs_an_operator_only_if_it_is_irreplaceable(
    runner, prepared, case
):
    cluster, receipts = prepared
    shutil.rmtree(cluster.directory / "data")
    shutil.copytree(cluster.directory / "intact", cluster.directory / "data")
    for log in cluster.directory.glob("*.log"):
        log.unlink()
    try:
        runner.run(check_case(cluster, receipts, *case))
    finally:
        runner.run(cluster.stop())


def damage_files(directory, kind, harm):
    paths = list(directory.glob(kind))
    assert paths
    for path in paths:
        if harm == "removed":
            path.unlink()
        elif harm == "emptied":
            os.truncate(path, 0)
        else:
            with path.open("r+b", buffering=0) as file:
                offset = min(path.stat().st_size * 3 // 4, 200)
                os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)


async def wait_for_whole_scrub(cluster, name, http):
    async def count_passes():
        async with http.get(f"{cluster.url(name)}/metrics") as response:
            return float(re.search(r"(?m)^\w*scrub_passes\S* (\S+)", await response.text())[1])

    before = await count_passes()
    await until(count_passes, lambda passes: passes >= before + 2)


async def check_case(cluster, receipts, kind, harm, scope, state):
    victims = cluster.names if scope == "all" else cluster.names[:1]
    is_in_memory = kind == "snapshot-*" and state != "stopped"
    are_records_lost = kind in RECORDS and scope == "all" and not is_in_memory
    async with aiohttp.ClientSession() as http:
        if state != "stopped":
            await cluster.start(*cluster.names)
            victims = victims if scope == "all" else [await leader_of(cluster, http)]
        for name in victims:
            damage_files(cluster.data_dir(name), kind, harm)
        if state == "stopping":
            await cluster.stop()
        if state == "running" and not are_records_lost:
            await asyncio.gather(*(wait_for_whole_scrub(cluster, name, http) for name in victims))
            assert await pay(cluster, PAYMENTS, victims) == receipts
            await asyncio.gather(*(cluster.kill(name, signal.SIGKILL) for name in victims))
    for name in set(cluster.names) - set(cluster.running):
        await cluster.start_without_waiting(name)
    file_name = (
        kind.replace("-*.segment", "").replace("snapshot-*", "snapshot").replace("*", r"\d+")
    )
    if are_records_lost:
        await until(lambda: re.search(file_name, cluster.log("n1")))
        async with holdfast.connect(cluster.url("n1"), timeout=0.5) as client:

            @client.once("payments/0", wait=0)
            async def charge():
                pytest.fail("a done payment was granted again")

            with pytest.raises(holdfast.HoldfastError):
                await charge()
        return
    for name in victims:
        try:
            await cluster.wait_ready(name)
        except LocalClusterError:
            assert kind in RAFT_STATE
            assert state == "stopped"
            assert await asyncio.wait_for(cluster.wait_for_exit(name), 1) == 2
            assert re.search(f"cannot start: .*{file_name}.*backup --data-dir", cluster.log(name))
    if cluster.running:
        serving = set(victims) & set(cluster.running) or cluster.running
        assert await pay(cluster, PAYMENTS, serving) == receipts
    else:
        await check_rescue(cluster, receipts, kind)


async def check_rescue(cluster, receipts, kind):
    """Check the recommended rescue of a cluster in which no node starts, beginning with a backup of a data directory."""
    backup, config = cluster.directory / "data" / "rescue", cluster.config_path.read_text()
    result = await asyncio.to_thread(run, "backup", "--data-dir", cluster.data_dir("n1"), backup)
    if kind.startswith("journal"):
        assert "rescues the snapshot" in result.stderr
        return
    assert result.exit_code == 0, result.stderr
    for name in cluster.names:
        shutil.rmtree(cluster.data_dir(name))
    try:
        cluster.config_path.write_text(config + "incarnation: 2\n")
        result = await asyncio.to_thread(
            run, "restore", backup, "--holds", "drop", "--config", cluster.config_path
        )
        assert result.exit_code == 0, result.stderr
        await cluster.start(*cluster.names)
        assert await pay(cluster, PAYMENTS, cluster.names) == receipts
    finally:
        cluster.config_path.write_text(config)
