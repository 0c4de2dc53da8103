"""Tests of how real nodes report a placeholder secret and a pending restart to the operator."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from kit.waiting import until

pytestmark = pytest.mark.timeout(300)

GOOD, PLACEHOLDER = "0123456789abcdef0123", "${THE_CLUSTER_SECRET}"


async def run(*words):
    return await asyncio.to_thread(CliRunner().invoke, command, words)


async def test_existing_cluster_with_a_placeholder_serves_warns_and_takes_a_new_disk(
    new_cluster, tmp_path
):
    async with new_cluster(settings=f"secret: {GOOD}") as cluster:
        path, endpoints = cluster.config_path, ("--endpoints", cluster.endpoints)
        await cluster.stop()
        path.write_text(path.read_text().replace(GOOD, PLACEHOLDER))
        elsewhere = tmp_path / "another machine" / "cluster.yml"
        elsewhere.parent.mkdir()
        shutil.copy(path, elsewhere)
        for words in (("serve", "--node", "n3", "--bootstrap"), ("up",)):
            refused = await run(*words, "--config", str(elsewhere))
            assert (refused.exit_code, "is a placeholder" in refused.stderr) == (2, True)
        assert list(elsewhere.parent.iterdir()) == [elsewhere]

        await cluster.start("n1", "n2")
        await until(lambda: "$.secret: is a placeholder" in cluster.log("n1"))
        options = ("--bootstrap", "--log-format", "json", "--config", str(elsewhere))
        await cluster.start_without_waiting("n3", *options)
        await until(lambda: cluster.log("n3").count('"serving"') == 2, seconds_max=60)

        path.write_text(path.read_text() + "\nconsole: false\nlimits: {waiters_max: 5}\n")
        reloaded = await run("reload", *endpoints)
        incomplete = (
            "incomplete: restart the node to apply console; run `holdfast limits apply` to apply waiters_max; "
            "the other settings are in force"
        )
        lines = [f"n1: {incomplete}", f"n2: {incomplete}", "n3: reloaded"]
        assert (reloaded.exit_code, reloaded.stdout.splitlines()) == (0, lines)
        cluster.signal("n1", signal.SIGHUP)
        await until(lambda: cluster.log("n1").count("config_needs_restart") == 2)

        doctor = await run("doctor", "--json", "--seconds", "0.1", *endpoints)
        found = {
            each["seen"].rpartition(": ")[2]: each for each in json.loads(doctor.stdout)["findings"]
        }
        assert found["console"]["nodes"] == ["n1", "n2"]
        assert found["secret"]["nodes"] == ["n1", "n2", "n3"]
        assert "secondary_secret_file" in found["secret"]["advice"]


def test_credential_digest_refuses_a_placeholder():
    result = CliRunner().invoke(command, ["credential", "digest"], input="${PAYMENTS_TOKEN}\n")
    assert (result.exit_code, result.stdout, "placeholder" in result.stderr) == (2, "", True)
