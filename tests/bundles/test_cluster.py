"""From `holdfast init` to payments over TLS, a clean `doctor`, a fourth node and new certificates.

Each node has its own network namespace. Where the test may not create them, the nodes share loopback, with ports of their own.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import ssl
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import holdfast
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.live import namespaces
from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_ledger import Ledger
from kit.command import holdfast_command, run_for_json
from kit.waiting import until

README = (Path(__file__).parents[2] / "README.md").read_text()
NAMES = ("n1", "n2", "n3", "n4")
CHECKS_OF_THE_MACHINE = {"disk", "disk space", "clocks", "stalls", "timeouts", "leader changes"}
"""The checks of `doctor` that measure the speed and the free space of the machine that runs the test."""


class Machines:
    """A staging root and a network for each node, on which the node runs as its unit says."""

    def __init__(self, folder, network, stack):
        self.folder, self.network, self.stack = folder, network, stack
        ports = iter(find_free_ports(2 * len(NAMES)))
        self.hosts = [
            network.client_address(name).partition(":")[0]
            if network
            else f"127.0.0.1:{next(ports)}:{next(ports)}"
            for name in NAMES
        ]

    def install(self, bundle):
        command = ["/bin/sh", bundle / "install.sh", "--root", self.folder / bundle.name]
        subprocess.run(command, check=True)  # noqa: S603 - ours

    def start(self, name):
        etc = self.folder / name / "etc"
        unit = (etc / "systemd/system/holdfast@.service").read_text()
        (line,) = re.findall(r"^ExecStart=/opt/holdfast/bin/holdfast (.*)$", unit, re.MULTILINE)
        variable, options = (etc / "holdfast/holdfast.env").read_text().split()[-1].split("=")
        line = line.replace("%i", name).replace("/etc", str(etc)).replace(f"${variable}", options)
        prefix = self.network.command_prefix(name) if self.network else ()
        command = [*prefix, *die_with_parent_prefix(), sys.executable, "-m", "holdfast"]
        environ = {"PATH": os.environ["PATH"], "HOME": str(self.folder / name)}
        environ["HOLDFAST_SECRET_FILE"] = str(etc / "holdfast/cluster.secret")
        node = self.stack.enter_context(subprocess.Popen([*command, *line.split()], env=environ))  # noqa: S603 - ours
        self.stack.callback(node.kill)


class Provider:
    """Records charges, and loses the response to each for a payment whose name begins with "lost"."""

    def __init__(self):
        self.charges = []

    def charge(self, payment, amount, idempotency_key):
        self.charges.append({"id": f"ch-{payment}", "payment": payment, "status": "succeeded"})
        if payment.startswith("lost"):
            raise TimeoutError(idempotency_key)
        return self.charges[-1]

    def find(self, payment):
        return next((each for each in self.charges if each["payment"] == payment), None)


def source(bundle, monkeypatch):
    command = ["/bin/sh", "-c", '. "$1/env.sh" && env', "sh", bundle]
    printed = subprocess.check_output(command, text=True)  # noqa: S603 - ours
    for name, value in re.findall(r"^(HOLDFAST_\w+)=(.*)$", printed, re.MULTILINE):
        monkeypatch.setenv(name, value)


def work_as_the_guide_does():
    provider = Provider()
    (handler,) = re.findall(r"```python\n([^`]*@hf\.payment[^`]*)```", README)
    with holdfast.connect_sync(timeout=60) as hf, Ledger("sqlite://") as ledger:
        names = {"hf": hf, "holdfast": holdfast, "provider": provider, "ledger": ledger}
        exec(compile(handler, "README.md", "exec", dont_inherit=True), names)  # noqa: S102 - our own page
        collect = names["collect"]
        assert collect("p", "ann", 5) == collect("p", "ann", 5) == holdfast.Paid("ch-p")
        for payment in ("lost-1", "lost-2"):
            with pytest.raises(TimeoutError):
                collect(payment, "ann", 7)
        assert hf.settle(collect, "lost-1", "ann", 7) == holdfast.Paid("ch-lost-1")
        assert list(hf.reconcile(collect, older_than=0).settled) == ["payments/lost-2/collect"]
        assert ledger.balances()["revenue", "EUR"] == 5 + 7 + 7
    assert [each["payment"] for each in provider.charges] == ["p", "lost-1", "lost-2"]


async def list_problems():
    _, output = await holdfast_command("doctor", "--json", "--seconds", 0.1)
    findings = json.loads(output)["findings"]
    return [
        each
        for each in findings
        if each["severity"] != "ok" and each["check"] not in CHECKS_OF_THE_MACHINE
    ]


async def fetch_certificate(url):
    address, tls = urlsplit(url), holdfast.credentials_from_environment(os.environ).tls
    tls.verify_flags |= ssl.VERIFY_X509_STRICT
    _, writer = await asyncio.open_connection(address.hostname, address.port, ssl=tls)
    certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    await writer.wait_closed()
    return ssl.DER_cert_to_PEM_cert(certificate)


@pytest.mark.usefixtures("node_processes", "external_programs", "root_privileges")
async def test_bundles_give_a_healthy_cluster_that_grows_and_renews(tmp_path, monkeypatch):
    bundles = tmp_path / "bundles"
    async with contextlib.AsyncExitStack() as stack:
        network = None
        if namespaces.unavailable_reason() is None:
            network = await stack.enter_async_context(namespaces.NamespaceNetwork(NAMES))
        machines = Machines(tmp_path, network, stack)
        run_for_json("init", *machines.hosts[:3], "--directory", bundles)
        # A staging root is no chroot, so each node's home stands in for its /var/lib.
        for name in ("operator", *NAMES[:3]):
            file = bundles / name / "cluster.yml"
            file.write_text(file.read_text().replace("/var/lib/holdfast", "~/data"))
        for name in NAMES[:3]:
            machines.install(bundles / name)
            machines.start(name)

        source(bundles / "workers", monkeypatch)
        await asyncio.to_thread(work_as_the_guide_does)
        source(bundles / "operator", monkeypatch)
        await until(list_problems, lambda problems: problems == [])

        nodes = run_for_json("init", "--add", machines.hosts[3], "--directory", bundles)["nodes"]
        machines.install(bundles / "update-1/n4")
        machines.start("n4")
        for name in NAMES[:3]:
            machines.install(bundles / "update-1" / name)
        source(bundles / "operator", monkeypatch)
        _, applied = await holdfast_command("members", "apply", "--wait", 100)
        assert "n1, n2, n3, n4 are voting members" in applied
        await until(lambda: holdfast_command("reload"), lambda result: result[0] == 0)
        for node in nodes:
            renewed = bundles / "update-1" / node["name"] / f"tls/{node['name']}-http.pem"
            assert await fetch_certificate(node["http"]) == renewed.read_text()
        async with holdfast.connect(timeout=60) as hf, hf.lock("report") as grant:
            assert grant.fence > 0
