"""Tests of TLS between nodes on loopback: which certificates are accepted, and that all other peers are rejected."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
import uvloop
from test_transport import Ears, Stranger, find_free_ports
from tls_files import FAR_AHEAD, LONG_AGO, Authority

from holdfast_coordinator.config import certificates
from holdfast_coordinator.config.certificates import (
    CertificateFiles,
    PeerCertificates,
    PeerTlsContexts,
)
from holdfast_coordinator.raft.core.messages import TermNotice
from holdfast_coordinator.raft.transport import (
    frames,
    peer_connection,
    peer_network,
    rejections,
    tls,
)
from holdfast_coordinator.raft.transport.peer_connection import TransportConfig
from holdfast_coordinator.raft.transport.peer_network import PeerNetwork
from kit.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    """Return the cluster's own certificate authority."""
    return Authority(tmp_path / "ours")


@pytest.fixture
def stranger(tmp_path: Path) -> Authority:
    """Return a certificate authority that the cluster does not trust."""
    return Authority(tmp_path / "theirs")


class Shown(PeerCertificates):
    """Peer certificates that skip the startup validation, so that a test can present an invalid certificate."""

    def __init__(self, files: CertificateFiles) -> None:
        texts = {name: getattr(files, name).read_text() for name in ("ca", "certificate", "key")}
        self._made = PeerTlsContexts(
            certificates._build_context(ssl.PROTOCOL_TLS_SERVER, files, texts),
            certificates._build_context(ssl.PROTOCOL_TLS_CLIENT, files, texts),
        )

    def contexts(self) -> PeerTlsContexts:
        return self._made


Made = tuple[PeerNetwork, Ears]
Make = Callable[[str, PeerCertificates | None], Made]


def cluster_of(size: int) -> Make:
    """Return a factory of unstarted nodes for a cluster of `size` members."""
    members = {f"n{n}": ("127.0.0.1", port) for n, port in enumerate(find_free_ports(size), 1)}

    def make(node: str, shows: PeerCertificates | None) -> Made:
        ears = Ears()
        network = PeerNetwork(
            TransportConfig("c", node, b"secret", members, entry_bytes_max=1000),
            ears,
            rng=random.Random(0),  # noqa: S311 - a seeded run
            new_nonce=os.urandom,
            certificates=shows,
        )
        return network, ears

    return make


@pytest.fixture
async def make() -> AsyncIterator[Make]:
    """Yield a factory of unstarted nodes for a three-node cluster, and stop all of them afterwards."""
    nodes = cluster_of(3)
    made: list[PeerNetwork] = []

    def make(node: str, shows: PeerCertificates | None) -> Made:
        network, ears = nodes(node, shows)
        made.append(network)
        return network, ears

    yield make
    for network in made:
        await network.stop()


async def test_three_nodes_exchange_messages_over_tls_1_3(make: Make, authority: Authority) -> None:
    nodes = {
        name: make(name, PeerCertificates(authority.issue(name), name))
        for name in ("n1", "n2", "n3")
    }
    for network, _ in nodes.values():
        await network.start()
    for name, (_, ears) in nodes.items():
        others = {("connected", other) for other in nodes if other != name}
        await ears.until(lambda ears=ears, others=others: others <= set(ears.events))  # type: ignore[misc]
    large = os.urandom(300_000)
    for name, (network, _) in nodes.items():
        for other in nodes.keys() - {name}:
            network.send_messages(other, [TermNotice(number) for number in range(50)])
            network.send_application_messages(other, [large, name.encode()])
    for name, (network, ears) in nodes.items():
        await ears.until(lambda ears=ears: sum(e[0] == "payload" for e in ears.events) == 4)  # type: ignore[misc]
        for other in nodes.keys() - {name}:
            said = [what for kind, (peer, what) in without_connections(ears) if peer == other]
            assert said == [*(TermNotice(number) for number in range(50)), large, other.encode()]
            pipe = network._connections[other]._tls
            assert pipe is not None
            assert pipe._tls.version() == "TLSv1.3"
        assert not network.stats.rejected


def without_connections(ears: Ears) -> list[tuple[str, Any]]:
    return [event for event in ears.events if event[0] in ("message", "payload")]


def test_tls_works_on_uvloop(tmp_path: Path) -> None:
    """TLS between nodes must also work on the uvloop event loop, which does not use asyncio's networking code."""
    authority = Authority(tmp_path)

    async def run() -> None:
        nodes = cluster_of(2)
        one, ears_one = nodes("n1", PeerCertificates(authority.issue("n1"), "n1"))
        two, ears_two = nodes("n2", PeerCertificates(authority.issue("n2"), "n2"))
        await one.start()
        await two.start()
        try:
            await ears_one.until(lambda: ("connected", "n2") in ears_one.events)
            await ears_two.until(lambda: ("connected", "n1") in ears_two.events)
            large = os.urandom(one.config.frame_bytes_max - 100)
            one.send_application_messages("n2", [large])
            await ears_two.until(lambda: ("payload", ("n1", large)) in ears_two.events)
            plain = await Stranger.connect(two)
            plain.write(frames.encode_hello("c", "n1", "n2", bytes(32)))
            assert await plain.reader.read() == tls.NO_TLS_ALERT
            plain.writer.close()
            assert two.stats.rejected == {tls.NO_TLS: 1}
        finally:
            await one.stop()
            await two.stop()

    uvloop.run(run())


Shows = Callable[[Authority, Authority], CertificateFiles]
WRONG: list[tuple[str, Shows, str]] = [
    (
        "of another CA",
        lambda ours, theirs: theirs.issue("bad", "n1", "n2", trusts=ours),
        "certificate of an unknown CA",
    ),
    (
        "expired",
        lambda ours, _: ours.issue("bad", "n1", "n2", valid=LONG_AGO),
        "certificate expired",
    ),
    (
        "of the future",
        lambda ours, _: ours.issue("bad", "n1", "n2", valid=FAR_AHEAD),
        "certificate not yet valid",
    ),
    ("of another node", lambda ours, _: ours.issue("bad", "n3"), "certificate of another node"),
    (
        "with a wildcard",
        lambda ours, _: ours.issue("bad", "*.n1", "*.n2", "n1.example.org", "n2.example.org"),
        "certificate of another node",
    ),
]


@pytest.mark.parametrize(("what", "shows", "reason"), WRONG, ids=[each[0] for each in WRONG])
@pytest.mark.parametrize("wrong", ["n1", "n2"])
async def test_node_with_wrong_certificate_is_rejected(
    make: Make,
    authority: Authority,
    stranger: Authority,
    caplog: pytest.LogCaptureFixture,
    what: str,
    shows: Shows,
    reason: str,
    wrong: str,
) -> None:
    right = "n2" if wrong == "n1" else "n1"
    judge, ears = make(right, PeerCertificates(authority.issue(right), right))
    other, other_ears = make(wrong, Shown(shows(authority, stranger)))
    with caplog.at_level(logging.WARNING, logger=rejections.__name__):
        for network in (judge, other):
            await network.start()
        await until(lambda: judge.stats.rejected[reason] >= 2)
        if reason != "certificate of another node":
            await until(lambda: other.stats.rejected[tls.OWN_CERTIFICATE_REFUSED])
    assert ears.events == other_ears.events == []
    assert set(judge.stats.rejected) == {reason}
    told = [record.getMessage() for record in caplog.records]
    assert sum(line.startswith(right) and reason in line for line in told) == 1
    if reason != "certificate of another node":
        assert (
            sum(line.startswith(wrong) and "refuses the certificate" in line for line in told) == 1
        )


async def test_peer_without_certificate_is_rejected(make: Make, authority: Authority) -> None:
    network, ears = make("n2", PeerCertificates(authority.issue("n2"), "n2"))
    await network.start()
    context = ssl.create_default_context(cafile=str(authority.ca))
    context.check_hostname = False
    host, port = network.config.members["n2"]
    stranger = Stranger(*await asyncio.open_connection(host, port, ssl=context))
    stranger.write(frames.encode_hello("c", "n1", "n2", bytes(32)))
    with pytest.raises((ssl.SSLError, ConnectionError, asyncio.IncompleteReadError)):
        await stranger.read()
    stranger.writer.close()
    assert network.stats.rejected == {tls.NO_CERTIFICATE: 1}
    assert ears.events == []


async def test_listener_rejects_hello_name_not_matching_certificate(
    make: Make, authority: Authority
) -> None:
    network, ears = make("n2", PeerCertificates(authority.issue("n2"), "n2"))
    await network.start()
    shows = PeerCertificates(authority.issue("n3"), "n3").contexts().dialer
    host, port = network.config.members["n2"]
    liar = Stranger(*await asyncio.open_connection(host, port, ssl=shows))
    liar.write(frames.encode_hello("c", "n1", "n2", bytes(32)))
    await liar.closed()
    assert network.stats.rejected == {tls.ANOTHER_NODES_CERTIFICATE: 1}
    honest = Stranger(*await asyncio.open_connection(host, port, ssl=shows))
    await honest.shake_hands(name="n3")
    await ears.until(lambda: ears.events == [("connected", "n3")])
    honest.writer.close()


async def test_valid_certificate_still_requires_cluster_secret(
    make: Make, authority: Authority
) -> None:
    network, ears = make("n2", PeerCertificates(authority.issue("n2"), "n2"))
    await network.start()
    shows = PeerCertificates(authority.issue("n1"), "n1").contexts().dialer
    host, port = network.config.members["n2"]
    peer = Stranger(*await asyncio.open_connection(host, port, ssl=shows))
    mine = frames.encode_hello("c", "n1", "n2", bytes(32))
    peer.write(mine)
    theirs = (await peer.read())[: -frames.PROOF_BYTES]
    peer.write(frames.compute_handshake_hmac(b"another", b"dialer", mine, theirs))
    await peer.closed()
    assert network.stats.rejected == {"wrong secret": 1}
    assert ears.events == []


@pytest.mark.parametrize("plain", ["n1", "n2"])
async def test_plaintext_and_tls_nodes_reject_each_other(
    make: Make, authority: Authority, caplog: pytest.LogCaptureFixture, plain: str
) -> None:
    secure = "n2" if plain == "n1" else "n1"
    with caplog.at_level(logging.WARNING, logger=rejections.__name__):
        one, ears_one = make(secure, PeerCertificates(authority.issue(secure), secure))
        two, ears_two = make(plain, None)
        await one.start()
        await two.start()
        await until(
            lambda: one.stats.rejected[
                tls.NO_TLS if plain == "n1" else rejections.TLS_HANDSHAKE_ABORTED
            ]
        )
        await until(lambda: two.stats.rejected[tls.UNEXPECTED_TLS])
    assert ears_one.events == ears_two.events == []
    assert len(caplog.records) == 2
    assert all("raft_tls" in record.getMessage() for record in caplog.records)


async def test_stalled_tls_handshake_times_out(
    make: Make, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_connection, "HANDSHAKE_SECONDS", 0.5)
    monkeypatch.setattr(peer_network, "UNAUTHENTICATED_MAX", 2)
    network, _ = make("n2", PeerCertificates(authority.issue("n2"), "n2"))
    await network.start()
    strangers = [await Stranger.connect(network) for _ in range(3)]
    for stranger in strangers:
        stranger.writer.write(b"\x16\x03\x01\x02\x00\x01")
        await stranger.closed()
    assert network.stats.rejected == {"too many strangers": 1}
    assert network.stats.timed_out == {"handshake timeout": 2}


async def test_rejected_connection_left_open_is_closed_after_timeout(
    make: Make, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that rejects a connection without TLS leaves it open so that the client can read the error.

    If the client never disconnects, the node must close the connection when the handshake timeout expires.
    """
    monkeypatch.setattr(peer_connection, "HANDSHAKE_SECONDS", 0.5)
    network, _ = make("n2", PeerCertificates(authority.issue("n2"), "n2"))
    await network.start()
    stays = await Stranger.connect(network)
    stays.writer.write(b"GET / HTTP/1.1\r\n\r\n")
    assert await stays.reader.readexactly(len(tls.NO_TLS_ALERT)) == tls.NO_TLS_ALERT
    await until(lambda: not network._unauthenticated)
    assert network.stats.rejected == {tls.NO_TLS: 1}
    stays.writer.close()


async def test_new_connections_show_the_renewed_certificate(
    make: Make, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    files = authority.issue("n2")
    network, _ = make("n2", PeerCertificates(files, "n2"))
    await network.start()
    dials = PeerCertificates(authority.issue("n1"), "n1").contexts().dialer
    host, port = network.config.members["n2"]

    async def shown() -> bytes:
        _, writer = await asyncio.open_connection(host, port, ssl=dials)
        certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.transport.abort()
        return certificate

    first = await shown()
    assert await shown() == first
    former_key = files.key.read_bytes()
    authority.issue("n2")
    new_key = files.key.read_bytes()
    files.key.write_bytes(former_key)  # half of the renewal is there
    with caplog.at_level(logging.WARNING):
        assert await shown() == await shown() == first
        assert [record.levelname for record in caplog.records] == ["ERROR"]
        assert str(files.key) in caplog.records[0].getMessage()
        files.key.write_bytes(new_key)
        second = await shown()
    assert second != first
    assert ssl.DER_cert_to_PEM_cert(second) in files.certificate.read_text()


async def test_tls_rejection_is_logged_again_after_peer_reconnects(make: Make) -> None:
    told = rejections.RejectionLog("n2")
    records: list[logging.LogRecord] = []
    handler = logging.Handler()
    handler.emit = records.append  # type: ignore[method-assign]
    rejections.log.addHandler(handler)
    try:
        add = [
            (0.0, "n1"), (1.0, "n1"), (1.0, None), (2.0, None), (rejections.LOG_REPEAT_SECONDS, "n1"),
        ]  # fmt: skip
        for now, peer in add:
            told.record(tls.NO_TLS, peer=peer, at="192.0.2.1", detail="", now=now)
        assert len(records) == 3
        told.reset_suppression("n1")
        told.record(
            tls.NO_TLS, peer="n1", at="192.0.2.1", detail="", now=rejections.LOG_REPEAT_SECONDS
        )
        told.record("frame code", peer="n1", at="192.0.2.1", detail="", now=0.0)
    finally:
        rejections.log.removeHandler(handler)
    assert len(records) == 4
    assert told.counts == {tls.NO_TLS: 6, "frame code": 1}
