"""The container's health check: exit with 0 if the node answers /healthz, and with 1 otherwise.

HOLDFAST_HEALTH_URL overrides the address, which defaults to the container's host name. With HTTPS, SSL_CERT_FILE names the CA that
signed the node's certificate. The script uses only the standard library, so that it starts quickly.
"""

from __future__ import annotations

import os
import socket
import sys
import urllib.request

ANSWER_SECONDS = 4.0
"""Below the five that the container engine waits, so that the reason is printed rather than cut off."""


def main() -> int:
    url = os.environ.get("HOLDFAST_HEALTH_URL", f"http://{socket.gethostname()}:7601/healthz")
    if not url.startswith(("http://", "https://")):
        sys.stderr.write(f"HOLDFAST_HEALTH_URL is no http or https address: {url}\n")
        return 1
    # No proxy: the node is in this very container.
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(url, timeout=ANSWER_SECONDS) as answer:
            return 0 if answer.status == 200 else 1
    except OSError as error:  # URLError and HTTPError are such
        sys.stderr.write(f"{url}: {error}\n")
        return 1


if __name__ == "__main__":
    sys.exit(main())
