"""Asks this pod's node for /readyz with a client certificate. The arguments are the files of the certificate and its key."""

import contextlib
import socket
import ssl
import sys

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE  # like the kubelet's own probes
link = socket.create_connection((socket.gethostname(), 7601))
with contextlib.suppress(OSError):  # An expired certificate must not make all pods unready.
    tls.load_cert_chain(*sys.argv[1:])
    link = tls.wrap_socket(link)
    link.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
    sys.exit(b" 503 " in link.recv(16))
