"""Tests of the check by which install.sh recognizes the bundle of another machine. Addresses are bound, but never connected to."""

from __future__ import annotations

import errno
import os
import re
import shlex
import socket
import subprocess
import textwrap
from ipaddress import ip_address
from pathlib import Path

import pytest

from holdfast_coordinator.bundles.files.installer import check_addresses
from holdfast_coordinator.config import INSECURE, Address, NodeConfig
from holdfast_coordinator.config.listening import advise_listening, find_family_mismatch
from holdfast_coordinator.config.types import ListenSetting
from holdfast_coordinator.local_cluster import find_free_ports
from kit.names import fake_names

HERE = "127.0.0.1"
ELSEWHERE = "192.0.2.1"
WILDCARD = "0.0.0.0"  # noqa: S104 - bound for a moment, without listening
ELSEWHERE_6 = "2001:db8::1"
NAMES = {
    "six.example": [ELSEWHERE_6],
    "both.example": [ELSEWHERE_6, ELSEWHERE],
    "own.example": ["127.0.1.1"],
}
HOSTS = (ELSEWHERE, ELSEWHERE_6, "::1", "unknown.example", *NAMES)


@pytest.fixture
def ports():
    return find_free_ports(4)


@pytest.fixture
def write_files(tmp_path, ports, monkeypatch):
    """Return a function that writes a folder with n1 on the given host, and n2 with the same ports or with others."""
    monkeypatch.delenv("HOLDFAST_LISTEN", raising=False)

    def write(host, *, folder="new", shares_ports=True):
        n2_ports = ports[:2] if shares_ports else ports[2:]
        lines = ["cluster: test", "data_dir: data", f"insecure: {INSECURE}", "nodes:"]
        for name, at, (http, raft) in (("n1", host, ports[:2]), ("n2", "192.0.2.2", n2_ports)):
            lines.append(f"  - {{name: {name}, http: '{at}:{http}', raft: '{at}:{raft}'}}")
        (tmp_path / folder / "neighbours").mkdir(parents=True)
        (tmp_path / folder / "cluster.yml").write_text("\n".join(lines))
        return tmp_path / folder

    return write


def find_refusal(*folders):
    """Return the message with which n1 is refused, or None."""
    try:
        check_addresses.main("n1", *map(str, folders))
    except SystemExit as refusal:
        return refusal.code
    return None


@pytest.mark.parametrize("host", [HERE, "localhost"])
def test_new_node_with_an_address_of_this_machine_is_accepted(write_files, host):
    assert find_refusal(write_files(host)) is None


def test_new_node_with_a_foreign_address_is_refused_until_it_listens_here(write_files, monkeypatch):
    files = write_files(ELSEWHERE)
    assert "echo HOLDFAST_LISTEN=0.0.0.0 >> /etc/holdfast/holdfast.env" in find_refusal(files)
    monkeypatch.setenv("HOLDFAST_LISTEN", "192.0.2.9")
    assert "correct HOLDFAST_LISTEN=192.0.2.9" in find_refusal(files)
    monkeypatch.setenv("HOLDFAST_LISTEN", HERE)
    assert find_refusal(files) is None


def test_name_that_does_not_resolve_refuses_only_a_new_node(write_files, monkeypatch, capsys):
    def resolve(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "unknown name")

    files = write_files("a.example")
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    assert "(unknown name)" in find_refusal(files)
    assert find_refusal(files, files) is None
    assert "warning: n1 cannot start until" in capsys.readouterr().err


def test_known_node_may_lack_its_present_address_but_not_a_new_one(write_files, capsys):
    floating, local = write_files(ELSEWHERE), write_files(HERE, folder="installed")
    assert find_refusal(floating, floating) is None
    assert f"until this machine has the address {ELSEWHERE}" in capsys.readouterr().err
    assert "not an address of this machine" in find_refusal(floating, local)
    assert find_refusal(local, floating) is None


def test_port_in_use_refuses_only_a_new_node(write_files, ports):
    files = write_files(HERE)
    with socket.create_server((HERE, ports[1])):
        assert "another node or program listens there" in find_refusal(files)
        assert find_refusal(files, files) is None


@pytest.mark.parametrize(
    ("shares_ports", "neighbour", "is_refused"),
    [
        (True, WILDCARD, True),
        (True, HERE, True),
        (False, WILDCARD, False),
        (True, "127.0.0.2", False),
        (True, "http=0.0.0.0:1,raft=0.0.0.0:2", False),
    ],
)
def test_new_node_does_not_get_the_ports_of_a_stopped_neighbour(
    write_files, monkeypatch, shares_ports, neighbour, is_refused
):
    files = write_files(ELSEWHERE, shares_ports=shares_ports)
    (files / "neighbours/n2").write_text(f"{neighbour}\n")
    monkeypatch.setenv("HOLDFAST_LISTEN", HERE)
    refusal = find_refusal(files)
    assert "the machine of n2" in refusal if is_refused else refusal is None


def test_known_node_with_a_mistyped_setting_is_refused(write_files, monkeypatch):
    files = write_files(HERE)
    monkeypatch.setenv("HOLDFAST_LISTEN", ELSEWHERE)
    assert f"correct HOLDFAST_LISTEN={ELSEWHERE}" in find_refusal(files, files)


def test_second_node_of_a_machine_needs_its_address_there_or_a_setting_of_its_own(
    write_files, monkeypatch, ports
):
    """With one public address and a forwarded port for each node, any bundle could listen on any of the machines."""
    behind_nat = write_files(ELSEWHERE, shares_ports=False)
    direct = write_files(HERE, shares_ports=False, folder="direct")
    for files in (behind_nat, direct):
        (files / "neighbours/n2").write_text(f"{WILDCARD}\n")
    monkeypatch.setenv("HOLDFAST_LISTEN", WILDCARD)
    assert f"the machine of n2, and it does not have {ELSEWHERE}" in find_refusal(behind_nat)
    assert find_refusal(direct) is None
    monkeypatch.setenv("HOLDFAST_LISTEN", f"http={WILDCARD}:{ports[0]},raft={WILDCARD}:{ports[1]}")
    assert find_refusal(behind_nat) is None


def test_name_is_refused_if_one_of_its_addresses_is_absent(write_files, monkeypatch, capsys):
    fake_names(monkeypatch, {"a.example": [HERE, ELSEWHERE]})
    files = write_files("a.example")
    assert f"not an address of this machine ({ELSEWHERE}: " in find_refusal(files)
    assert find_refusal(files, files) is None
    assert "warning: n1 cannot start until" in capsys.readouterr().err


def test_name_is_accepted_if_the_system_lacks_the_family_of_one_address(write_files, monkeypatch):
    class OnlyIpv4(socket.socket):
        def __init__(self, family, *arguments):
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
            super().__init__(family, *arguments)

    fake_names(monkeypatch, {"both.example": [ELSEWHERE_6, HERE], "six.example": [ELSEWHERE_6]})
    monkeypatch.setattr(socket, "socket", OnlyIpv4)
    assert find_refusal(write_files("both.example")) is None
    assert "not an address" in find_refusal(write_files("six.example", folder="six"))


def test_port_that_the_service_may_not_bind_refuses_a_new_node(write_files, monkeypatch):
    class Unprivileged(socket.socket):
        def bind(self, address):
            if address[1]:
                raise OSError(errno.EACCES, os.strerror(errno.EACCES))

    files = write_files(HERE)
    monkeypatch.setattr(socket, "socket", Unprivileged)
    assert "choose a port above 1023" in find_refusal(files)


@pytest.mark.parametrize("raft_host", HOSTS)
@pytest.mark.parametrize("http_host", HOSTS)
def test_installer_advises_and_warns_as_the_node_does(http_host, raft_host, monkeypatch, capsys):
    """The installer also runs with the previous release, so it has its own copy of these rules."""
    fake_names(monkeypatch, NAMES)
    resolved = {name: [*map(ip_address, known)] for name, known in NAMES.items()}
    node = NodeConfig("n1", Address(http_host, 1), Address(raft_host, 2), Path())
    words = shlex.split(check_addresses.format_shared_setting(node.addresses))
    assert f" {words[words.index('echo') + 1]} " in advise_listening(node, resolved)
    for host in (WILDCARD, "::", HERE):
        listening = ListenSetting(host).apply_to(node)
        check_addresses.warn_of_wrong_family("n1", listening.addresses, node.addresses)
        assert bool(capsys.readouterr().err) == bool(
            find_family_mismatch(node, listening, resolved)
        )


def test_wildcard_of_the_other_family_gets_a_warning_but_no_refusal(
    write_files, monkeypatch, capsys
):
    files = write_files(f"[{ELSEWHERE_6}]")
    monkeypatch.setenv("HOLDFAST_LISTEN", WILDCARD)
    assert find_refusal(files) is None
    assert "write :: in HOLDFAST_LISTEN" in capsys.readouterr().err


def test_name_collides_with_a_neighbour_by_its_addresses(write_files, monkeypatch):
    fake_names(monkeypatch, {"a.example": [HERE]})
    files = write_files("a.example")
    (files / "neighbours/n2").write_text(HERE)
    assert "needs the same port" in find_refusal(files)
    (files / "neighbours/n2").write_text("::")
    assert find_refusal(files) is None


def read_listen_setting_of_unit(root):
    """Return the HOLDFAST_LISTEN that systemd gives n1: the last of its files wins, and any file wins over `Environment=`."""
    drop_ins = sorted(root.glob("etc/systemd/system/holdfast@n1.service.d/*.conf"))
    unit = Path(check_addresses.__file__).parents[1] / "holdfast@.service"
    text = "".join(each.read_text() for each in (unit, *drop_ins))
    lines = re.findall(r"(?m)^Environment=(.*)$", text)
    for file in re.findall(r"(?m)^EnvironmentFile=-?(.*)$", text):
        lines += (root / file.removeprefix(str(root)).lstrip("/")).read_text().splitlines()
    return dict(line.split("=", 1) for line in lines)["HOLDFAST_LISTEN"]


@pytest.mark.parametrize("shared", ["", WILDCARD])
def test_advice_for_a_second_node_wins_over_the_shared_file_and_leaves_it_alone(
    write_files, monkeypatch, tmp_path, shared
):
    files = write_files(ELSEWHERE, shares_ports=False)
    (files / "neighbours/n2").write_text(shared)
    shared_file = tmp_path / "etc/holdfast/holdfast.env"
    shared_file.parent.mkdir(parents=True)
    shared_file.write_text(f"HOLDFAST_LISTEN={shared}\n")
    monkeypatch.setenv("HOLDFAST_LISTEN", shared)

    commands = find_refusal(files).partition("\n")[2].replace("/etc/", f"{tmp_path}/etc/")
    subprocess.run(["/bin/sh", "-ec", commands.replace("systemctl", "true")], check=True)  # noqa: S603 - ours

    monkeypatch.setenv("HOLDFAST_LISTEN", read_listen_setting_of_unit(tmp_path))
    assert find_refusal(files) is None
    assert shared_file.read_text() == f"HOLDFAST_LISTEN={shared}\n"


def test_manual_has_the_commands_that_the_installer_advises():
    page = (Path(__file__).parents[3] / "docs/operations/deployment.md").read_text()
    announced = {"http": Address(ELSEWHERE, 7602), "raft": Address(ELSEWHERE, 7702)}
    assert textwrap.dedent(check_addresses.format_shared_setting(announced)) in page
