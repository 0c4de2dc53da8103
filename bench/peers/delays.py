"""Make one machine behave like a data centre: a round trip of 1 ms between nodes, and 2 ms more for each sync.

    python bench/peers/delays.py LISTEN_PORT:TARGET_PORT ...

Both delays are applied from outside, so they are the same for every server and need no privileges. This program relays loopback
connections between the nodes. strace delays the syncs, and a seccomp filter spares all other system calls.
"""

from __future__ import annotations

import contextlib
import select
import socket
import sys
import threading
import time
from collections import deque
from typing import Final

ONE_WAY_SECONDS: Final = 0.0005
CHUNKS_IN_FLIGHT_MAX: Final = 256
SLOW_SYNC_COMMAND: Final = (
    *("strace", "--daemonize", "--follow-forks", "--seccomp-bpf", "--output=/dev/null"),
    *("--trace=fdatasync,fsync", "--signal=none", "--inject=fdatasync,fsync:delay_exit=2000"),
)
"""The prefix of a server's command. The server keeps its process id, and strace ends with it."""


def build_relay_command(ports: dict[int, int]) -> list[str]:
    """Return the command that relays connections from each key of `ports` to its value."""
    return [sys.executable, __file__, *(f"{listen}:{target}" for listen, target in ports.items())]


def forward(source: socket.socket, target: socket.socket) -> None:
    """Copy bytes in one direction, each chunk after the delay, until either side closes."""
    chunks: deque[tuple[float, bytes]] = deque()
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with contextlib.suppress(OSError):  # a node has stopped
        while True:
            timeout = max(0.0, chunks[0][0] - time.perf_counter()) if chunks else None
            readers = [source] if len(chunks) < CHUNKS_IN_FLIGHT_MAX else []
            if select.select(readers, [], [], timeout)[0]:
                if not (data := source.recv(65_536)):
                    break
                chunks.append((time.perf_counter() + ONE_WAY_SECONDS, data))
            while chunks and chunks[0][0] <= time.perf_counter():
                target.sendall(chunks.popleft()[1])
        target.sendall(b"".join(data for _, data in chunks))
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def relay(listener: socket.socket, target_port: int) -> None:
    while True:
        source, _ = listener.accept()
        try:
            target = socket.create_connection(("127.0.0.1", target_port))
        except ConnectionRefusedError:  # the node is still starting, and its peer retries
            source.close()
            continue
        for pair in ((source, target), (target, source)):
            threading.Thread(target=forward, args=pair, daemon=True).start()


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        listen_port, to_port = map(int, argument.split(":"))
        server = socket.create_server(("127.0.0.1", listen_port))
        threading.Thread(target=relay, args=(server, to_port)).start()
