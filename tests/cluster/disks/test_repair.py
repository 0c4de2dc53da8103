"""Tests that real nodes with a damaged record store refuse clients, stay in the quorum and repair themselves."""

import asyncio
import json
import os
import shutil
import signal

import aiohttp
import pytest

import holdfast
from kit.command import holdfast_command
from kit.nodes import leader_of, readiness
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)

PAYMENTS = 40


def overwrite_first_block(data_dir):
    """Flip one bit in each file of done records, in place, so that a running node reads the damage."""
    for table in data_dir.glob("store-*[0-9]/records/*.sst"):
        with table.open("r+b") as file:
            byte = os.pread(file.fileno(), 1, 100)[0]
            os.pwrite(file.fileno(), bytes([byte ^ 1]), 100)


async def get(http, url):
    async with http.get(url) as response:
        return response.status, await response.text()


async def send_redis_command(address, command):
    reader, writer = await asyncio.open_connection(*address.split(":"))
    try:
        writer.write(command)
        return await reader.readline()
    finally:
        writer.close()


async def test_damaged_nodes_heal_and_no_payment_or_lock_is_lost(new_cluster):
    charges = []
    async with (
        new_cluster(redis=True, settings="snapshots: {keep_entries: 1}") as cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=120) as client,
    ):

        @client.once("payments/{number}")
        async def charge(number):
            charges.append(number)
            return os.urandom(20).hex()

        async def charge_all():
            return await asyncio.gather(*map(charge, range(PAYMENTS)))

        async def wait_for_repair(name):
            await until(lambda: "store_repaired" in cluster.log(name))
            await until(lambda: readiness(http, cluster.url(name)), lambda status: status == 200)

        receipts = await charge_all()
        async with client.lock("held") as grant:
            first = await leader_of(cluster, http)
            second, third = (name for name in cluster.names if name != first)
            for name in (first, second):
                async with http.post(f"{cluster.url(name)}/v1/cluster/backup") as snapshot:
                    await snapshot.read()

            # A read meets the damage on the leader, which is needed for the quorum.
            await cluster.kill(third)
            overwrite_first_block(cluster.data_dir(first))
            assert await charge_all() == receipts
            await wait_for_repair(first)

            # A node starts without its store while no peer runs.
            await cluster.kill(second)
            cluster.signal(first, signal.SIGSTOP)
            try:
                shutil.rmtree(next(cluster.data_dir(second).glob("store-*[0-9]")))
                await cluster.start_without_waiting(second)
                url = cluster.url(second)
                assert await readiness(http, url) == 503
                status, text = await get(http, f"{url}/v1/locks?key=payments/1&consistency=local")
                assert (status, "damaged" in text) == (503, True)
                metrics = (await get(http, f"{url}/metrics"))[1]
                assert "holdfast_store_damaged 1.0" in metrics
                assert "holdfast_locks_held" not in metrics
                reply = await until(
                    lambda: send_redis_command(
                        cluster.redis[second], b"*2\r\n$3\r\nGET\r\n$4\r\nheld\r\n"
                    ),
                    ignoring=(ConnectionError,),
                )
                assert reply.startswith(b"-LOADING this node's store is damaged")
                _, said = await holdfast_command("doctor", "--endpoints", url, "--seconds", 0.1)
                assert "the node serves no clients" in " ".join(said.split())
            finally:
                cluster.signal(first, signal.SIGCONT)
            await wait_for_repair(second)

            assert await charge_all() == receipts
            _, held = await get(http, f"{url}/v1/locks?key=held")
            assert [each["token"] for each in json.loads(held)["holders"]] == [grant.token]
        assert sorted(charges) == list(range(PAYMENTS))
        assert not any("node_failed" in cluster.log(name) for name in cluster.names)


@pytest.mark.parametrize("does_fault_pass", [True, False], ids=["passing fault", "whole journal"])
async def test_node_without_a_peer_resumes_from_its_own_files(new_cluster, does_fault_pass):
    settings = "snapshots: {keep_entries: 1}" if does_fault_pass else ""
    async with (
        new_cluster(nodes=1, settings=settings) as cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=120, timeout=60) as client,
    ):

        @client.once("payments/{number}")
        async def charge(number):
            return os.urandom(20).hex()

        async def charge_all(count):
            return [await charge(number) for number in range(count)]

        receipts = await charge_all(10)
        async with http.post(f"{cluster.url('n1')}/v1/cluster/backup") as snapshot:
            await snapshot.read()
        receipts.append(await charge(10))  # only the journal has this one
        for is_at_start in (False, True) if does_fault_pass else (False,):
            overwrite_first_block(cluster.data_dir("n1"))
            if is_at_start:
                await cluster.kill("n1")
                await cluster.start_without_waiting("n1")
            repeating = asyncio.create_task(charge_all(11))
            await until(lambda: readiness(http, cluster.url("n1")), lambda status: status == 503)
            if does_fault_pass:
                overwrite_first_block(cluster.data_dir("n1"))
            assert await repeating == receipts
        await until(lambda: "store_repaired" in cluster.log("n1"))
        assert "Traceback" not in cluster.log("n1")


async def test_directory_replaced_by_an_older_copy_under_a_running_node_loses_nothing(new_cluster):
    async with new_cluster(nodes=1) as cluster, holdfast.connect(cluster.endpoints) as client:

        @client.once("payments/{number}")
        async def charge(number):
            return os.urandom(20).hex()

        copy = shutil.copytree(cluster.data_dir("n1"), cluster.directory / "copy")
        shutil.rmtree(cluster.data_dir("n1"))
        await until(lambda: "put the directory back" in cluster.log("n1"))
        receipts = [await charge(0)]
        copy.rename(cluster.data_dir("n1"))
        await until(lambda: '"file_rewritten"' in cluster.log("n1"))
        receipts.append(await charge(1))
        await cluster.kill("n1")
        await cluster.start("n1")
        assert [await charge(0), await charge(1)] == receipts
