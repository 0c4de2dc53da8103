"""Write the fixtures in tests/fixtures/formats/level-N, which test that later versions can read this version's formats.

    python tools/format_fixtures.py [--release VERSION] [--out tests/fixtures/formats]

Run it without `--release` after adding a format level. Run it with `--release` for every release, which writes only the last three
files, into level-N/VERSION. Commit the output. The tool never overwrites a directory. For the long logs, see tools/frozen_logs.
A level is open until a release has it. After changing the rules of an open level, delete its directory and run the tool again.

    entries.json    log entries with every kind of operation, and the hash of the resulting state
    snapshot.bin    a snapshot of that state
    frames.json     the frames between two nodes: the handshake, each kind of message, and forwarded operations
    cluster.tar.gz  the data directories of three real nodes that ran, took snapshots and were stopped while locks were held
    cluster.json    the locks held in that cluster; `stored/` has records in the store and `journal/` newer ones
    backup.gz       a backup of that cluster, including its record store

The output is deterministic, except for the data directories and the backup.
"""

from __future__ import annotations

import argparse
import asyncio
import gzip
import io
import json
import sys
import tarfile
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgpack
import msgspec
import redis.asyncio

from holdfast.table.formats.codec import decode_entry, encode_operation
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.limits.limit_rules import build_set_limits
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Barrier,
    Cancel,
    ChangeMove,
    Checkpoint,
    CleanUp,
    CloseSession,
    Complete,
    CompleteKeys,
    ConfirmBackup,
    Entry,
    FlushRedisScripts,
    ForceRelease,
    ImportRecords,
    LoadRedisScript,
    Malformed,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    Operation,
    Origin,
    RedisListing,
    RedisRead,
    RedisTransaction,
    RedisWrite,
    Release,
    ReleaseWithError,
    ReleaseWithOutcome,
    RenewSession,
    ReopenSession,
    ReopenWithSilence,
    Resolve,
    ResolveDone,
    ResolveIfUnchanged,
    ResolveWithNewIdempotencyKey,
    SetRedisDatabases,
    SetVerification,
    Terms,
    Withdraw,
)
from holdfast.table.portable import MoveState, PortableDoubt, PortableRecord
from holdfast.wire import build_error_result
from holdfast_coordinator.local_cluster import LocalCluster
from holdfast_coordinator.raft.core import messages
from holdfast_coordinator.raft.membership.configuration import Configuration, Member
from holdfast_coordinator.raft.membership.peers import HandshakeIdentity
from holdfast_coordinator.raft.transport import frames
from holdfast_jepsen.doubles.entries import encode_entry

OUT: Final = Path(__file__).parents[1] / "tests" / "fixtures" / "formats"
CLUSTER: Final = "kept"
SECRET: Final = b"the secret of the kept frames"
DAY_MS: Final = 86_400_000
"""The longest allowed lease. It never expires in a fixture, because cluster time stands still while no node runs."""
HELD: Final = 40
"""The number of locks held when the nodes stop. Several hundred entries precede them, so each node has a snapshot and a journal."""
SETTINGS: Final = "snapshots: {after_entries: 60, keep_entries: 10}"
SNAPSHOT_WITHIN_SECONDS: Final = 60.0
TRIES: Final = 20
"""The maximum number of attempts, one second apart, for a request or a membership change."""


def operations() -> list[Operation]:
    """Return an operation of every kind, ordered so that each has an effect."""
    a, b, c = ("a" * 32, "b" * 32, "c" * 32)
    semaphore = Terms("shared", limit=3)
    in_doubt = Terms(on_unclean="refuse")
    delayed = Terms(on_unclean="delay", delay_ms=30_000)
    return [
        OpenSession(a, 10_000, "worker-a"),
        OpenSession(b, 60_000),
        OpenSession(c, 1_000, "worker-c"),
        Acquire(("payments/1", "payments/2"), a, request_id=1, owner="worker-a", context="t1"),
        Acquire(("payments/1",), b, wait_ms=20_000, request_id="order-7"),
        Acquire(("pool",), a, request_id=2, terms=semaphore),
        Acquire(("pool",), b, request_id=3, terms=semaphore),
        Acquire(("report",), b, request_id=4, terms=Terms("shared")),
        Acquire(("payments/3",), "d" * 32, ttl_ms=5_000, wait_ms=0, owner="nameless"),
        Acquire(("payments/3",), "e" * 32, ttl_ms=5_000, wait_ms=5_000),
        Acquire(("doubt",), c, request_id=1, terms=in_doubt),
        Acquire(("late",), c, request_id=2, terms=delayed),
        Checkpoint(a, 1, "psp_called", 1),
        RenewSession(a),
        Release(a, 1),
        Acquire(("done",), a, request_id=5, settled=1),
        Complete(a, 9, '{"captured":true}', DAY_MS),
        Acquire(("stuck",), b, request_id=6),
        ForceRelease("stuck", None, "the worker is gone", "anna"),
        Cancel(b, "order-7"),
        Withdraw("n2", 1, 2),
        Barrier(),
        Malformed("not an operation"),
        CloseSession("f" * 32),
        Resolve("stuck", 10, "looked into it", "anna"),
        Acquire(("payments/9",), b, request_id=7, owner="größe", context="t2"),
    ]


def attempt_operations(last_token: int) -> list[Operation]:
    """Return the operations of level 5, which create every kind of record that this level adds."""
    session = "g" * 32

    def attempt(*keys: str, wait_ms: int = 0) -> Acquire:
        terms = Terms(attempt=Attempt(keys[0], "digest", recover=True))
        return Acquire(keys, session, wait_ms=wait_ms, terms=terms)

    return [
        OpenSession(session, 60_000),
        attempt("once/done", "customer"),
        Complete(session, last_token + 1, '{"id":1}', DAY_MS),
        attempt("once/doubt", "customer"),
        ReleaseWithOutcome(session, last_token + 2, "failed"),
        attempt("once/recovering"),
        Release(session, last_token + 3),
        attempt("once/recovering"),
        attempt("once/recovering", wait_ms=20_000),
        Acquire(("failed",), session),
        Checkpoint(session, last_token + 5, "charged"),
        ReleaseWithOutcome(session, last_token + 5, "unclean"),
        Acquire(("account", "order"), session),
        CompleteKeys(session, last_token + 6, "receipt", DAY_MS, ("order",)),
        attempt("once/resolved"),
        Release(session, last_token + 7),
        ResolveDone("once/resolved", last_token + 7, "found the charge", "on-call", "2", DAY_MS),
    ]


def doubt_operations(last_token: int) -> list[Operation]:
    """Return the operations of level 8, which create every kind of record that this level adds."""
    session = "h" * 32

    def attempt(key: str, **fields: Any) -> Acquire:
        terms = Terms(attempt=Attempt(key, "digest", True, '{"amount":5}', **fields))
        return Acquire((key,), session, request_id=f"{key} {fields}", terms=terms)

    return [
        OpenSession(session, 60_000, "worker-h"),
        attempt("doubts/looked-up"),
        ReleaseWithError(session, last_token + 1, "failed", "TimeoutError"),
        attempt("doubts/looked-up", lookup=True),
        ReleaseWithError(session, last_token + 2, "failed", "ConnectionError"),
        attempt("doubts/looked-up", lookup=True, any_digest=True),
        MarkAttempt(session, last_token + 3, "body"),
        MarkAttempt(session, last_token + 3, "pending", DAY_MS),
        attempt("doubts/pending"),
        MarkAttempt(session, last_token + 4, "pending", DAY_MS),
        Release(session, last_token + 4),
        attempt("doubts/declined"),
        Complete(session, last_token + 5, build_error_result("CardDeclined"), DAY_MS),
        attempt("doubts/renewed"),
        Complete(session, last_token + 6, '{"refund":1}', DAY_MS),
        ResolveWithNewIdempotencyKey("doubts/renewed", last_token + 6, "it bounced", "on-call"),
        attempt("doubts/reopened"),
        Release(session, last_token + 7),
        attempt("doubts/reopened", lookup=True),
        MarkAttempt(session, last_token + 8, "not_done"),
    ]


def transfer_operations() -> list[Operation]:
    """Return the verification periods and imports of level 8. The last tokens belong to a later incarnation."""
    session = "i" * 32
    doubt = PortableDoubt(
        "released", 9_000, "worker-i", "t3", 1_600_000_000_000, "Timeout", '{"amount":5}', DAY_MS,
        2, 4_000, 1_600_000_005_000, "ConnectionError",
    )  # fmt: skip
    records = (
        PortableRecord("moved/done", "digest", '{"id":2}', DAY_MS),
        PortableRecord("moved/pending", "digest", doubt=doubt),
        PortableRecord("moved/renewed", generation=7),
        PortableRecord("moved/settled", "digest", doubt=PortableDoubt("expired")),
    )
    settled = PortableRecord("moved/settled", "digest", '{"id":3}', DAY_MS)

    def attempt(key: str, *, verify: bool) -> Acquire:
        terms = Terms(attempt=Attempt(key, "digest", recover=True, verify=verify))
        return Acquire((key,), session, request_id=key, wait_ms=20_000, terms=terms)

    return [
        OpenSession(session, 60_000),
        SetVerification("start", "checked/", DAY_MS, "the template has changed", "on-call"),
        SetVerification("end", "checked/exempt/", 0, "no old messages", "on-call"),
        attempt("checked/verifying", verify=True),
        attempt("checked/unverified", verify=False),
        attempt("checked/exempt/1", verify=True),
        attempt("once/recovering", verify=True),  # stays queued
        ImportRecords(records, 1_000, "moved/", "on-call"),
        ImportRecords((settled,), 18 * 10**12, "moved/", "on-call"),
    ]


def payment_operations(last_token: int) -> list[Operation]:
    """Return the operations of level 9, which create every kind of record that this level adds."""
    session = "j" * 32

    def attempt(*keys: str, reopen: bool = False) -> Acquire:
        fields = Attempt(keys[0], "digest", True, '{"amount":5}', payment=True, reopen=reopen)
        name = f"{keys[0]} {reopen}"
        return Acquire(keys, session, request_id=name, wait_ms=20_000, terms=Terms(attempt=fields))

    doubt = PortableDoubt("expired", 9_000, check_after_ms=0, first_age_ms=12_000, note="paid")
    return [
        OpenSession(session, 60_000, "worker-j"),
        attempt("pay/unknown"),
        Release(session, last_token + 1),
        attempt("pay/recorded"),
        MarkWithNote(session, last_token + 2, "pending", 0, "paid"),
        Release(session, last_token + 2),
        attempt("pay/reopened"),
        Complete(session, last_token + 3, '"ch_1"', DAY_MS),
        attempt("pay/reopened", reopen=True),
        MarkWithNote(session, last_token + 4, "pending", 0, "reversed"),
        attempt("pay/awaited"),
        Complete(session, last_token + 5, '"ch_2"', DAY_MS),
        attempt("pay/awaited", "payments/9", reopen=True),  # waits while the result is stored
        ImportRecords((PortableRecord("pay/moved", "digest", doubt=doubt),), 0, "pay/", "on-call"),
        ReopenSession(session, 60_000, "worker-j", "0" * 32, ("replaced/",)),
    ]


def takeover_operations(last_token: int) -> list[Operation]:
    """Return the operations of level 10: attempts on keys with a record, in a table that is beyond its limits."""
    session = "k" * 32

    def attempt(key: str) -> Acquire:
        fields = Attempt(key, "digest", True, payment=True, reopen=True)
        return Acquire((key,), session, terms=Terms(attempt=fields))

    return [
        OpenSession(session, 60_000, "worker-k"),
        attempt("full/done"),
        Complete(session, last_token + 1, '"ch_3"', DAY_MS),
        attempt("full/unknown"),
        Release(session, last_token + 2),
        build_set_limits(Limits(in_doubt_max=1, done_bytes_max=4_096), 0),
        attempt("full/done"),
        attempt("full/unknown"),
        attempt("full/new"),  # refused
        build_set_limits(Limits(), 1),
    ]


def stray_operations() -> list[Operation]:
    """Return more operations of level 10, which store a session of another cluster's client and the texts of both refusals."""
    session = "l" * 32
    attempts = [
        Acquire(
            (key,), session, request_id=number, terms=Terms(attempt=Attempt(key, "digest", True))
        )
        for number, key in enumerate(("stray/1", "blocked/1"), 1)
    ]
    return [
        ReopenWithSilence(session, 60_000, "worker-l", "1" * 32, ("",), 1_000),
        ReopenWithSilence("m" * 32, 60_000, "worker-m", "1" * 32, ("blocked/",), DAY_MS),
        *attempts,
    ]


def conditional_resolve_operations(last_token: int) -> list[Operation]:
    """Return operations of level 11: a `resolve` that expects the wrong outcome, and one that expects the recorded outcome."""
    session, request = "n" * 32, Resolve("guarded", last_token + 1, "no charge", "on-call")
    return [
        Acquire(("guarded",), session, 60_000),
        Complete(session, last_token + 1, '"ch_4"', DAY_MS),
        ResolveIfUnchanged(request, ""),
        ResolveIfUnchanged(request, '"ch_4"'),
    ]


def cleanup_operations() -> list[Operation]:
    """Return operations of level 11, which leave remembered refusals and a closed session whose cleanup is unfinished."""
    session = "o" * 32
    groups = [tuple(f"many/{hold}/{key}" for key in range(64)) for hold in range(32)]
    return [
        OpenSession(session, 60_000, "worker-o"),
        *(Acquire(keys, session) for keys in groups),
        Acquire(groups[0][:1], "p" * 32, 60_000, request_id=1),
        Cancel("q" * 32, "order-8"),
        CloseSession(session),
        CleanUp(),
        Acquire(groups[-1][:1], "r" * 32, 60_000),
    ]


def stored_result_operations(last_token: int) -> list[Operation]:
    """Return operations of level 12, which store the refusal of a done key in a session and without one."""
    session = "s" * 32
    return [
        OpenSession(session, 60_000, "worker-s"),
        Acquire(("label",), session),
        Complete(session, last_token + 1, '"label_1"', DAY_MS),
        Acquire(("label",), session, request_id=1),
        Acquire(("label",), "t" * 32, 60_000, request_id=1),
    ]


def pending_condition_operations(last_token: int) -> list[Operation]:
    """Return operations of level 12: a key becomes pending, and only the last `resolve` expects that."""
    session, token = "u" * 32, last_token + 1
    request = Resolve("debit", token, "no charge", "on-call")
    return [
        Acquire(("debit",), session, 60_000, terms=Terms(attempt=Attempt("debit", "digest"))),
        MarkAttempt(session, token, "pending", DAY_MS),
        ReleaseWithOutcome(session, token, "failed"),
        ResolveIfUnchanged(request, "", "no"),
        ResolveIfUnchanged(request, "", "overdue"),
        ResolveIfUnchanged(request, "", "yes"),
    ]


def lost_record_operations(last_token: int) -> list[Operation]:
    """Return operations of level 13, which leave two stored refusals, an unconfirmed grant, and a result that waits for `book`."""
    session = "y" * 32

    def attempt(key: str, number: int, **flags: bool) -> Acquire:
        terms = Terms(attempt=Attempt(key, "digest", True, **flags))
        return Acquire((key,), session, request_id=number, wait_ms=20_000, terms=terms)

    return [
        OpenSession(session, 60_000, "worker-y"),
        attempt("booked/later", 1, payment=True),
        Release(session, last_token + 1),
        attempt("booked/later", 2),  # refused
        attempt("booked/later", 3, payment=True),
        MarkWithNote(session, last_token + 2, "pending", 0, "paid"),
        Release(session, last_token + 2),
        ResolveDone("booked/later", last_token + 1, "charged", "on-call", '"ch_5"', DAY_MS),
        Acquire(("awaited",), session),
        attempt("awaited", 4, confirms=True),
        Release(session, last_token + 4),
        SetVerification("start", "lost/", DAY_MS, "rows were deleted", "on-call"),
        attempt("lost/1", 5),  # refused
    ]


def move_and_backup_operations() -> list[Operation]:
    """Return the last operations of level 13, which leave a sealed table that has had an import and a confirmed backup."""
    record = PortableRecord("arriving/1", "digest", '{"id":4}', DAY_MS)
    return [
        ChangeMove(None, MoveState("m1", "receiving", "sqlite:///locks.db", "on-call")),
        ImportRecords((record,), 0, "arriving/", "on-call", "m1"),
        ConfirmBackup(),
    ]


def shared_end_operations(last_token: int) -> list[Operation]:
    """Return operations of level 12, after which a shared hold awaits its cleanup although its key has a later, unclean end."""
    reader, batch = "v" * 32, "w" * 32
    groups = [tuple(f"more/{hold}/{key}" for key in range(64)) for hold in range(48)]
    return [
        Acquire(("rates",), reader, 60_000, terms=Terms("shared")),
        OpenSession(batch, 60_000, "worker-w"),
        *(Acquire(keys, batch) for keys in groups),
        Acquire(("rates",), batch, terms=Terms("shared")),
        CloseSession(batch),
        OpenSession("x" * 32, 60_000, "worker-x"),
        CloseSession("x" * 32),
        ReleaseWithOutcome(reader, last_token + 1, "unclean"),
    ]


def redis_operations() -> list[Operation]:
    """Return the operations of level 6, which create every kind of record that this level adds."""
    writes = (
        RedisWrite("redis/timed", b"\x00\xff", DAY_MS),
        RedisWrite("redis/endless", b"me"),
        RedisWrite("redis/reentrant", b"client:1 (2)", DAY_MS, "hash"),
        RedisWrite("redis/brief", b"me", 100),
    )
    reads = (RedisRead("redis/timed", (0, 0), 1_000),)
    return [
        RedisTransaction(writes, reads, "redis-py at 10.0.0.7"),
        FlushRedisScripts(),
        LoadRedisScript(b"return 1"),
        SetRedisDatabases(True),
        RedisTransaction((RedisWrite("redis-db/2/k", b"you", DAY_MS),), epoch=1),
        RedisTransaction(
            (RedisWrite("redis/stale", b"me"),), epoch=1, listing=RedisListing(b"redis/", 1)
        ),
    ]


def limit_operations(revision: int) -> list[Operation]:
    """Return the operations of level 7. They name every limit, so the state does not depend on later defaults."""
    quotas = (Quota(prefix="payments/", holds=1), Quota(owner="worker-a", sessions=9, waiters=5))
    return [
        build_set_limits(Limits(done_max=1, unclean_max=7, quotas=quotas), revision),
        build_set_limits(Limits(), revision),  # refused: its revision is outdated
    ]


def entries() -> list[bytes]:
    """Return log entries with every kind of operation, and entries in which time passes and sessions expire."""
    made: list[bytes] = []

    def append(batch: list[Operation], elapsed_ms: int = 25, wall_ms: int = 0) -> Machine:
        numbered = enumerate(batch, machine_after(made).last_sequence("n1", 1) + 1)
        addressed = tuple((Origin("n1", 1, number), each) for number, each in numbered)
        made.append(encode_entry(Entry(7, elapsed_ms, addressed, wall_ms, HIGHEST_LEVEL)))
        return machine_after(made)

    kinds = operations()
    for begin in range(0, len(kinds), 4):
        machine = append(kinds[begin : begin + 4], wall_ms=1_700_000_000_000 + begin)
    machine = append(payment_operations(machine.last_token), wall_ms=1_700_000_000_100)
    machine = append(takeover_operations(machine.last_token), wall_ms=1_700_000_000_200)
    doubts = doubt_operations(machine.last_token)
    attempts = attempt_operations(
        machine.last_token + sum(type(each) is Acquire for each in doubts)
    )
    limits = limit_operations(machine.limits_revision)
    append([*doubts, *attempts, *redis_operations(), *transfer_operations(), *limits])
    for _ in range(6):
        append([], elapsed_ms=500)
    machine = append(stray_operations())
    append(conditional_resolve_operations(machine.last_token))
    machine = append(cleanup_operations())
    machine = append([build_set_limits(Limits(), machine.limits_revision)])
    machine = append(stored_result_operations(machine.last_token))
    machine = append(pending_condition_operations(machine.last_token))
    machine = append(lost_record_operations(machine.last_token))
    append(shared_end_operations(machine.last_token))
    append(move_and_backup_operations())
    return made


def machine_after(made: list[bytes]) -> Machine:
    machine = Machine(Limits())
    for each in made:
        machine.apply(decode_entry(each))
    return machine


def peer_frames() -> dict[str, str]:
    """Return the handshake frames of a connection from n1 to n2, and a frame for every kind of message."""
    dialer = frames.encode_hello(
        CLUSTER, "n1", "n2", b"\1" * 32, HandshakeIdentity(b"d" * 16, b"l" * 16)
    )
    acceptor = frames.encode_hello(
        CLUSTER, "n2", "n1", b"\2" * 32, HandshakeIdentity(b"D" * 16, b"l" * 16)
    )
    key = frames.compute_handshake_hmac(SECRET, b"dialer key", dialer, acceptor)
    forwarded = msgspec.msgpack.encode(
        (1, 3, 17, [encode_operation(each) for each in operations()])
    )
    said: list[messages.Message] = [
        messages.Append(
            3, 9, 8, 2, 77, ((3, messages.ENTRY_NO_OP), (3, messages.ENTRY_APPLICATION + b"x"))
        ),
        messages.Ack(3, 10, True, False, 77),
        messages.VoteRequest(4, 9, 3, True),
        messages.Vote(4),
        messages.TermNotice(5),
        messages.PreVoteRequest(5, 9, 3),
        messages.PreVote(5),
        messages.TimeoutNow(5),
        messages.LeadershipTransferRequest(5),
        messages.AdmitDirectoryRequest("n3", "0f" * 16),
        messages.AdmittedDirectories((("n3", 12, "0f" * 16),)),
        messages.SnapshotOffer(5, 78, 100, 4, 1000, b"h" * 32),
        messages.SnapshotChunk(5, 79, 100, 0, b"piece"),
        messages.SnapshotResponse(5, 79, 100, 5, False),
    ]
    member = Member(
        "n4", ("10.0.0.4", 7701), "http://10.0.0.4:7601", directory="0f" * 16, admit_index=12
    )
    said += [
        messages.MembershipNotice(Configuration(21, (Member("n1"), member), epoch=1)),
        messages.MemberChangeRequest(3, True, member),
        messages.MemberChangeResponse(3, "conflict", "another change is under way"),
    ]
    packed = [msgpack.packb(messages.encode(each)) for each in said]
    verdict = msgpack.packb([frames.KIND_VERDICT, "accepted", 0])
    made = {
        "hello of the dialer": dialer,
        "hello of the acceptor": acceptor,
        "proof of the acceptor": frames.compute_handshake_hmac(
            SECRET, b"acceptor", dialer, acceptor
        ),
        "verdict": frames.pack_frame(key, frames.VERDICT_SEQUENCE, verdict),
        "messages": frames.pack_frame(key, 0, frames.pack_body(frames.KIND_RAFT, packed)),
        "forwarded operations": frames.pack_frame(
            key, 1, msgpack.packb([frames.KIND_APPLICATION, [forwarded]])
        ),
    }
    return {name: data.hex() for name, data in made.items()}


async def data_directories(directory: Path) -> dict[str, Any]:
    """Run three nodes, acquire locks, stop the nodes, and return a description of the held locks."""
    async with (
        LocalCluster(directory, name=CLUSTER, settings=SETTINGS, redis=True) as cluster,
        aiohttp.ClientSession() as http,
    ):

        async def post(path: str, body: dict[str, Any], node: str = "n1") -> dict[str, Any]:
            for _ in range(TRIES):
                async with http.post(f"{cluster.url(node)}/v1/{path}", json=body) as response:
                    answer: dict[str, Any] = await response.json(content_type=None)
                if response.status < 300:
                    return answer
                if (
                    answer["code"] != "no_leader"
                ):  # a definite refusal, which is common after a membership change
                    break
                await asyncio.sleep(1)
            raise RuntimeError(f"{path}: {answer}")

        await _leave_and_join(cluster, "n3")
        session = (await post("sessions", {"ttl_ms": DAY_MS, "owner": "keeper"}))["session"]
        await _leave_records(post, session, "stored")
        held: dict[str, int] = {}
        for number in range(3 * HELD):
            key = f"kept/{number}"
            node = cluster.names[number % 3]
            grant = await post("locks/acquire", {"key": key, "session": session}, node)
            if number % 3 == 0:
                held[key] = grant["token"]
            else:
                await post("locks/release", {"session": session, "token": grant["token"]}, node)
        note = {"session": session, "token": held["kept/0"], "value": "psp_called"}
        await post("locks/checkpoint", note)
        attempt = {"session": session, "attempt": {"digest": "digest"}}
        done = {"result": "1", "retain_ms": DAY_MS}
        for call, fields in (("complete", done), ("release", {"outcome": "failed"})):
            grant = await post("locks/acquire", {"key": f"once/{call}", **attempt})
            await post(f"locks/{call}", {"session": session, "token": grant["token"], **fields})
        await _leave_pending_key(post, session)
        await _leave_periods(post, session)
        await _leave_payments(post, session)
        async with redis.asyncio.from_url(f"redis://{cluster.redis['n1']}/2") as client:
            await client.set("kept", b"\xff", nx=True)
            held["redis-db/2/kept"] = await client.execute_command("FENCE", "kept")
        async with asyncio.timeout(SNAPSHOT_WITHIN_SECONDS):
            while not all(_has_snapshot(cluster, name) for name in cluster.names):
                await post("sessions/renew", {"session": session})
        told = {"session": session, "held": held, "checkpoint": {"kept/0": "psp_called"}}
        async with http.post(f"{cluster.url('n1')}/v1/cluster/backup") as response:
            response.raise_for_status()
            (directory / "backup").write_bytes(await response.read())
        await _leave_records(post, session, "journal")
        return told


async def _leave_records(
    post: Callable[..., Awaitable[dict[str, Any]]], session: str, prefix: str
) -> None:
    """Create a done record and an unclean end under `prefix`."""
    done = {"result": f"result of {prefix}", "retain_ms": DAY_MS}
    for name, call, fields in (
        ("done", "complete", done),
        ("unclean", "release", {"outcome": "unclean"}),
    ):
        grant = await post("locks/acquire", {"key": f"{prefix}/{name}", "session": session})
        await post(f"locks/{call}", {"session": session, "token": grant["token"], **fields})


async def _leave_pending_key(post: Callable[..., Awaitable[dict[str, Any]]], session: str) -> None:
    attempt = {"digest": "digest", "arguments": '{"amount":5}'}
    grant = await post(
        "locks/acquire", {"key": "once/pending", "session": session, "attempt": attempt}
    )
    hold = {"session": session, "token": grant["token"]}
    await post("locks/mark", {**hold, "mark": "pending", "check_after_ms": DAY_MS})
    await post("locks/release", {**hold, "outcome": "failed", "error": "Pending"})


async def _leave_payments(post: Callable[..., Awaitable[dict[str, Any]]], session: str) -> None:
    """Create a recorded payment outcome, and an attempt that has reopened its key."""

    async def acquire(key: str) -> dict[str, Any]:
        attempt = {"digest": "digest", "payment": True, "reopen": True}
        grant = await post("locks/acquire", {"key": key, "session": session, "attempt": attempt})
        return {"session": session, "token": grant["token"]}

    hold = await acquire("pay/recorded")
    await post("locks/mark", {**hold, "mark": "pending", "check_after_ms": 0, "note": "paid"})
    await post("locks/release", {**hold, "outcome": "failed"})
    hold = await acquire("pay/reopened")
    await post("locks/complete", {**hold, "result": '"ch_1"', "retain_ms": DAY_MS})
    await acquire("pay/reopened")


async def _leave_periods(post: Callable[..., Awaitable[dict[str, Any]]], session: str) -> None:
    """Create imported records, verification periods started by an import and by an operator, and a verifying attempt."""
    records = [
        {"key": "moved/done", "digest": "digest", "result": "2", "retain_ms": DAY_MS},
        {"key": "moved/doubt", "digest": "digest", "doubt": {"ended": "expired"}},
    ]
    below = {"prefix": "moved/", "operator": "on-call"}
    await post("records/import", {**below, "records": records, "floor": 1_000})
    period = {"action": "start", "prefix": "checked/", "reason": "a new template"}
    await post("verification", {**period, "operator": "on-call"})
    attempt = {"digest": "digest", "verify": True}
    await post("locks/acquire", {"key": "checked/1", "session": session, "attempt": attempt})


async def _leave_and_join(cluster: LocalCluster, name: str) -> None:
    """Remove a node and add it again as a voter, so that the log and the snapshots contain membership changes."""
    others = ",".join(cluster.url(other) for other in cluster.names if other != name)
    config = ("--config", str(cluster.config_path))
    for arguments in (("remove", name), ("add", name, *config)):
        for _ in range(
            TRIES
        ):  # refused until the format level has risen and the last change is committed
            command = (
                sys.executable,
                "-m",
                "holdfast",
                "members",
                *arguments,
                "--endpoints",
                others,
            )
            if await (await asyncio.create_subprocess_exec(*command)).wait() == 0:
                break
            await asyncio.sleep(1)
        else:
            raise RuntimeError(f"members {arguments[0]} did not succeed")
    # `members add` returns before the added node has applied the membership change.
    await cluster.wait_ready(name)


def _has_snapshot(cluster: LocalCluster, name: str) -> bool:
    return any(
        path.name.startswith("snapshot-") and "." not in path.name
        for path in cluster.data_dir(name).iterdir()
    )


def pack_directories(directory: Path) -> bytes:
    """Return the data directories as a gzipped tar archive, without their lock files."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as archive:
        for path in sorted((directory / "data").rglob("*")):
            if path.is_file() and path.name != "lock":
                info = tarfile.TarInfo(str(path.relative_to(directory)))
                data = path.read_bytes()
                info.size, info.mode = len(data), 0o600
                archive.addfile(info, io.BytesIO(data))
    return out.getvalue()


def write_level(directory: Path) -> None:
    """Write all files of the highest format level into a new directory."""
    write_cluster(directory)
    made = entries()
    machine = machine_after(made)
    told = {"entries": [each.hex() for each in made], "state_hash": machine.state_hash().hex()}
    _write_json(directory / "entries.json", told)
    (directory / "snapshot.bin").write_bytes(machine.snapshot())
    _write_json(directory / "frames.json", peer_frames())


def write_cluster(directory: Path) -> None:
    """Write the data directories, the description and the backup of a stopped cluster into a new directory."""
    if directory.exists():
        raise SystemExit(
            f"{directory} exists, and fixtures are never made again; delete it only if no release has its level"
        )
    with tempfile.TemporaryDirectory() as name:
        held = asyncio.run(data_directories(Path(name)))
        directory.mkdir(parents=True)
        (directory / "cluster.tar.gz").write_bytes(pack_directories(Path(name)))
        (directory / "backup.gz").write_bytes(gzip.compress(Path(name, "backup").read_bytes()))
    _write_json(directory / "cluster.json", held)


def _write_json(path: Path, value: object) -> None:
    path.write_text(json.dumps(value, indent=1) + "\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--release", metavar="VERSION", help="write only the cluster of this release"
    )
    parser.add_argument("--out", type=Path, default=OUT)
    options = parser.parse_args()
    directory = options.out / f"level-{HIGHEST_LEVEL}"
    if options.release is None:
        write_level(directory)
    else:
        write_cluster(directory / options.release)
    return 0


if __name__ == "__main__":
    sys.exit(main())
