"""A relay that cuts a worker off from its database at a chosen point, and a search over all such points.

A cut is silent: the server keeps its connections, and neither gets nor can send anything more. A frozen worker looks the same.
The relay knows the messages of the protocol. Its *points* are the end of each message of the worker, and the middle of each one
that needs more than one TCP segment.
"""

from __future__ import annotations

import contextlib
import gc
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import pytest
from sqlalchemy import make_url

from kit import mysql
from kit.pgbouncer import PgBouncer
from kit.waiting import block_until

SEGMENT_BYTES: Final = 1_400
POINTS_MAX: Final = 1_000
CUTS_AT_ONCE: Final = 8
"""Each cut takes as long as a lease or a timeout, so several of them wait together."""
TRIES_MAX: Final = 10
VICTIM_SECONDS_MAX: Final = 150.0
"""On an overloaded machine, a victim can use up the wait and the timeout of several calls before it reaches its point or fails."""


def read_postgres_message(stream):
    """Read one message of a client. Only those of the startup have no type, and begin with a zero byte of their length."""
    head = stream.read(1)
    head += stream.read(3 if head == b"\0" else 4)
    return head + stream.read(max(0, int.from_bytes(head[-4:]) - 4))


def read_mysql_message(stream):
    head = stream.read(4)
    return head + stream.read(int.from_bytes(head[:3], "little"))


class CuttingRelay:
    """A context manager that forwards from `url` to the database at `target`, until the point with the number `point`."""

    def __init__(self, target, point):
        address = make_url(target)
        is_postgres = address.get_backend_name() == "postgresql"
        self._read_message = read_postgres_message if is_postgres else read_mysql_message
        self._server_port = address.port
        self._listener = socket.create_server(("127.0.0.1", 0))
        address = address.set(port=self._listener.getsockname()[1])
        if not is_postgres:
            address = address.update_query_dict({"ssl_disabled": "true"})
        self.url = address.render_as_string(hide_password=False)
        self.cut_after = None
        """The last bytes that the server got, once the relay has cut."""
        self._points_left = point
        self._is_counting = False
        self._is_open = threading.Event()
        self._is_open.set()
        self._mutex = threading.Lock()
        self._sockets = []
        self._threads = []

    def __enter__(self):
        self._start(self._accept)
        return self

    def __exit__(self, *_):
        _shut_down(self._listener)
        self._threads[0].join()
        self.reconnect()
        for thread in self._threads:
            thread.join()
        for each in (self._listener, *self._sockets):
            each.close()

    @contextlib.contextmanager
    def counting(self):
        """Count the points within the block."""
        self._is_counting = True
        try:
            yield
        finally:
            self._is_counting = False

    def reconnect(self):
        """Close all connections, and forward new ones without another cut."""
        with self._mutex:
            for each in self._sockets:
                _shut_down(each)
            self._points_left = -1
            self._is_open.set()

    def _start(self, work, *arguments):
        def run():
            with contextlib.suppress(OSError):  # a socket was closed
                work(*arguments)

        thread = threading.Thread(target=run)
        self._threads.append(thread)
        thread.start()

    def _accept(self):
        while True:
            client, _ = self._listener.accept()
            with self._mutex:
                self._sockets.append(client)
                if self._is_open.is_set():
                    self._connect(client)

    def _connect(self, client):
        server = socket.create_connection(("127.0.0.1", self._server_port))
        self._sockets.append(server)
        for each in (client, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._start(self._forward_requests, client, server)
        self._start(self._forward_responses, server, client)

    def _forward_requests(self, client, server):
        with client.makefile("rb") as stream:
            while message := self._read_message(stream):
                middle = len(message) // 2
                is_large = len(message) > SEGMENT_BYTES
                for piece in (message[:middle], message[middle:]) if is_large else (message,):
                    self._forward_to_point(piece, server)
        self._is_open.wait()
        _shut_down(server)

    def _forward_to_point(self, piece, server):
        self._is_open.wait()
        with self._mutex:
            is_cut = self._is_counting and self._points_left == 0
            if self._is_counting:
                self._points_left -= 1
            if is_cut:
                self._is_open.clear()
        server.sendall(piece)
        if is_cut:
            self.cut_after = piece

    def _forward_responses(self, server, client):
        while piece := server.recv(65_536):
            self._is_open.wait()
            client.sendall(piece)
        self._is_open.wait()
        _shut_down(client)


def _shut_down(line):
    with contextlib.suppress(OSError):  # the other side was faster
        line.shutdown(socket.SHUT_RDWR)


def cut_at_every_point(target, run_victim, run_successor, *, at_once=CUTS_AT_ONCE):
    """Cut a worker off at each of its points in turn, and let another worker follow it. Return the number of points.

    Args:
        target: The address of the database.
        run_victim: Called with a relay and a new name for its keys. It works through the relay, within `counting`.
        run_successor: Called with the same name during the cut. It raises if it does not get through.
        at_once: The number of cuts that run together. Lower it if all victims need the same lock.
    """
    for first in range(0, POINTS_MAX, at_once):
        with ThreadPoolExecutor(at_once) as threads:
            runs = [
                threads.submit(_cut_at, point, target, run_victim, run_successor)
                for point in range(first, first + at_once)
            ]
        cuts = sum(each.result() for each in runs)
        if cuts < at_once:
            gc.collect()  # so that a leaked connection fails this test
            return first + cuts
    raise AssertionError(f"the victim has more than {POINTS_MAX} points")


def _cut_at(point, target, run_victim, run_successor):
    """Return whether the victim has reached `point`. On a busy machine it can lose its short lease first, and then runs again."""
    for attempt in range(TRIES_MAX):
        name = f"cut_{point}_{attempt}"
        with CuttingRelay(target, point) as relay, ThreadPoolExecutor(1) as thread:
            victim = thread.submit(run_victim, relay, name)
            try:
                block_until(
                    lambda: relay.cut_after or victim.done(),  # noqa: B023 - called at once
                    seconds_max=VICTIM_SECONDS_MAX,
                )
                if relay.cut_after:
                    run_successor(name)
                    return True
            except Exception as error:
                error.add_note(f"point {point} is after {relay.cut_after!r:.300}")
                raise
            finally:
                relay.reconnect()
        if victim.exception() is None:
            return False
    raise victim.exception()


def _declare(route, *needs, is_in_gate=False):
    marks = [pytest.mark.needs(*needs), *([] if is_in_gate else [pytest.mark.release])]
    return pytest.param(route, marks=marks)


POSTGRES_ROUTES: Final = [
    _declare("psycopg", "postgres_server", is_in_gate=True),
    _declare("psycopg-pgbouncer", "postgres_server", "external_programs", is_in_gate=True),
    _declare("psycopg-older_pgbouncer", "postgres_server", "external_programs"),
    _declare("psycopg2", "postgres_server"),
    _declare("psycopg2-pgbouncer", "postgres_server", "external_programs"),
]
ROUTES: Final = [*POSTGRES_ROUTES, *(_declare(each, f"{each}_server") for each in mysql.SERVERS)]
"""The parameters for `open_route`: a database, or a driver of PostgreSQL and its pooler."""


@contextlib.contextmanager
def open_route(request, route):
    """Yield the address of an empty database at the end of `route`."""
    if route in mysql.SERVERS:
        yield request.getfixturevalue(f"{route}_url")
        return
    driver, _, pooler = route.partition("-")
    url = request.getfixturevalue("postgres_url").replace("+psycopg", f"+{driver}")
    if not pooler:
        yield url
        return
    server = request.getfixturevalue("postgres_server")
    # A message that is cut in its middle occupies one server connection of the pool.
    with PgBouncer(server, pool_size=4 * CUTS_AT_ONCE, is_current=pooler == "pgbouncer") as bouncer:
        yield bouncer.redirect(url)
