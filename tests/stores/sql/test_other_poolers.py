"""Tests of the store behind poolers other than PgBouncer, with stand-ins that follow their source."""

from __future__ import annotations

import contextlib
import socket
import socketserver
import threading

import pytest
import sqlalchemy as sa

import holdfast
from holdfast.stores.address import parse_store_address
from holdfast.stores.connection.transport import NoResponse
from holdfast.stores.sql.connections.pipeline import get_pipeline, send
from holdfast.stores.sql.postgresql import preparing
from holdfast.stores.sql.runner.database import Database
from kit.cutting import read_postgres_message


def build_message(kind, body):
    return kind + (len(body) + 4).to_bytes(4) + body


class BeginDeferrer(socketserver.StreamRequestHandler):
    """A connection to a pooler that treats BEGIN as PgDog does.

    Outside a transaction, it answers a query that begins with BEGIN at once, with one result. It runs that query unseen before the
    next request, or drops it if that ends the transaction.
    """

    disable_nagle_algorithm = True

    def handle(self):
        self.status, self.hides_response = b"I", False
        with socket.create_connection(("127.0.0.1", self.server.upstream_port)) as upstream:
            upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            responses = threading.Thread(target=self.pass_responses, args=[upstream])
            responses.start()
            with contextlib.suppress(OSError):  # a socket was closed
                self.pass_requests(upstream)
                upstream.shutdown(socket.SHUT_WR)
            responses.join()

    def answer(self, tag, status):
        self.wfile.write(build_message(b"C", tag + b"\0") + build_message(b"Z", status))

    def pass_requests(self, upstream):
        deferred = b""
        while message := read_postgres_message(self.rfile):
            query = message[5:] if message.startswith(b"Q") else b""
            if query.startswith(b"BEGIN") and self.status == b"I":
                deferred = message
                self.answer(b"BEGIN", b"T")
            elif deferred and query.startswith((b"COMMIT", b"ROLLBACK")):
                deferred = b""
                self.answer(query.rstrip(b"\0"), b"I")
            else:
                self.hides_response |= bool(deferred)
                upstream.sendall(deferred + message)
                deferred = b""

    def pass_responses(self, upstream):
        with contextlib.suppress(OSError), upstream.makefile("rb") as stream:
            while message := read_postgres_message(stream):
                is_hidden = self.hides_response
                if message.startswith(b"Z"):
                    self.status, self.hides_response = message[5:], False
                if message.startswith(b"K"):  # a pooler makes up a process id
                    message = build_message(b"K", bytes([0, 0, 0, 1] * 2))
                if not is_hidden:
                    self.wfile.write(message)


@pytest.fixture
def deferring_url(postgres_server, postgres_url):
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), BeginDeferrer) as pooler:
        pooler.upstream_port = postgres_server.port
        serving = threading.Thread(target=pooler.serve_forever, args=[0.01])
        serving.start()
        url = sa.make_url(postgres_url).set(port=pooler.server_address[1])
        yield f"{url.render_as_string(hide_password=False)}?sslmode=disable&gssencmode=disable"
        pooler.shutdown()
        serving.join()


@pytest.mark.parametrize("option", ["", "&prepare=false"])
def test_locks_and_once_work_behind_a_pooler_that_answers_begin_itself(deferring_url, option):
    runs = []
    with (
        holdfast.connect_sync(deferring_url + option) as first,
        holdfast.connect_sync(deferring_url + option) as second,
    ):
        for holder, rival in [(first, second), (second, first)] * 3:
            with holder.lock("a"):
                assert not rival.acquire_lock("a")
            assert holder.once("invoices/1")(lambda: runs.append(1) or "sent")() == "sent"
    assert runs == [1]


def test_response_with_too_few_results_leaves_the_outcome_unknown(deferring_url):
    def send_with_begin(connection):
        get_pipeline(connection)._sends_begin_alone = False
        send(connection, sa.text("SELECT 1"), {})

    with (
        contextlib.closing(Database(parse_store_address(deferring_url))) as database,
        pytest.raises(NoResponse, match="a proxy has returned 1 results for 4 statements"),
    ):
        database.transact(send_with_begin)


@pytest.mark.parametrize(
    ("new_name", "may_prepare"), [("PGBOUNCER_7", True), ("supavisor_5d41402a", False)]
)
def test_only_pgbouncer_is_trusted_among_the_poolers_that_rename_a_statement(new_name, may_prepare):
    queries = []

    def query(text):
        queries.append(text)
        return [new_name]

    assert preparing.probe_tracking(query, lambda name, text: None, queries.append) is may_prepare
    assert all(each.startswith("SELECT") for each in queries)
