"""End-to-end tests of `holdfast init` bundles: payments over TLS, `doctor`, a fourth node, new certificates, a restore.

Each node has its own network namespace. If the test may not create namespaces, the nodes use separate loopback ports.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import holdfast
from holdfast.locks.sessions.known_cluster import get_shared_memory
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_jepsen.live.net import namespaces
from holdfast_ledger import Ledger
from kit.command import holdfast_command, run_for_json
from kit.providers import PaymentProvider
from kit.waiting import block_until, is_listening, until

pytestmark = pytest.mark.release

NAMES = ("n1", "n2", "n3", "n4")
CHECKS_OF_THE_MACHINE = {"disk", "disk space", "clocks", "stalls", "timeouts", "leader changes"}
"""The checks of `doctor` that measure the speed and the free space of the machine that runs the test."""


class Machines:
    """Simulated machines: a staging root and a network for each node, on which it runs as its systemd unit specifies."""

    def __init__(self, folder, network, stack):
        self.folder, self.network, self.stack = folder, network, stack
        self.nodes = {}
        ports = iter(find_free_ports(2 * len(NAMES)))
        self.hosts = [
            network.client_address(name).partition(":")[0]
            if network
            else f"127.0.0.1:{next(ports)}:{next(ports)}"
            for name in NAMES
        ]

    def init(self, bundles):
        run_for_json("init", *self.hosts[:3], "--directory", bundles)
        # A staging root is no chroot, so each node's home stands in for its /var/lib.
        for name in ("operator", *NAMES[:3]):
            file = bundles / name / "cluster.yml"
            file.write_text(file.read_text().replace("/var/lib/holdfast", "~/data"))

    def install(self, bundle, *options, check=True):
        root = self.folder / bundle.name
        copy = shutil.copytree(bundle, root / "bundle", dirs_exist_ok=True)
        command = ["/bin/sh", copy / "install.sh", "--root", root, *options]
        environ = {"PATH": os.environ["PATH"], "HOME": str(root), "PYTHON": sys.executable}
        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)  # noqa: S603 - ours
        assert (done.returncode == 0) == check, done.stderr
        return done.stderr

    def set_up(self, bundles, *options):
        for name in NAMES[:3]:
            self.stop(name)
            self.install(bundles / name, *options)
            self.nodes[name] = self.start(name)

    def start(self, name, unit="holdfast@.service"):
        """Start the command of an installed systemd unit, with the unit's environment."""
        root = self.folder / name

        def read(file):
            text = Path(file).read_text().replace("%i", name).replace("%d", "/etc/holdfast")
            return re.sub(r"/(etc|var/lib)/holdfast", rf"{root}\g<0>", text)

        text = read(root / "etc/systemd/system" / unit)
        settings = re.findall(r"(?m)^Environment=(.*)$", text)
        for file in re.findall(r"(?m)^EnvironmentFile=-?(.*)$", text):
            settings += shlex.split(read(file), comments=True)
        environ = {"PATH": os.environ["PATH"], "HOME": str(root)}
        environ.update(each.split("=", 1) for each in settings)
        (line,) = re.findall(r"(?m)^ExecStart=/opt/holdfast/bin/holdfast (.*)$", text)
        line = re.sub(r"\$(\w+)", lambda variable: environ.get(variable[1], ""), line)
        prefix = self.network.command_prefix(name) if self.network else ()
        command = [*prefix, *die_with_parent_prefix(), sys.executable, "-m", "holdfast"]
        child = self.stack.enter_context(subprocess.Popen([*command, *line.split()], env=environ))  # noqa: S603 - ours
        self.stack.callback(child.kill)
        return child

    def stop(self, name):
        if node := self.nodes.pop(name, None):
            node.kill()
            node.wait()

    def lose(self, *names):
        for name in names:
            self.stop(name)
            shutil.rmtree(self.folder / name)


class LossyProvider(PaymentProvider):
    """Loses the response to each charge of a payment whose name begins with "lost"."""

    def charge(self, payment, amount, idempotency_key):
        charge = super().charge(payment, amount)
        if payment.startswith("lost"):
            raise TimeoutError(idempotency_key)
        return charge

    def build_id(self, payment):
        return f"ch-{payment}"


def source(bundle, monkeypatch):
    command = ["/bin/sh", "-c", '. "$1/env.sh" && env', "sh", bundle]
    printed = subprocess.check_output(command, text=True)  # noqa: S603 - ours
    for name, value in re.findall(r"^(HOLDFAST_\w+)=(.*)$", printed, re.MULTILINE):
        monkeypatch.setenv(name, value)


def define_handler(hf, provider, ledger):
    def find(payment, customer, amount):
        charge = provider.find(payment)
        return holdfast.Paid(charge["id"]) if charge else None

    def book(payment, customer, amount, outcome):
        row = {"payment": payment, "customer": customer, "amount": amount, "currency": "EUR"}
        ledger.capture(holdfast.current_grant(), **row, reference=outcome.reference, exist_ok=True)

    @hf.payment("payments/{payment}/collect", find=find, book=book, resend_for=50 * 60)
    def collect(payment, customer, amount):
        key = holdfast.current_grant().idempotency_key
        return holdfast.Paid(provider.charge(payment, amount, idempotency_key=key)["id"])

    return collect


def work_as_the_guide_does():
    provider = LossyProvider()
    with holdfast.connect_sync(timeout=60) as hf, Ledger("sqlite://") as ledger:
        collect = define_handler(hf, provider, ledger)
        assert collect("p", "ann", 5) == collect("p", "ann", 5) == holdfast.Paid("ch-p")
        for payment in ("lost-1", "lost-2"):
            with pytest.raises(TimeoutError):
                collect(payment, "ann", 7)
        assert hf.settle(collect, "lost-1", "ann", 7) == holdfast.Paid("ch-lost-1")
        assert list(hf.reconcile(collect, older_than=0).settled) == ["payments/lost-2/collect"]
        assert ledger.balances()["revenue", "EUR"] == 5 + 7 + 7
    assert [each["payment"] for each in provider.transfers] == ["p", "lost-1", "lost-2"]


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
        machines.init(bundles)
        machines.set_up(bundles)
        source(bundles / "operator", monkeypatch)
        assert "Founded" in (await holdfast_command("found"))[1]

        source(bundles / "workers", monkeypatch)
        await asyncio.to_thread(work_as_the_guide_does)
        source(bundles / "operator", monkeypatch)
        assert (await holdfast_command("backup", bundles.parent / "first.backup"))[0] == 0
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


@pytest.mark.usefixtures("node_processes", "external_programs")
def test_nobody_is_charged_twice_after_the_loss_of_all_machines(tmp_path, monkeypatch):
    bundles, uploaded, provider = tmp_path / "bundles", tmp_path / "uploaded", LossyProvider()
    update = bundles / "update-1"

    def found():
        return asyncio.run(holdfast_command("found"))[1]

    def deliver(*payments, timeout=60):
        """Process payments in a new worker that has seen no earlier cluster, and return a fencing token."""
        get_shared_memory.cache_clear()
        with holdfast.connect_sync(timeout=timeout) as hf, Ledger("sqlite://") as ledger:
            collect = define_handler(hf, provider, ledger)

            @hf.once(
                "fees/{fee}",
                recover=lambda fee: provider.find(fee) or holdfast.NOT_DONE,
                verify=True,
            )
            def collect_fee(fee: str) -> dict:
                return provider.charge(fee, 1, idempotency_key=None)

            for payment in payments:
                assert collect(payment, "ann", 5) == holdfast.Paid(f"ch-{payment}")
                collect_fee(f"fee-{payment}")
            with hf.lock("report") as grant:
                return grant.fence

    with contextlib.ExitStack() as stack:
        machines = Machines(tmp_path, None, stack)
        machines.init(bundles)
        with (bundles / "operator/backup.env").open("a") as settings:
            settings.write(f"HOLDFAST_BACKUP_PIPE='cat > {uploaded}'\n")
        run_for_json("init", "--renew", "--directory", bundles)
        machines.set_up(update)
        source(bundles / "operator", monkeypatch)
        assert "Founded" in found()
        machines.lose("n1")
        deliver("a")
        assert machines.start("n2", "holdfast-backup.service").wait(60) == 0
        last_fence = deliver("b")
        assert "replace-node" in machines.install(update / "n1", "--restore", uploaded, check=False)

        # The operator forgets the restore, founds again, and even deletes the record that refuses it.
        machines.lose(*NAMES[:3])
        machines.set_up(update)
        assert "install.sh --restore FILE" in found()
        with pytest.raises(holdfast.HoldfastError):
            deliver("a", "b", timeout=1)
        (bundles / "operator/founded").unlink()
        assert "Founded" in found()
        deliver("a", "b")
        assert "has data" in machines.install(update / "n1", "--restore", uploaded, check=False)

        machines.lose(*NAMES[:3])
        machines.install(
            update / "n2"
        )  # this node waits with an empty directory, and the other machines are bare
        machines.nodes["n2"] = machines.start("n2")
        block_until(lambda: is_listening(int(machines.hosts[1].split(":")[1])))
        machines.set_up(update, "--restore", uploaded)
        assert deliver("c") > last_fence
        with holdfast.connect_sync(timeout=60) as hf, Ledger("sqlite://") as ledger:
            # Without a provider, only the restored record can give this outcome.
            assert define_handler(hf, None, ledger)("a", "ann", 5) == holdfast.Paid("ch-a")
        deliver("a", "b", "c")
    assert [each["payment"] for each in provider.transfers] == [
        "a",
        "fee-a",
        "b",
        "fee-b",
        "c",
        "fee-c",
    ]
