"""Refuses an upgrade or a rollback that would leave a voter without a pod. The arguments are the pods that remain.

If no node can tell the voters, only a shrink is refused, so that a fix can reach a broken cluster. The program uses the standard
library alone, because the image may be older than the chart.
"""

from __future__ import annotations

import http.client
import json
import os
import ssl
import sys
import urllib.request
from pathlib import Path
from typing import Any

RESPONSE_SECONDS = 5.0
"""The timeout for one node. A healthy one responds in milliseconds."""


def fetch_view(url: str) -> Any:
    """Return a node's view of the cluster, or None if it gives none."""
    tls = ssl.create_default_context(cafile=os.environ.get("HOLDFAST_CA_FILE"))
    if certificate := os.environ.get("HOLDFAST_CERTIFICATE_FILE"):
        tls.load_cert_chain(certificate, os.environ.get("HOLDFAST_KEY_FILE"))
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
    )
    file = os.environ.get("HOLDFAST_BEARER_FILE")
    if token := Path(file).read_text() if file else os.environ.get("HOLDFAST_BEARER"):
        opener.addheaders = [("Authorization", f"Bearer {token.strip()}")]
    try:
        with opener.open(f"{url}/v1/cluster", timeout=RESPONSE_SECONDS) as response:
            return json.load(response)
    except (OSError, http.client.HTTPException) as error:
        sys.stderr.write(f"{url}: {error}\n")
        return None


def find_refusal(pods: list[str]) -> str | None:
    """Return why the release must not be left with `pods`, or None. A learner counts, because it is about to vote."""
    views = map(fetch_view, os.environ["HOLDFAST_ENDPOINTS"].split(","))
    informed = [view for view in views if view and view["term"] > 0]
    if informed:
        newest = max(informed, key=lambda view: (view["term"], view["applied_index"]))
        if surplus := [each["name"] for each in newest["nodes"] if each["name"] not in pods]:
            return (
                f"replicas is {len(pods)}, which leaves no pod for the members {', '.join(surplus)}. Raise replicas in your "
                "values file; or, to shrink the cluster, first run `holdfast members remove` for each"
            )
    elif os.environ["SHRINKS"] == "true":
        return "replicas cannot fall, because no node has told the members; start the nodes, and set members.tokenKey"
    return None


if __name__ == "__main__":
    sys.exit(find_refusal(sys.argv[1:]))
