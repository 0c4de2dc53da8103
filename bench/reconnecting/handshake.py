"""What a new TLS connection costs a node on this system, with the system's OpenSSL settings on both sides."""

from __future__ import annotations

import socket
import ssl
import time
from typing import Any, Final

from measuring import cpu_seconds

from reconnecting.service import Service

HANDSHAKES: Final = 500
"""The kernel counts CPU time in ticks of 10 ms, so this resolves 0.02 ms."""
SOCKET_SECONDS_MAX: Final = 10.0
RECORD_BYTES_MAX: Final = 2**14
SESSION_ID_OFFSET: Final = 5 + 4 + 2 + 32
"""In a ServerHello of RFC 8446, after the headers of the record and the message, the version and the random bytes."""
KEY_SHARE_EXTENSION: Final = 51
GROUPS: Final = {
    23: "P-256",
    24: "P-384",
    25: "P-521",
    29: "X25519",
    30: "X448",
    4587: "SecP256r1MLKEM768",
    4588: "X25519MLKEM768",
    4589: "SecP384r1MLKEM1024",
}


def parse_group(server_hello: bytes) -> str:
    """Return the group of the key exchange from the first bytes of a TLS 1.3 server. Python's `ssl` does not tell it."""

    def read_number(offset: int) -> int:
        return int.from_bytes(server_hello[offset : offset + 2])

    cipher_suite = SESSION_ID_OFFSET + 1 + server_hello[SESSION_ID_OFFSET]
    extensions_length = cipher_suite + 3  # after the compression method
    extension = extensions_length + 2
    end = extension + read_number(extensions_length)
    while extension < end:
        if read_number(extension) == KEY_SHARE_EXTENSION:
            group = read_number(extension + 4)
            return GROUPS.get(group, f"group {group}")
        extension += 4 + read_number(extension + 2)
    raise ValueError("the node's ServerHello has no key share, so it does not speak TLS 1.3")


def shake_hands(tls: ssl.SSLContext, port: int) -> bytes:
    """Open a TLS connection to a node and close it again, and return what the node sent in the handshake."""
    incoming, outgoing, received = ssl.MemoryBIO(), ssl.MemoryBIO(), b""
    state = tls.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    with socket.create_connection(("127.0.0.1", port), SOCKET_SECONDS_MAX) as connection:
        while True:
            try:
                state.do_handshake()
                break
            except ssl.SSLWantReadError:
                connection.sendall(outgoing.read())
                if not (data := connection.recv(RECORD_BYTES_MAX)):
                    raise ConnectionError(
                        "the node closed the connection in the handshake"
                    ) from None
                incoming.write(data)
                received += data
        connection.sendall(outgoing.read())
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(RECORD_BYTES_MAX):  # until the node has done its part
            pass
    return received


def measure_handshake(service: Service, count: int = HANDSHAKES) -> dict[str, Any]:
    """Return a follower's CPU time to accept, secure and close a connection, less what it uses when idle. This blocks."""
    node = min(service.ports.keys() - {service.list_leaders()[-1]})
    if (pid := service.find_pid(node)) is None:
        raise RuntimeError(f"the follower {node} does not run")
    tls = ssl.create_default_context(cafile=service.address["ca"])
    group = parse_group(shake_hands(tls, service.ports[node]))
    began, at_start = time.perf_counter(), cpu_seconds([pid])
    for _ in range(count):
        shake_hands(tls, service.ports[node])
    at_end = cpu_seconds([pid])
    time.sleep(time.perf_counter() - began)
    busy, idle = at_end - at_start, cpu_seconds([pid]) - at_end
    return {
        "node_cpu_ms": round(1000 * (busy - idle) / count, 2),
        "group": group,
        "openssl": " ".join(ssl.OPENSSL_VERSION.split()[:2]),
    }
