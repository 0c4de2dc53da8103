"""Follows the manual on a real cluster from `holdfast init`: Prometheus scrapes it, and a further team gets its token."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import aiohttp
import pytest
from deploy_files import KIT, ROOT, tool

import holdfast
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.live.cluster import die_with_parent_prefix
from kit.waiting import WITHIN_SECONDS, block_until, is_listening, until

pytestmark = pytest.mark.usefixtures("node_processes", "external_programs")

HOSTS_IN_MANUAL = {"n1": "a.example:7601", "n2": "b.example:7601", "n3": "c.example:7601"}


class SecuredCluster:
    """Three nodes on loopback, each with the files that install.sh stages for it, and the operator's shell."""

    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack
        ports = iter(find_free_ports(2 * len(HOSTS_IN_MANUAL)))
        self._ports = {name: (next(ports), next(ports)) for name in HOSTS_IN_MANUAL}
        self.hosts = {name: f"127.0.0.1:{http}" for name, (http, _) in self._ports.items()}
        self._nodes = []

    def found(self):
        hosts = " ".join(f"127.0.0.1:{http}:{raft}" for http, raft in self._ports.values())
        self.run(f"holdfast init {hosts}")
        # A staging root is no chroot, so the home folder stands in for /var/lib.
        file = self.folder / "holdfast-cluster/operator/cluster.yml"
        file.write_text(file.read_text().replace("/var/lib/holdfast", "~/data"))
        self.run("holdfast init --renew")
        self.install("holdfast-cluster/update-1")
        for name in self.hosts:
            serve = ("serve", "--node", name, "--config", f"{name}/etc/holdfast/cluster.yml")
            self._nodes.append(self.start(sys.executable, "-m", "holdfast", *serve))
        block_until(lambda: all(is_listening(http) for http, _ in self._ports.values()))
        self.run(". holdfast-cluster/operator/env.sh && holdfast found")

    def install(self, bundles):
        """Install the nodes' bundles, and reload the running nodes, as install.sh does through systemd."""
        for name in self.hosts:
            self.run(f"sh {bundles}/{name}/install.sh --root {name}")
        for node in self._nodes:
            node.send_signal(signal.SIGHUP)

    def read_blocks(self, page, heading):
        """Return the code blocks of a section of the manual, with the addresses of this cluster."""
        text = (ROOT / "docs/operations" / page).read_text(encoding="utf-8")
        section = text.partition(f"# {heading}\n")[2].partition("\n#")[0]
        for name, host in HOSTS_IN_MANUAL.items():
            section = section.replace(host, self.hosts[name])
        return [*map(textwrap.dedent, re.findall(r"(?ms)^ *```\w+\n(.*?)^ *```", section))]

    def start(self, *words):
        command = [*die_with_parent_prefix(), *words]
        child = subprocess.Popen(command, cwd=self.folder, env=self._build_environment())  # noqa: S603 - ours
        self._stack.enter_context(child)
        self._stack.callback(child.kill)
        return child

    def run(self, script):
        return subprocess.check_output(  # noqa: S603 - the manual's commands
            ["/bin/sh", "-ec", script],
            cwd=self.folder,
            env=self._build_environment(),
            text=True,
            timeout=WITHIN_SECONDS,
        )

    def _build_environment(self):
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        return {"PATH": path, "HOME": str(self.folder), "PYTHON": sys.executable}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, node_processes):
    with contextlib.ExitStack() as stack:
        secured = SecuredCluster(tmp_path_factory.mktemp("secured"), stack)
        secured.found()
        yield secured


@pytest.mark.release
async def test_prometheus_scrapes_every_node_with_the_documented_configuration(cluster):
    (configuration,) = cluster.read_blocks("deployment.md", "Monitoring")
    etc, operator = cluster.folder / "prometheus", cluster.folder / "holdfast-cluster/operator"
    (etc / "holdfast").mkdir(parents=True)
    for file in (operator / "ca.pem", operator / "metrics.token", KIT / "monitoring/alerts.yml"):
        shutil.copy(file, etc / "holdfast")
    (etc / "prometheus.yml").write_text(configuration)
    (port,) = find_free_ports(1)
    cluster.start(
        tool("prometheus"),
        f"--config.file={etc}/prometheus.yml",
        f"--storage.tsdb.path={etc}/data",
        f"--web.listen-address=127.0.0.1:{port}",
    )

    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", raise_for_status=True) as http:

        async def read(path, **parameters):
            async with http.get(f"/api/v1/{path}", params=parameters) as response:
                return (await response.json())["data"]

        async def list_scraped():
            found = await read("query", query='holdfast_ready{job="holdfast", cluster="holdfast"}')
            return {each["metric"]["instance"] for each in found["result"]}

        everything = set(cluster.hosts.values())
        await until(list_scraped, everything.__eq__, ignoring=(aiohttp.ClientError,))
        assert (await read("rules"))["groups"]


async def test_documented_steps_give_a_team_its_prefix_and_no_other_key(cluster):
    make_folder, identity, renew, use = cluster.read_blocks("security.md", "Add a team")
    _, digest = cluster.run(make_folder).split()
    file = cluster.folder / "holdfast-cluster/operator/cluster.yml"
    entry = textwrap.indent(identity.replace("DIGEST", digest), "    ")
    file.write_text(file.read_text().replace("  identities:\n", f"  identities:\n{entry}"))
    cluster.run(renew)
    cluster.install("holdfast-cluster/update-2")

    token = (cluster.folder / "billing/token").read_text().strip()
    tls = holdfast.tls_context(ca_file=cluster.folder / "billing/ca.pem")

    async def lock(host, key):
        async with (
            holdfast.connect(f"https://{host}", token=token, tls=tls, timeout=60) as hf,
            hf.lock(key) as grant,
        ):
            return grant.fence

    for host in cluster.hosts.values():
        await until(lambda at=host: lock(at, "billing/1"), ignoring=(holdfast.NotAllowed,))
        with pytest.raises(holdfast.NotAllowed):
            await lock(host, "payments/1")
    assert await asyncio.to_thread(cluster.run, use) == "granted\n"
