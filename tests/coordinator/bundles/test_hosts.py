"""Tests of the HOST arguments of `holdfast init`."""

from __future__ import annotations

import re

import pytest

from holdfast_coordinator.bundles import BundleError, hosts


@pytest.mark.parametrize(
    ("argument", "http", "raft"),
    [
        ("Db-1.Example.", "db-1.example:7601", "db-1.example:7701"),
        ("no:8000", "no:8000", "no:8100"),
        ("192.0.2.1:8000:9000", "192.0.2.1:8000", "192.0.2.1:9000"),
        ("2001:DB8:0::1", "[2001:db8::1]:7601", "[2001:db8::1]:7701"),
        ("[::1]:8000", "[::1]:8000", "[::1]:8100"),
        ("::ffff:192.0.2.1", "192.0.2.1:7601", "192.0.2.1:7701"),
    ],
)
def test_host_argument_gives_normalized_addresses(argument, http, raft):
    (node,) = hosts.plan_new_cluster([argument])
    assert (node.name, str(node.http), str(node.raft)) == ("n1", http, raft)


REFUSED = {
    "is a URL": ["https://a.example:7601"],
    "an argument of its own": ["a,b,c", "a b", "a\n", "a\nb: c"],
    "nor a host name": ["", "me@a", "a/b", "$(id)", "a;b", "'a'", "{a}", "*.a", "a..b", "[a]", "-"],
    "optional ports": ["a:", "a:http", "a:-1", "a:1:2:3", "2001:db8::g"],
    "not a valid IPv4": ["192.0.2.256", "192.0.2", "192.0.2.010", "7601", "0x7f000001"],
    "not the address of one machine": ["0.0.0.0", "::", "224.0.0.1"],  # noqa: S104 - refused
    "zone": ["fe80::1", "[fe80::1%eth0]:7601"],
    "xn-- form": ["münchen.example"],
    "over 63 characters": ["a" * 64],
    "from 1024 to 65535": ["a:0", "a:443", "a:65500", "a:7601:70000"],
    "same port": ["a:7601:7601"],
}


@pytest.mark.parametrize("message", REFUSED)
def test_invalid_host_is_named_with_a_remedy(message):
    for argument in REFUSED[message]:
        with pytest.raises(BundleError, match=f"^{re.escape(repr(argument))} .*{message}"):
            hosts.plan_new_cluster([argument])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("a b A.", "a:7601 is already an address of node n1"),
        ("a b a:7701", "a:7701 is already an address of node n1"),
        ("2001:db8::1 b [2001:db8:0::1]", "already an address"),
        ("localhost 127.0.0.1 127.0.0.2", "already an address"),
        ("localhost b c", "localhost is a loopback address"),
        ("a b", "name an odd number"),
        ("a b c d e f g h i j k", "at most 9"),
    ],
)
def test_hosts_that_make_no_cluster_are_refused(arguments, message):
    with pytest.raises(BundleError, match=message):
        hosts.plan_new_cluster(arguments.split())


def test_node_is_never_named_like_the_host_of_another():
    nodes = hosts.plan_new_cluster(["a", "n1", "n0"])
    nodes += hosts.plan_added_nodes(["b", "n3", "n1:7602"], nodes)
    assert [node.name for node in nodes] == ["n2", "n1", "n0", "n4", "n3", "n5"]


def test_only_a_machine_that_carries_the_quorum_gets_a_warning():
    three = hosts.plan_new_cluster(["a", "a:7602", "b"])
    (warning,) = hosts.find_shared_machine_warnings(three)
    assert warning.startswith("2 of the 3 nodes are on a,")
    five = [*three, *hosts.plan_added_nodes(["c", "d"], three)]
    assert hosts.find_shared_machine_warnings(five) == []
