"""A Node worker outlives its cluster, and an empty one takes the address."""

import asyncio
from subprocess import PIPE

import pytest

import holdfast
from kit.disasters import found_again


@pytest.mark.parametrize(
    ("token", "settings"),
    [("", ""), ("a-token-of-the-workers", ""), ("", "format_level_max: 8")],
    ids=["one client", "a client for each message", "nodes without an id"],
)
async def test_worker_is_refused_by_an_empty_cluster_until_an_operator_accepts_it(
    project, new_cluster, token, settings
):
    async with new_cluster(nodes=1) as cluster:
        worker = await asyncio.create_subprocess_exec(
            "node",
            project / "payer.mjs",
            cluster.endpoints,
            token,
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
        )

        async def deliver(order):
            worker.stdin.write(b"%d\n" % order)
            return (await asyncio.wait_for(worker.stdout.readline(), 60)).decode().strip()

        try:
            assert [await deliver(1), await deliver(1)] == ["charged", "duplicate"]
            await found_again(cluster, settings)
            assert [await deliver(1), await deliver(2)] == ["ClusterReplaced"] * 2
            async with holdfast.connect(cluster.endpoints) as operator:
                await operator.start_verification(reason="no backup", operator="olga")
            assert [await deliver(2), await deliver(2)].count("charged") == 1
        finally:
            if worker.returncode is None:
                worker.kill()
            _, errors = await worker.communicate()
        assert errors.count(b"records are missing, and fences began again") == 1
