"""Replaces the outdated pods of a StatefulSet, each only while all others are ready. The argument is the StatefulSet's name.

A rolling update with `Parallel` pod management waits only for the pods that it has replaced (kubernetes/kubernetes#96218):

    time 0  pod 0 is down
    time 1  an upgrade stops pod 2, and pod 1 alone is no quorum

The program keeps no state, so the Job restarts it after any error. It uses the standard library alone, because the image may
be older than the chart. With `--watch` after the name, it only waits for the result.
"""

from __future__ import annotations

import http.client
import json
import os
import ssl
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
RESPONSE_SECONDS = 30.0
POLL_SECONDS = 2.0
STABLE_POLLS = 5
"""The polls for which the other pods must stay ready: the ten seconds in which a readiness probe notices a failure."""
POLLS_MAX = 1800
"""An hour, which is also the deadline of the Job."""


def call_api(method: str, group: str, path: str, body: object = None) -> Any:
    """Send a request about an object of this namespace to Kubernetes. Return None if the object is gone or was replaced."""
    connection = http.client.HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        timeout=RESPONSE_SECONDS,
        context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"),
    )
    token, namespace = ((ACCOUNT / name).read_text().strip() for name in ("token", "namespace"))
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(connection):
        content = None if body is None else json.dumps(body)
        connection.request(method, f"/{group}/namespaces/{namespace}/{path}", content, headers)
        response = connection.getresponse()
        if response.status in (http.client.NOT_FOUND, http.client.CONFLICT):
            return None
        if response.status not in (http.client.OK, http.client.ACCEPTED):
            sys.exit(f"{method} {path} failed with {response.status}: {response.read().decode()}")
        return json.load(response)


def inspect_pods(stateful: Any, call: Callable[..., Any]) -> tuple[list[str], dict[str, str]]:
    """Return the names of the pods that are down, and the uid of each outdated pod by its name."""
    down, outdated = [], {}
    for number in reversed(range(stateful["spec"]["replicas"])):
        name = f"{stateful['metadata']['name']}-{number}"
        pod = call("GET", "api/v1", f"pods/{name}")
        if pod is None or "deletionTimestamp" in pod["metadata"]:
            down.append(name)
            continue
        conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
        if conditions.get("Ready") != "True":
            down.append(name)
        revision = pod["metadata"]["labels"]["controller-revision-hash"]
        if revision != stateful["status"]["updateRevision"]:
            outdated[name] = pod["metadata"]["uid"]
    return down, outdated


def roll_pods(
    name: str, call: Callable[..., Any], pause: Callable[[float], None], *, watches: bool = False
) -> str | None:
    """Replace pods until all are current and ready, and return None; or return why that has not happened."""
    last_state, stable_polls = None, 0
    for _ in range(POLLS_MAX):
        pause(POLL_SECONDS)
        if (stateful := call("GET", "apis/apps/v1", f"statefulsets/{name}")) is None:
            return f"the StatefulSet {name} is gone"
        if stateful["status"].get("observedGeneration") != stateful["metadata"]["generation"]:
            continue
        down, outdated = state = inspect_pods(stateful, call)
        if not down and not outdated:
            return None
        last_state, stable_polls = state, stable_polls + 1 if state == last_state else 0
        chosen = next((pod for pod in outdated if down in ([], [pod])), None)
        if chosen is None and stable_polls == 0:
            advice = "".join(
                f"; if the upgrade fixes {pod}, delete that pod" for pod in down if pod in outdated
            )
            sys.stderr.write(f"waiting for {', '.join(down)} to be ready{advice}\n")
        if chosen is not None and stable_polls >= STABLE_POLLS and not watches:
            sys.stderr.write(f"replacing {chosen}\n")
            call("DELETE", "api/v1", f"pods/{chosen}", {"preconditions": {"uid": outdated[chosen]}})
    return "the upgrade is unfinished; repair the pods that are down, and run it again"


if __name__ == "__main__":
    sys.exit(roll_pods(sys.argv[1], call_api, time.sleep, watches="--watch" in sys.argv))
