"""Tests of the Dockerfile and the Compose file: linting, the build context, and the cluster configuration."""

from __future__ import annotations

import fnmatch
import json
import re
import shutil
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread
from typing import TYPE_CHECKING, Any

import pytest
import yaml
from deploy_files import KIT, ROOT, run

from holdfast_coordinator.config import ENV_SECRET, INSECURE, load

if TYPE_CHECKING:
    from collections.abc import Iterator

DOCKERFILE = KIT / "docker" / "Dockerfile"
COMPOSE = KIT / "compose" / "compose.yml"
SECRET = "0123456789abcdef" * 4


def copied() -> list[str]:
    """Return the repository paths that the Dockerfile copies."""
    lines = re.findall(r"^COPY (?!--from)(.*)$", DOCKERFILE.read_text(), re.MULTILINE)
    return [source for line in lines for source in line.split()[:-1]]


def let_through(path: str) -> bool:
    """Return whether .dockerignore includes a path. The last pattern that matches the path or a parent decides."""
    ways = [path, *(str(parent) for parent in Path(path).parents if str(parent) != ".")]
    seen = True
    for line in (ROOT / ".dockerignore").read_text().splitlines():
        pattern = line.removeprefix("!").removeprefix("**/")
        if line and not line.startswith("#") and any(fnmatch.fnmatch(w, pattern) for w in ways):
            seen = line.startswith("!")
    return seen


@pytest.mark.usefixtures("external_programs")
def test_dockerfile_passes_hadolint() -> None:
    run("hadolint", "--failure-threshold", "style", str(DOCKERFILE))


def test_docker_build_context_contains_only_copied_files() -> None:
    for source in copied():
        assert (ROOT / source).exists(), source
        assert let_through(source), source
    for other in (
        "data/n1/journal-1",
        ".git/config",
        "deploy/compose/.env",
        "cluster.secret",
        ".venv/bin/python",
    ):
        assert not let_through(other), other


@pytest.mark.slow
def test_wheel_builds_from_files_copied_into_image(tmp_path: Path) -> None:
    for source in copied():
        target = tmp_path / "src" / source
        target.parent.mkdir(parents=True, exist_ok=True)
        copy = shutil.copytree if (ROOT / source).is_dir() else shutil.copy
        copy(ROOT / source, target)
    done = subprocess.run(  # noqa: S603 - what this test says
        [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation", "--quiet", "--wheel-dir", str(tmp_path), "."],
        cwd=tmp_path / "src", capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    (wheel,) = tmp_path.glob("holdfast_locks-*.whl")
    names = subprocess.run(  # noqa: S603 - likewise
        [sys.executable, "-m", "zipfile", "-l", str(wheel)],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert "holdfast_coordinator/server.py" in names
    assert "holdfast_coordinator/http/openapi.yaml" in names


def test_image_runs_as_numeric_non_root_user() -> None:
    """The Docker image must name its user by number, or Kubernetes cannot verify that it does not run as root."""
    assert re.search(r"^USER 7600:7600$", DOCKERFILE.read_text(), re.MULTILINE)


class _Node(BaseHTTPRequestHandler):
    """A fake node that responds to `/healthz` with a configurable status."""

    status = 200

    def do_GET(self) -> None:
        self.send_response(self.status if self.path == "/healthz" else 404)
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the request log."""


@pytest.fixture
def node() -> Iterator[HTTPServer]:
    with HTTPServer(("127.0.0.1", 0), _Node) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def healthcheck(url: str) -> int:
    script = KIT / "docker" / "healthcheck.py"
    environ = {"HOLDFAST_HEALTH_URL": url, "http_proxy": "http://127.0.0.1:9"}
    done = subprocess.run([sys.executable, str(script)], env=environ, check=False)  # noqa: S603 - ours
    return done.returncode


@pytest.mark.slow
def test_container_health_check_reflects_node_health(
    node: HTTPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"http://127.0.0.1:{node.server_port}/healthz"
    assert healthcheck(url) == 0
    monkeypatch.setattr(_Node, "status", 500)
    assert healthcheck(url) == 1
    assert healthcheck("http://127.0.0.1:1/healthz") == 1
    assert healthcheck("file:///etc/passwd") == 1


def rendered(*options: str) -> dict[str, Any]:
    """Return the Compose file as `docker-compose config` resolves it."""
    command = ["-f", str(COMPOSE), *options, "config", "--format", "json"]
    said = run("docker-compose", *command, HOLDFAST_SECRET=SECRET)
    config: dict[str, Any] = json.loads(said)
    return config


@pytest.mark.usefixtures("external_programs")
def test_compose_file_is_valid_and_publishes_only_on_loopback() -> None:
    services = rendered()["services"]
    assert set(services) == {"n1", "n2", "n3", "prometheus", "grafana"}
    for name in ("n1", "n2", "n3"):
        node = services[name]
        assert node["command"] == ["serve", "--node", name]
        assert node["hostname"] == name
        assert node["read_only"] is True
        assert node["cap_drop"] == ["ALL"]
        assert [m["source"] for m in node["volumes"] if m["type"] == "volume"] == [name]
        assert node["environment"] == {ENV_SECRET: SECRET}
    for service in services.values():
        for port in service["ports"]:
            assert port["host_ip"] == "127.0.0.1", "nothing is offered to other machines"


@pytest.mark.usefixtures("external_programs")
def test_compose_offers_two_optional_extra_nodes(tmp_path: Path) -> None:
    services = rendered("--profile", "five")["services"]
    for name in ("n4", "n5"):
        assert services[name]["command"] == ["serve", "--node", name]
        assert services[name]["hostname"] == name
        assert [m["source"] for m in services[name]["volumes"] if m["type"] == "volume"] == [name]
    text = (KIT / "compose" / "cluster.yml").read_text()
    (tmp_path / "cluster.yml").write_text(text.replace("  # - {name: ", "  - {name: "))
    config = load(tmp_path / "cluster.yml", {ENV_SECRET: SECRET})
    assert [str(node.http) for node in config.nodes] == [f"n{each}:7601" for each in range(1, 6)]


@pytest.mark.usefixtures("external_programs")
def test_compose_fails_when_secret_is_missing() -> None:
    with pytest.raises(
        AssertionError, match=r"HOLDFAST_SECRET is missing a value: .*deploy/compose/.env"
    ):
        run("docker-compose", "-f", str(COMPOSE), "config", "--quiet", HOLDFAST_SECRET="")


def test_compose_bind_mount_sources_exist() -> None:
    for service in yaml.safe_load(COMPOSE.read_text())["services"].values():
        for volume in service.get("volumes", ()):
            source = volume.split(":")[0]
            assert not source.startswith(".") or (COMPOSE.parent / source).exists(), source


def test_compose_cluster_config_is_valid() -> None:
    config = load(KIT / "compose" / "cluster.yml", {ENV_SECRET: SECRET})
    assert config.warnings == (f"insecure is set: {INSECURE}",)
    assert config.summarize_concerns() == {"insecure": ["insecure"], "plaintext_raft": ["raft_tls"]}
    assert [node.name for node in config.nodes] == ["n1", "n2", "n3"]


def test_image_installs_an_init_process_and_runs_the_command_under_it() -> None:
    """As PID 1, the command would lose a SIGTERM that arrives while Python starts."""
    text = DOCKERFILE.read_text()
    assert re.search(r"apt-get install .* tini\b", text)
    assert re.search(r'^ENTRYPOINT \["tini", .*"holdfast"\]$', text, re.MULTILINE)
