"""Tests that commands run by the fork server behave as they do in a new interpreter."""

from __future__ import annotations

import signal

from kit.fork_server import ForkServer
from kit.waiting import until


async def test_forked_command_has_the_directory_of_the_test_and_reports_its_output_and_status(
    fork_servers, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.yml").write_text("cluster: a\nmisspelt: 1\n")
    process = await fork_servers[0].start(["serve", "--node", "n1"], tmp_path / "log")
    assert await process.wait() == 2
    assert "misspelt" in (tmp_path / "log").read_text()


async def test_forked_node_has_the_environment_of_the_test_and_reports_its_fatal_signal(
    new_cluster, monkeypatch
):
    monkeypatch.setenv("HOLDFAST_LOG_FORMAT", "console")
    async with new_cluster(nodes=1) as cluster:
        await until(lambda: "\n" in cluster.log("n1"))
        assert not cluster.log("n1").startswith("{")
        cluster.signal("n1", signal.SIGKILL)
        assert await cluster.wait_for_exit("n1") == -signal.SIGKILL


def test_server_does_not_fit_after_a_change_of_a_variable_of_the_interpreter(monkeypatch):
    server = ForkServer()
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", "memory://")
    assert server.fits_environment()
    monkeypatch.setenv("PYTHONPATH", "elsewhere")
    assert not server.fits_environment()
