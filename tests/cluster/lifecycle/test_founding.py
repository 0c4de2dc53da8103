"""Tests of `holdfast found` against real nodes."""

from __future__ import annotations

import asyncio
import shutil

import aiohttp
import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from kit.command import holdfast_command
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)


async def found(cluster, *options):
    words = ("found", "--endpoints", cluster.url("n1"), *options)
    return await asyncio.to_thread(CliRunner().invoke, command, words)


async def start_empty(cluster, *names):
    for name in names:
        if name in cluster.running:
            await cluster.kill(name)
    for name in names:
        shutil.rmtree(cluster.data_dir(name))
        (cluster.directory / f"{name}.log").unlink()
        await cluster.start_without_waiting(name)
    await until(lambda: all("not_ready" in cluster.log(name) for name in names), seconds_max=60)


async def begin_founding(cluster, name):
    async with aiohttp.request("POST", f"{cluster.url(name)}/v1/cluster/founding") as response:
        return response.status


async def test_interrupted_founding_in_place_of_a_restore_charges_nobody_twice(new_cluster):
    charges = []

    async def find(order: str) -> str:
        return order if order in charges else holdfast.NOT_DONE

    async def deliver(seconds=60):
        async with holdfast.connect(cluster.endpoints, timeout=seconds) as hf:

            @hf.once("pay/{order}", recover=find, verify=True)
            async def charge(order: str) -> str:
                charges.append(order)
                return order

            return await charge("1")

    async with new_cluster() as cluster:
        await deliver()
        await cluster.stop()
        await start_empty(cluster, "n1", "n2")
        missing = await found(cluster, "--wait", "0.1")
        assert (missing.exit_code, cluster.url("n3") in missing.stderr) == (69, True)
        assert "an operator ran" not in cluster.log("n1")

        await start_empty(cluster, "n3")
        with pytest.raises(holdfast.HoldfastError, match=r"holdfast restore.*holdfast found"):
            await deliver(seconds=1)
        async with aiohttp.request("GET", f"{cluster.url('n1')}/readyz") as response:
            assert "holdfast found" in await response.text()
        assert await begin_founding(cluster, "n1") == 200
        await cluster.kill("n1")
        await cluster.start_without_waiting("n1")
        result, _ = await asyncio.gather(found(cluster), deliver())
        assert (result.exit_code, charges) == (0, ["1"]), result.output

        await cluster.kill("n3")
        async with aiohttp.request("GET", f"{cluster.url('n1')}/v1/cluster/node") as response:
            assert (await response.json())["refused_directories"] == {}
        await start_empty(cluster, "n3")
        await until(lambda: "refuses this node" in cluster.log("n3"))
        assert await begin_founding(cluster, "n3") == 409


async def test_founding_happens_once_and_a_restart_does_not_renew_its_period(new_cluster):
    async with new_cluster(nodes=1) as cluster:
        (cluster.directory / "env.sh").touch()
        bundle = ("--config", str(cluster.config_path))
        await start_empty(cluster, "n1")
        assert (await found(cluster, *bundle)).exit_code == 0
        again = await found(cluster, *bundle)
        assert (again.exit_code, "already belongs" in again.stderr) == (1, True)
        async with holdfast.connect(cluster.endpoints) as hf:
            assert [each.operator for each in await hf.verification_periods()] == ["holdfast found"]
            for name in ("doctor", "verification"):
                _, output = await holdfast_command(name, "--endpoints", cluster.url("n1"))
                shown = " ".join(output.split())
                assert "the cluster is new" in shown
                assert "end the period now" in shown
                assert "is missing" not in shown
            await until(lambda: "the cluster is new" in cluster.log("n1"))
            assert "may be missing" not in cluster.log("n1")
            await hf.end_verification(reason="the first cluster", operator="Ada")
            await cluster.kill("n1")
            await cluster.start("n1")
            assert await hf.verification_periods() == []

        text = cluster.config_path.read_text()
        for setting, reason in (
            ("", "install.sh --restore FILE"),
            ("incarnation: 1", "only `holdfast restore`"),
            ("secret: ${THE_CLUSTER_SECRET}", "placeholder"),
        ):
            cluster.config_path.write_text(f"{text}\n{setting}\n")
            await start_empty(cluster, "n1")
            refused = await found(cluster, *bundle)
            assert (refused.exit_code, reason in refused.stderr) == (1, True), refused.output


async def test_second_founding_refuses_a_running_worker_and_displaces_no_backup(new_cluster):
    charges = []
    async with new_cluster(nodes=1) as cluster, holdfast.connect(cluster.endpoints) as hf:

        @hf.once("pay/{order}")
        async def charge(order: str) -> None:
            charges.append(order)

        async def back_up():
            words = ("backup", str(file), "--endpoints", cluster.endpoints)
            return await asyncio.to_thread(CliRunner().invoke, command, words)

        await charge("1")
        file = cluster.directory / "nightly"
        assert [(await back_up()).exit_code for _ in range(2)] == [0, 0]
        with_records = file.read_bytes()
        await start_empty(cluster, "n1")
        assert (await found(cluster)).exit_code == 0
        assert "kept as" in (await back_up()).stderr
        assert [each.read_bytes() for each in file.parent.glob("nightly.*")] == [with_records]
        with pytest.raises(holdfast.ClusterReplaced):
            await charge("1")
        refused = await back_up()
        assert (refused.exit_code, "may lack the records" in refused.stderr) == (1, True)
    assert charges == ["1"]
