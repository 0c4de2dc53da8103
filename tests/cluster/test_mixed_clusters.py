"""Tests of the commands with the addresses of two real clusters that have the same name."""

from __future__ import annotations

import json

import pytest

import holdfast
from kit.command import holdfast_command

pytestmark = pytest.mark.timeout(300)


async def test_commands_refuse_the_addresses_of_two_clusters_of_one_name(new_cluster, tmp_path):
    async with (
        new_cluster(tmp_path / "one", nodes=2, name="shop") as one,
        new_cluster(tmp_path / "other", nodes=1, name="shop") as other,
    ):
        urls = [one.url("n1"), one.url("n2"), other.url("n1")]
        mixed = ("--endpoints", ",".join(urls))
        for words in (("status",), ("status", "--watch", "--rounds", 1), ("reload",)):
            code, output = await holdfast_command(*words, *mixed)
            assert (code, "different clusters" in " ".join(output.split())) == (1, True), output
        assert "config_reloaded" not in one.log("n1") + other.log("n1")

        for cluster in (one, other):  # a cluster gets its id from its first session
            async with holdfast.connect(cluster.endpoints) as hf, hf.lock("work"):
                pass
        code, output = await holdfast_command("doctor", "--seconds", 0.1, "--json", *mixed)
        (finding,) = json.loads(output)["findings"]
        assert (code, finding["check"], finding["seen"].count("(id ")) == (1, "cluster", 2)
        assert f"n1 at {other.url('n1')}" in finding["seen"]
