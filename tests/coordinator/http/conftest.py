"""Fixtures that run the HTTP layer on a real lock table without Raft.

Each operation is its own log entry and is applied immediately.
"""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import aiohttp
import msgspec
import pytest

from holdfast.protocol.cluster.node_report import CertificateReport, DiskSyncTimes, PeerReport
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Barrier, Entry, Operation, Origin, Withdraw
from holdfast.table.outcomes import Queued, Refused, TableOutcome
from holdfast_coordinator.http import HttpServer, start_http
from holdfast_coordinator.node.diagnostics.report import NodeReport, ProcessHealth
from holdfast_coordinator.node.types import (
    AdminRefused,
    ClusterStatus,
    NodeStatus,
    SnapshotPayloadReader,
    StorageStatus,
    Unknown,
)
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotHeader,
    compute_snapshot_info,
    encode_header,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    from holdfast_coordinator.node.types import Submission


class FakeNode:
    """A single-node `NodePort` that applies operations directly to a lock table.

    Values in `answers` are returned in order instead of the lock table's results. `withdrawn` records the requests whose
    callers went away.
    """

    def __init__(self, limits: Limits | None = None, *, waits_end_at_once: bool = False) -> None:
        self.machine = Machine(limits or Limits())
        self.is_ready = True
        self.follows_log = True
        self.is_damaged = False
        self.is_at_served_level = True
        self.is_full = False
        self.with_room: set[str] = set()
        """Tenants that have less than their share while it is full."""
        self.lag_ms: int | None = 7
        self.leader: str | None = "n1"
        self.members_revision = 0
        self.has_changed = False
        self.admin = self
        self.admin_refusal: AdminRefused | None = None
        self.changes: list[tuple[object, ...]] = []
        """Of members, as they were asked for."""
        self.read_refusal: Refused | Unknown | None = None
        self.answers: list[TableOutcome | Unknown | BaseException] = []
        self.withdrawn: list[Origin] = []
        self.submitted: list[Operation] = []
        self.queued = asyncio.Event()
        self.withdrew = asyncio.Event()
        self._waits_end_at_once = waits_end_at_once
        self._sequence = 0
        self._waiting: dict[Origin, asyncio.Future[TableOutcome]] = {}
        self._streamed: dict[Origin, Submission] = {}
        self._told: list[Callable[[], None]] = []
        self.wall_ms = 1_700_000_000_000
        self.level = HIGHEST_LEVEL

    def overload_retry_after_ms(self, tenant: str = "") -> int | None:
        return 1_234 if self.is_full and tenant not in self.with_room else None

    async def submit(self, operation: Operation, tenant: str = "") -> TableOutcome | Unknown:
        self.submitted.append(operation)
        if self.answers:
            answer = self.answers.pop(0)
            if isinstance(answer, BaseException):
                raise answer
            return answer
        origin = self._origin()
        outcome = self._apply(((origin, operation),))[origin]
        if not isinstance(outcome, Queued):
            return outcome
        waiting = asyncio.get_running_loop().create_future()
        self._waiting[origin] = waiting
        self.queued.set()
        if self._waits_end_at_once:
            self.advance(getattr(operation, "wait_ms", 0))
        try:
            return await waiting
        except asyncio.CancelledError:
            self._waiting.pop(origin, None)
            self._apply(((self._origin(), Withdraw(*origin)),))
            self.withdrawn.append(origin)
            self.withdrew.set()
            raise

    def submit_all(self, submissions: Sequence[Submission], tenant: str = "") -> None:
        """Apply all submissions in one log entry, as a real node does."""
        origins = {}
        for submission in submissions:
            self.submitted.append(submission.operation)
            if self.answers:
                answer = self.answers.pop(0)
                if isinstance(answer, BaseException):
                    raise answer
                submission.respond(answer)
            else:
                origins[self._origin()] = submission
        if not origins:
            return
        told = self._apply(tuple((origin, each.operation) for origin, each in origins.items()))
        for origin, submission in origins.items():
            outcome = told[origin]
            if isinstance(outcome, Queued):
                self._streamed[origin] = submission
                self.queued.set()
                if self._waits_end_at_once:
                    self.advance(getattr(submission.operation, "wait_ms", 0))
            else:
                submission.respond(outcome)

    def abandon(self, submission: Submission) -> None:
        for origin, waiting in self._streamed.items():
            if waiting is submission:
                del self._streamed[origin]
                self._apply(((self._origin(), Withdraw(*origin)),))
                self.withdrawn.append(origin)
                self.withdrew.set()
                return

    def advance(self, milliseconds: int) -> None:
        """Let cluster time pass."""
        while milliseconds > 0:
            self._apply((), min(milliseconds, 500))
            milliseconds -= 500

    def hash_but_for_counters(self) -> bytes:
        """Return the hash of the lock table, ignoring the per-node operation counters and the deadlock counter."""
        copy = Machine.restore(self.machine.snapshot(), self.machine.state.limits)
        copy.state.origins.last.clear()
        copy.state.totals.deadlocks = 0
        return copy.state_hash()

    async def table_for_diagnostics(self) -> Machine:
        return await self.readable_table()

    async def readable_table(self) -> Machine:
        return self.machine

    async def barrier(self) -> Refused | Unknown | None:
        if self.read_refusal is None:
            self._apply(((self._origin(), Barrier()),))
        return self.read_refusal

    def on_applied(self, told: Callable[[], None]) -> Callable[[], None]:
        self._told.append(told)
        return lambda: self._told.remove(told)

    def tell(self) -> None:
        """Notify the listeners, as a real node does after applying an entry or installing a snapshot."""
        for told in self._told:
            told()

    def status(self) -> ClusterStatus:
        me = NodeStatus("n1", "http://127.0.0.1:7601", "127.0.0.1:7701", "leader", 3)
        other = NodeStatus("n2", "http://127.0.0.1:7602", "127.0.0.1:7702", "unreachable")
        return ClusterStatus(
            node="n1",
            leader=self.leader,
            term=2,
            nodes=(me, other),
            commit_index=4,
            applied_index=3,
            cluster_time_ms=self.machine.cluster_time_ms,
            cluster="test",
            has_changed=self.has_changed,
            leader_changes=1,
            rejected={"schema": 2},
            timed_out={"silent peer": 3},
            dropped={"ack of an older term": 4},
            storage=StorageStatus(
                journal_bytes=4096,
                journal_segments=2,
                log_entries=4,
                snapshot_index=3,
                snapshot_bytes=512,
                snapshots={"taken": 5, "failed": 1, "superseded": 0},
                snapshots_sent=6,
                snapshots_installed=7,
            ),
        )

    def diagnostic_report(self) -> NodeReport:
        peers = (PeerReport("n2", connected=False), PeerReport("n3", True, "0.2", 3))
        vitals = ProcessHealth(
            DiskSyncTimes(1_000, 700, 2_000, 9_000),
            (CertificateReport("raft_tls.certificate", "n1.pem", 1_800_000_000_000),),
            {"limits": "af82"},
            disk_free_bytes=1 << 30,
            disk_used_bytes=1 << 20,
            stalls=4,
        )
        return NodeReport("0.1", 1, 1, 2, 5_000_000, 3, peers, vitals)

    async def step_down(self) -> str:
        if self.admin_refusal is not None:
            raise self.admin_refusal
        return "n2"

    async def replace_node(self, name: str) -> None:
        if self.admin_refusal is not None:
            raise self.admin_refusal

    async def add_member(self, name: str, raft: tuple[str, int], http: str) -> None:
        if self.admin_refusal is not None:
            raise self.admin_refusal
        self.changes.append((name, raft, http))

    async def remove_member(self, name: str) -> None:
        if self.admin_refusal is not None:
            raise self.admin_refusal
        self.changes.append((name,))

    async def reload_addresses(self) -> int:
        if self.admin_refusal is not None:
            raise self.admin_refusal
        return 7

    async def open_backup(self) -> tuple[bytes, SnapshotPayloadReader]:
        if self.admin_refusal is not None:
            raise self.admin_refusal
        payload = self.machine.snapshot()
        head = encode_header(
            SnapshotHeader(compute_snapshot_info(3, 2, payload), "test", installed=False)
        )
        return head, BytesReader(payload)

    def session_ref(self, session: str) -> str:
        return hashlib.sha256(session.encode()).hexdigest()[:16]

    def _origin(self) -> Origin:
        self._sequence += 1
        return Origin("n1", 1, self._sequence)

    def _apply(
        self, operations: tuple[tuple[Origin, Operation], ...], elapsed_ms: int = 0
    ) -> dict[Origin, TableOutcome]:
        outcomes = dict(
            self.machine.apply(Entry(1, elapsed_ms, operations, self.wall_ms, self.level))
        )
        for origin, outcome in outcomes.items():
            waiting = self._waiting.get(origin)
            if waiting is not None and not isinstance(outcome, Queued):
                del self._waiting[origin]
                waiting.set_result(outcome)
            streamed = self._streamed.get(origin)
            if streamed is not None and not isinstance(outcome, Queued):
                del self._streamed[origin]
                streamed.respond(outcome)
        self.tell()
        return outcomes


@dataclass(frozen=True)
class BytesReader:
    """A reader that serves a backup's payload from memory."""

    payload: bytes

    def read(self, offset: int, length: int) -> bytes:
        return self.payload[offset : offset + length]

    def close(self) -> None: ...


@dataclass(frozen=True)
class Reply:
    status: int
    headers: Any
    raw: bytes

    @property
    def body(self) -> Any:
        if self.headers["Content-Type"] == "application/msgpack":
            return msgspec.msgpack.decode(self.raw)
        return msgspec.json.decode(self.raw)

    @property
    def code(self) -> str:
        """Check that the response is a well-formed `application/problem+json` document, and return its error code."""
        assert self.headers["Content-Type"] == "application/problem+json", self.raw
        body = msgspec.json.decode(self.raw)
        assert body["status"] == self.status
        assert body["type"] == f"urn:holdfast:problem:{body['code']}"
        assert body["title"]
        assert body["detail"]
        return str(body["code"])


class Caller:
    """A plain HTTP client for one test server."""

    def __init__(self, http: aiohttp.ClientSession, server: HttpServer) -> None:
        self.http = http
        self.url = f"http://127.0.0.1:{server.port}"
        self.port = server.port
        self.server = server

    async def send(self, method: str, path: str, **kwargs: Any) -> Reply:
        async with self.http.request(method, self.url + path, **kwargs) as response:
            return Reply(response.status, response.headers, await response.read())

    async def post(self, path: str, body: Any, query: str = "") -> Reply:
        return await self.send("POST", path + query, json=body)

    async def get(self, path: str, **query: Any) -> Reply:
        return await self.send("GET", path, params=query)

    async def acquire(self, key: str, **fields: Any) -> Reply:
        if "session" not in fields:
            fields.setdefault("ttl_ms", 10_000)
        return await self.post("/v1/locks/acquire", {"key": key, **fields})

    async def open(self, session: str, ttl_ms: int = 10_000) -> Reply:
        return await self.post("/v1/sessions", {"session": session, "ttl_ms": ttl_ms})


@pytest.fixture(scope="session")
def make_node() -> Callable[..., FakeNode]:
    return FakeNode


@pytest.fixture
async def node() -> FakeNode:
    return FakeNode()


@pytest.fixture
async def serve() -> AsyncIterator[Callable[..., Any]]:
    """Start a server for a node: `caller = await serve(node, http_limits=...)`."""
    servers: list[HttpServer] = []
    async with aiohttp.ClientSession() as http:

        async def start(node: FakeNode, **options: Any) -> Caller:
            server = await start_http(node, "127.0.0.1", 0, **options)
            servers.append(server)
            return Caller(http, server)

        yield start
    for server in servers:
        await server.close()


@pytest.fixture
async def caller(serve: Callable[..., Any], node: FakeNode) -> Caller:
    return await serve(node)
