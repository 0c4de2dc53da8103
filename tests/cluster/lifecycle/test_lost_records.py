"""Tests of payments that are redelivered after a restore or a migration, when the provider no longer deduplicates."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import shutil
from pathlib import Path

import aiohttp
import pytest
import redis.asyncio
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from holdfast.table.portable import PortableDoubt, PortableRecord
from kit.nodes import leader_of
from kit.providers import OnceProvider
from kit.waiting import until

pytestmark = pytest.mark.timeout(240)

FORMATS = Path(__file__).parents[2] / "fixtures" / "formats"
POSTGRESQL_FLOOR = 18 * 10**12
PERIOD_LINE = "verification_period_running"


async def deliver(provider, cluster, orders, *, verify=True):
    async def charge(order: int) -> str:
        provider.charge(order)
        return f"receipt {order}"

    async def find(order: int) -> str | holdfast.NotDone:
        return (
            holdfast.NOT_DONE if provider.find(order) is holdfast.NOT_DONE else f"receipt {order}"
        )

    async with holdfast.connect(cluster.endpoints) as client:
        pay = client.once("pay/{order}", recover=find, verify=verify)(charge)
        assert [await pay(each) for each in orders] == [f"receipt {each}" for each in orders]


async def run(*arguments, exit_code=0):
    result = await asyncio.to_thread(CliRunner().invoke, command, list(map(str, arguments)))
    assert result.exit_code == exit_code, result.output
    return result


async def lose_data(cluster, incarnation):
    """Kill the nodes, move their data away, set the incarnation in the config, and return the data's new location."""
    for name in cluster.running:
        await cluster.kill(name)
    old = cluster.directory.parent / "old"
    shutil.rmtree(old, ignore_errors=True)
    cluster.data_dir("n1").parent.rename(old)
    set_option(cluster, "incarnation", incarnation)
    return old


def set_option(cluster, name, value):
    others = re.sub(rf"(?m)^{name}:.*\n", "", cluster.config_path.read_text())
    cluster.config_path.write_text(f"{others}{name}: {value}\n")


async def restore(cluster, *source):
    result = await run("restore", *source, "--config", cluster.config_path)
    assert "verification period" in result.stderr
    await cluster.start(*cluster.names)


async def test_redelivery_after_each_kind_of_restore_charges_nobody_twice(tmp_path, new_cluster):
    """Payments that are delivered again after a restore must not be charged twice, even if their results were lost.

    With the `verify` option, the handler asks the payment provider before it charges. Without that option, it is refused.
    The last step is a control: once the period has ended, a payment whose stored result was lost is charged again.
    """
    provider, file = OnceProvider(), tmp_path / "the.backup"
    async with new_cluster(tmp_path / "cluster", nodes=1) as cluster:
        await deliver(provider, cluster, range(3))
        await run("backup", "--endpoints", cluster.endpoints, file)
        await deliver(provider, cluster, range(6))
        assert len(provider.searches) == 6
        assert PERIOD_LINE not in cluster.log("n1")

        await lose_data(cluster, 1)
        await restore(cluster, file, "--holds", "drop")
        await deliver(provider, cluster, range(8))
        assert len(provider.searches) == 6 + 5
        await until(lambda: PERIOD_LINE in cluster.log("n1"))

        async with holdfast.connect(cluster.endpoints) as client:
            await client.end_verification(reason="all redelivered", operator="olga")
        await until(lambda: "verification_period_ended" in cluster.log("n1"))
        await cluster.kill("n1")
        await run("backup", "--data-dir", cluster.data_dir("n1"), tmp_path / "survivor.backup")
        provider.charge(8)  # by the majority, after this node was cut off
        await lose_data(cluster, 2)
        await restore(cluster, tmp_path / "survivor.backup", "--holds", "keep")
        await deliver(provider, cluster, range(10))

        await lose_data(cluster, 3)
        await restore(cluster, "--without-backup")
        await deliver(provider, cluster, range(1, 12))
        assert sorted(provider.charges) == list(range(12))
        with pytest.raises(holdfast.RecordsLost, match="after a restore"):
            await deliver(provider, cluster, [0], verify=False)
        async with holdfast.connect(cluster.endpoints) as client:
            await client.end_verification(reason="too early", operator="olga")
        await deliver(provider, cluster, [0], verify=False)
        assert provider.charges.count(0) == 2


@pytest.mark.release
async def test_seal_needs_format_level_13_and_outlasts_a_crash_and_a_restore(tmp_path, new_cluster):
    left, file = holdfast.MoveState("m1", "left", "postgresql://db/locks", "olga"), tmp_path / "b"

    async def seal():
        async with holdfast.connect(cluster.endpoints) as client:
            return await client.change_move(None, left)

    async def check_is_sealed():
        with pytest.raises(holdfast.Sealed):
            await deliver(provider, cluster, [0])
        status = await run("status", "--endpoints", cluster.endpoints)
        assert "have moved to postgresql://db/locks" in " ".join(status.stdout.split())

    provider = OnceProvider()
    async with new_cluster(
        tmp_path / "cluster", nodes=1, settings="format_level_max: 12"
    ) as cluster:
        await deliver(provider, cluster, [0])
        with pytest.raises(holdfast.Refused, match="until every node of the cluster runs this"):
            await seal()
        await cluster.kill("n1")
        set_option(cluster, "format_level_max", 13)
        await cluster.start("n1")
        assert await seal() == left

        await cluster.kill("n1")
        await cluster.start("n1")
        await check_is_sealed()

        await run("backup", "--endpoints", cluster.endpoints, file)
        await lose_data(cluster, 1)
        await restore(cluster, file, "--holds", "drop")
        await check_is_sealed()
        doctor = await run(
            "doctor", "--endpoints", cluster.endpoints, "--seconds", 0.1, exit_code=1
        )
        assert "BAD     seal: this store is sealed" in doctor.stdout


@pytest.mark.parametrize("folder", ["level-6/bdd2cd1", "level-7", "level-12/0.8.0"])
async def test_restore_of_an_older_format_level_lets_only_a_handler_with_a_lookup_run(
    tmp_path, new_cluster, folder
):
    provider, file = OnceProvider(), tmp_path / "the.backup"
    provider.charge(0)
    file.write_bytes(gzip.decompress((FORMATS / folder / "backup.gz").read_bytes()))

    def restore_before_start(config):
        arguments = ["restore", str(file), "--holds", "drop", "--config", str(config)]
        assert CliRunner().invoke(command, arguments).exit_code == 0

    async with new_cluster(
        tmp_path / "cluster", nodes=1, settings="incarnation: 1", before_start=restore_before_start
    ) as cluster:
        await deliver(provider, cluster, range(2))
        with pytest.raises(holdfast.RecordsLost):
            await deliver(provider, cluster, [2], verify=False)
        assert sorted(provider.charges) == list(range(2))

        await cluster.kill("n1")
        await run("backup", "--data-dir", cluster.data_dir("n1"), tmp_path / "newer.backup")
        await lose_data(cluster, 2)
        await restore(cluster, tmp_path / "newer.backup", "--holds", "drop")
        await deliver(provider, cluster, range(2), verify=False)
        async with holdfast.connect(cluster.endpoints) as client:
            assert (await client.read_lock("once/complete")).closed.result == "1"


async def test_import_survives_snapshots_restarts_a_leader_change_and_a_restore(
    tmp_path, new_cluster
):
    """Payment results that are imported from another store must survive restarts, a leader change and a restore.

    The import also raises the cluster's fencing tokens above those of the old store. They must stay that high, although
    the `incarnation` setting in cluster.yml, which normally determines their range, is still 0.
    """
    records = [
        PortableRecord(f"pay/{each}", None, f'"receipt {each}"', 3_600_000) for each in range(400)
    ]
    records.append(PortableRecord("pay/doubt", doubt=PortableDoubt("expired", owner="old worker")))
    provider, file = OnceProvider(), tmp_path / "the.backup"
    provider.charges.extend(range(402))

    async def check_import(cluster, cause, token_min):
        async with holdfast.connect(cluster.endpoints) as client:
            page = await client.read_records("pay/")
            assert {(each.key, each.result) for each in page.records} == {
                (each.key, each.result) for each in records
            }
            assert [each.cause for each in await client.verification_periods()] == [cause]
        async with redis.asyncio.from_url(f"redis://{cluster.redis['n1']}") as port:
            assert await port.set(cause, "me", nx=True, ex=60)
            assert await port.execute_command("FENCE", cause) > token_min
        export = tmp_path / f"{cause}.jsonl"
        await run("history", "export", export, "--endpoints", cluster.endpoints)
        await run("history", "verify", export)
        assert export.read_text().count('"reason":"imported"') == len(records)

    async with (
        new_cluster(tmp_path / "cluster", redis=True) as cluster,
        aiohttp.ClientSession() as http,
    ):
        async with holdfast.connect(cluster.endpoints) as client:
            await client.import_records(records[:200], floor=POSTGRESQL_FLOOR, operator="olga")
            leader = await leader_of(cluster, http)
            await run("backup", "--endpoints", cluster.url(leader), file)  # takes a snapshot
            await client.import_records(records[200:], floor=POSTGRESQL_FLOOR, operator="olga")
        await until(lambda: all(PERIOD_LINE in cluster.log(name) for name in cluster.names))
        await cluster.kill(leader)
        await cluster.start(leader)
        await until(lambda: cluster.log(leader).count(PERIOD_LINE) == 2)
        await until(lambda: cluster.log(leader).count('"next_restore_needs": 18') == 2)
        await check_import(cluster, "import", POSTGRESQL_FLOOR)
        await run("backup", "--endpoints", cluster.url(leader), file)
        verified = await run("backup", "verify", "--json", file)
        assert json.loads(verified.stdout)["incarnation"] == 17

        await lose_data(cluster, 1)
        options = ("--holds", "drop", "--config", cluster.config_path)
        assert "`incarnation: 18`" in (await run("restore", file, *options, exit_code=1)).stderr
        set_option(cluster, "incarnation", 18)
        await restore(cluster, file, "--holds", "drop")
        await check_import(cluster, "restore", 18 << 40)
        await deliver(provider, cluster, range(398, 403))
        assert sorted(provider.charges) == list(range(403))
