"""Answers the questions that install.sh has about the running cluster, with one word on standard output.

    ask_cluster.py QUESTION NODE NEW_FILES INSTALLED_FILES

The last two arguments are folders like /etc/holdfast. The nodes are asked with the credentials of the scheduled backups.
The program runs with the release that the node will get, which may be older than the bundle. So it uses only what
every release since `OLDEST_RELEASE` of releases.sh has.

If HOLDFAST_LISTEN is set, NODE is first asked where it listens, because a machine behind NAT may not reach its own public address.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import holdfast
from holdfast import _version
from holdfast.table.formats import levels
from holdfast_coordinator import config

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

REQUEST_SECONDS: Final = 3.0
POLL_SECONDS: Final = 0.5
QUORUM_SECONDS: Final = 10.0
"""How long to look for a quorum, which is missing for a moment during every election."""
READY_SECONDS: Final = 600.0
"""How long a restarted node may take to catch up."""
PROGRESS_SECONDS: Final = 5.0


@dataclass(frozen=True)
class Node:
    """What one node has said about itself."""

    is_reachable: bool
    why_not_ready: str | None
    report: Mapping[str, Any] = field(default_factory=dict)
    """The body of `GET /v1/cluster/node`, or empty if the node did not give it."""
    why_no_report: str = ""

    @property
    def is_ready(self) -> bool:
        """Whether the node's `/readyz` succeeded."""
        return self.why_not_ready is None

    @property
    def disconnected_peers(self) -> set[str]:
        """The names of the nodes to which this node is known to have no connection."""
        return {peer["name"] for peer in self.report.get("peers", ()) if not peer["connected"]}


class Cluster:
    """The nodes of the configuration in the folder `new_files`, and the means to ask them from the machine of `name`."""

    def __init__(self, name: str, new_files: Path, installed_files: Path) -> None:
        environ = {
            "HOLDFAST_SECRET_FILE": str(new_files / "cluster.secret"),
            "HOLDFAST_LISTEN": os.environ.get("HOLDFAST_LISTEN", ""),
        }
        self.config = config.load(new_files / "cluster.yml", environ)
        self.urls = {
            each.name: find_url(self.config.http_url(each), str(each.raft))
            for each in self.config.nodes
        }
        shortcut = _find_shortcut(self.config, name)
        self._shortcuts = {url: shortcut for each, url in self.urls.items() if each == name}
        # While a token or an authority is being replaced, some nodes know only the installed one.
        folders = (installed_files, new_files)
        tokens = (folder / "backup.token" for folder in folders)
        self._tokens = {_read_token(file) for file in tokens if file.exists()}
        settings = _read_settings(new_files / "backup.env")
        self._tls = _create_tls_context(settings)
        authorities = [folder / "tls/ca.pem" for folder in folders]
        for file in (*authorities, Path(settings.get("HOLDFAST_CA_FILE", ""))):
            if file.is_file():
                self._tls.load_verify_locations(file)
        # A probe of /readyz sends no secret, and must also reach a node whose certificate has expired.
        self._probe_tls = _create_tls_context(settings)
        self._probe_tls.check_hostname = False
        self._probe_tls.verify_mode = ssl.CERT_NONE

    def fetch_voter_urls(self) -> dict[str, str]:
        """Return the URLs of the voters according to the best informed node, or else according to the configuration."""
        with ThreadPoolExecutor() as pool:
            views = list(pool.map(lambda url: self._fetch(url, "/v1/cluster"), self.urls.values()))
        newest = max(views, key=lambda view: (view.get("term", 0), view.get("applied_index", 0)))
        if not newest.get("term"):
            return self.urls
        voters = [each for each in newest["nodes"] if each.get("votes", True)]
        return {each["name"]: find_url(each["http"], each["raft"]) for each in voters}

    def fetch_nodes(self, urls: Mapping[str, str]) -> dict[str, Node]:
        """Ask all nodes of `urls` at once, and return their answers by name."""
        with ThreadPoolExecutor() as pool:
            return dict(zip(urls, pool.map(self.fetch_node, urls.values()), strict=True))

    def fetch_node(self, url: str) -> Node:
        """Ask the node at `url` whether it is ready, and for its report."""
        status, body = self._get(url, "/readyz", self._probe_tls, {})
        if status is None:
            return Node(False, body["detail"])
        reason = None if status == HTTPStatus.OK else body.get("detail", f"status {status}")
        body = self._fetch(url, "/v1/cluster/node")
        if "detail" in body:
            return Node(True, reason, why_no_report=body["detail"])
        return Node(True, reason, body)

    def _fetch(self, url: str, path: str) -> dict[str, Any]:
        """Return the body of an authenticated request. After a failure, it has only the reason, as `detail`."""
        for token in self._tokens:
            status, body = self._get(url, path, self._tls, {"Authorization": f"Bearer {token}"})
            if status == HTTPStatus.OK:
                return body
        return {"detail": body.get("detail", f"status {status}")}

    def _get(
        self, url: str, path: str, tls: ssl.SSLContext, headers: Mapping[str, str]
    ) -> tuple[int | None, dict[str, Any]]:
        """Return a response's status and body. Without a response, the status is None and the body's `detail` says why."""
        try:
            with closing(_Connection(url, self._shortcuts.get(url), tls)) as connection:
                connection.request("GET", path, headers={"Accept": "application/json", **headers})
                response = connection.getresponse()
                return response.status, json.load(response)
        except (OSError, http.client.HTTPException, ValueError) as error:
            return None, {"detail": f"no answer from {url}: {error}"}


class _Connection(http.client.HTTPConnection):
    """A connection to the node of `url`, through `shortcut` if that is open. The certificate must have the host of `url`."""

    def __init__(self, url: str, shortcut: tuple[str, int] | None, tls: ssl.SSLContext) -> None:
        address = urlsplit(url)
        super().__init__(address.netloc)
        self._shortcut = shortcut
        self._tls = tls if address.scheme == "https" else None

    def connect(self) -> None:
        """Open the socket."""
        self.sock = self._open_socket()
        if self._tls is not None:
            self.sock = self._tls.wrap_socket(self.sock, server_hostname=self.host)

    def _open_socket(self) -> socket.socket:
        if self._shortcut is not None:
            # A node that was started before HOLDFAST_LISTEN was set still listens on its announced address.
            with suppress(OSError):
                return socket.create_connection(self._shortcut, REQUEST_SECONDS)
        return socket.create_connection((self.host, self.port), REQUEST_SECONDS)


def _find_shortcut(loaded: config.ClusterConfig, name: str) -> tuple[str, int] | None:
    """Return where this machine reaches its node `name`, or None if that is the announced address."""
    address = loaded.listening_node(name).http
    if address == loaded.node(name).http:
        return None
    if address.is_unspecified:
        return "::1" if ":" in address.host else "127.0.0.1", address.port
    return address.host, address.port


def find_url(http_url: str, raft_address: str) -> str:
    """Return where a node answers. For one that listens on all interfaces, `http_url` would lead to this machine instead."""
    url = urlsplit(http_url)
    if url.hostname not in ("0.0.0.0", "::"):  # noqa: S104 - compared with, not bound
        return http_url
    return f"{url.scheme}://{raft_address.rpartition(':')[0]}:{url.port}"


def _read_token(file: Path) -> str:
    """Return the token in `file`, or exit if it is not UTF-8. A zero byte means UTF-16."""
    text = file.read_text("utf-8-sig", errors="replace")
    if "\0" in text or "\ufffd" in text:
        sys.exit(f"the token in {file} is not UTF-8 text; save it as UTF-8")
    return text.strip()


def _read_settings(file: Path) -> dict[str, str]:
    lines = re.findall(r"(?m)^ *(\w+)=(.*)$", file.read_text("utf-8-sig", "surrogateescape"))
    return {name: value.strip(" '\"") for name, value in lines}


def _create_tls_context(settings: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.create_default_context()
    certificate = settings.get("HOLDFAST_CERTIFICATE_FILE")
    if certificate:
        context.load_cert_chain(certificate, settings.get("HOLDFAST_KEY_FILE"))
    return context


def _poll(seconds: float) -> Iterator[float]:
    """Yield the elapsed time at once, and then at short intervals until `seconds` have passed."""
    began = time.monotonic()  # noqa: TID251 - a command-line timeout
    elapsed = 0.0
    while elapsed <= seconds:
        yield elapsed
        time.sleep(POLL_SECONDS)
        elapsed = time.monotonic() - began  # noqa: TID251 - a command-line timeout


def has_quorum_without(name: str, voters: Mapping[str, Node]) -> bool:
    """Return whether a voter other than `name` could lead: it is ready, and reaches a majority of ready voters without `name`."""
    ready = {other for other, node in voters.items() if node.is_ready and other != name}
    return any(2 * len(ready - voters[other].disconnected_peers) > len(voters) for other in ready)


def _explain_missing_quorum(name: str, voters: Mapping[str, Node]) -> str:
    lines = [f"without {name}, no quorum of {len(voters) // 2 + 1} was found among these voters:"]
    for other, node in voters.items():
        state = node.why_not_ready or "ready"
        if node.disconnected_peers:
            state += f", not connected to {', '.join(sorted(node.disconnected_peers))}"
        lines.append(f"  {other}: {state}")
    if len(voters) > 2:
        lines.append("Run install.sh again when the other nodes are ready.")
    else:
        lines.append("A cluster of fewer than three nodes cannot restart one without an outage.")
    return "\n".join(lines)


def _refuse_expired_peers(name: str, voters: Mapping[str, Node]) -> None:
    """Exit if a peer's certificate has expired. It serves on over its old connections, but a restarted node could not join it."""
    for other, node in voters.items():
        if other != name and node.is_ready and "certificate has expired" in node.why_no_report:
            sys.exit(
                f"the certificate of {other} has expired, so {name} could not rejoin. First install a renewal without "
                "--wheel on all machines, and then renew with --wheel again"
            )


def check_quorum(cluster: Cluster, name: str) -> str:
    """Exit with the reason if stopping the node may stop a serving cluster. Otherwise say whether the node is "ready" or "idle"."""
    if ask_readiness(cluster, name) == "idle" and ask_membership(cluster, name) == "new":
        return "idle"
    may_be_serving = False
    for _ in _poll(QUORUM_SECONDS):
        voters = cluster.fetch_nodes(cluster.fetch_voter_urls())
        if name not in voters:
            return "idle"
        _refuse_expired_peers(name, voters)
        if has_quorum_without(name, voters):
            return "ready" if voters[name].is_ready else "idle"
        # This node is known to run. If it cannot be asked, the silence of the others proves nothing either.
        if not voters[name].is_reachable or any(node.is_ready for node in voters.values()):
            may_be_serving = True
    if may_be_serving:
        sys.exit(_explain_missing_quorum(name, voters))
    return "idle"


def ask_readiness(cluster: Cluster, name: str) -> str:
    """Say whether the node is "ready" or "idle"."""
    return "ready" if cluster.fetch_node(cluster.urls[name]).is_ready else "idle"


def wait_until_ready(cluster: Cluster, name: str) -> str:
    """Say "ready" as soon as the node is, or exit with the reason after `READY_SECONDS`."""
    reported_at = 0.0
    for elapsed in _poll(READY_SECONDS):
        node = cluster.fetch_node(cluster.urls[name])
        version = node.report.get("version", holdfast.__version__)
        if version != holdfast.__version__:
            sys.exit(
                f"{name} runs Holdfast {version}; does its unit start another program than /opt/holdfast/bin/holdfast?"
            )
        if node.is_ready:
            return "ready"
        if elapsed >= reported_at + PROGRESS_SECONDS:
            sys.stderr.write(f"{name}, after {elapsed:.0f} s: {node.why_not_ready}\n")
            reported_at = elapsed
    sys.exit(f"{name}: {node.why_not_ready}")


def ask_membership(cluster: Cluster, name: str) -> str:
    """Say whether the node's data directory has "joined" a cluster, or is missing or "new"."""
    file = cluster.config.node(name).data_dir / "peers"
    if not file.exists():
        return "new"
    peers = json.loads(file.read_bytes().rpartition(b" ")[0])
    return "joined" if peers["founding"] or peers["known"] else "new"


def check_format_level(cluster: Cluster, name: str) -> str:
    """Say whether the format level that the nodes report is "supported" by this release, "unsupported" or "unknown"."""
    highest = levels.HIGHEST_LEVEL
    nodes = cluster.fetch_nodes(cluster.urls)
    for other, node in nodes.items():
        if node.report and node.report["format_levels"]["current"] > highest:
            sys.stderr.write(
                f"{other} runs Holdfast {node.report['version']} at format level {node.report['format_levels']['current']}, "
                f"but with Holdfast {holdfast.__version__}, {name} would support levels up to {highest}\n"
            )
            return "unsupported"
    if any(node.report for node in nodes.values()):
        return "supported"
    # A release with which the node serves needs no check.
    if not nodes[name].is_ready:
        for other, node in nodes.items():
            if node.is_ready:
                sys.stderr.write(
                    f"warning: {other} did not report its format level: {node.why_no_report}\n"
                )
    return "unknown"


def _parse_release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", version)[:3]]


def _describe_outdated(name: str, node: Node) -> str | None:
    """Return why a node of this release could not work with `node`, which has given its report, or None if it could."""
    version, level = node.report["version"], node.report["format_levels"]["current"]
    if _parse_release(version) < _parse_release(_version.PREVIOUS_RELEASE):
        return f"{name} runs Holdfast {version}"
    # A node that is not ready may be new, or may wait for the leader that raises the level.
    if node.is_ready and level < levels.LOWEST_SERVED_LEVEL:
        return f"{name} serves at format level {level}"
    return None


def check_peers(cluster: Cluster, name: str) -> str:
    """Say whether the other running nodes are "current" enough for this release, "outdated" or "unknown".

    While a node serves, only the serving nodes count: one that has missed an upgrade with an outage blocks no other machine.
    install.sh asks this only for a release after 0.8.0, which accepts all earlier ones and lacks the two constants.
    """
    nodes = cluster.fetch_nodes(cluster.urls)
    is_serving = any(node.is_ready for node in nodes.values())
    peers = {
        other: node
        for other, node in nodes.items()
        if other != name and node.report and (node.is_ready or not is_serving)
    }
    problems = [
        found for other, node in peers.items() if (found := _describe_outdated(other, node))
    ]
    if problems:
        previous, level = _version.PREVIOUS_RELEASE, levels.LOWEST_SERVED_LEVEL
        sys.stderr.write(
            f"{', '.join(problems)}, but Holdfast {holdfast.__version__} joins only nodes of {previous} or later "
            f"at format level {level} or higher. To upgrade without an outage, first bring all nodes to {previous}, remove "
            f"format_level_max, and wait until `holdfast doctor` shows level {level}\n"
        )
        return "outdated"
    return "current" if peers else "unknown"


QUESTIONS: Final = {
    "format-level": check_format_level,
    "membership": ask_membership,
    "peers": check_peers,
    "quorum": check_quorum,
    "readiness": ask_readiness,
    "wait": wait_until_ready,
}


def main(question: str, name: str, new_files: str, installed_files: str) -> None:
    """Print the answer to `question` about the node `name`."""
    try:
        answer = QUESTIONS[question](Cluster(name, Path(new_files), Path(installed_files)), name)
    except (config.ConfigError, OSError, ValueError) as error:
        sys.exit(f"the cluster could not be asked: {error}")
    sys.stdout.write(f"{answer}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
