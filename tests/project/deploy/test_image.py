"""Builds deploy/docker/Dockerfile unchanged, and runs three nodes from the image with the cluster.yml of Compose.

Real: each instruction of the Dockerfile, .dockerignore, the pinned dependencies, and the image's user, variables, entry point,
health check and stop signal. Each node has its own namespaces and volume, a read-only root, and no capabilities.

Not covered:

* The published base image. Debian with conda-forge's Python stands in for it (images.py).
* Docker, BuildKit, Compose and Kubernetes. `unshare` and `chroot` start the containers, so there are no published ports, no name
  server, no restart policy, no seccomp filter and no limit of memory.
* TLS and tokens, and other processors than this machine's.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from deploy_files import KIT
from images import build_image, find_missing_requirement

import holdfast
from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_jepsen.live.net import namespaces
from kit.command import wait_for_healthy_members
from kit.requirements import cannot_run
from kit.waiting import WITHIN_SECONDS, until

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(1800),  # the build downloads Debian
    pytest.mark.usefixtures(
        "node_processes", "external_programs", "package_index", "root_privileges"
    ),
]

NAMES = ("n1", "n2", "n3")
VOLUME = "/var/lib/holdfast"
SECRET = "HOLDFAST_SECRET=" + "0123456789abcdef" * 4


@pytest.fixture
def image(tmp_path):
    if reason := find_missing_requirement() or namespaces.unavailable_reason():
        cannot_run("image", reason)
    folder = tmp_path / "build"
    folder.mkdir()
    try:
        yield build_image(folder)
    finally:
        shutil.rmtree(folder)  # more than a gigabyte, which pytest would keep


class Containers:
    """The containers of the nodes, which know each other by name."""

    def __init__(self, image, folder, network, stack):
        self._image, self._folder, self._network, self._stack = image, folder, network, stack
        self._running = {}
        hosts = {name: network.client_address(name).partition(":")[0] for name in NAMES}
        (folder / "hosts").write_text("".join(f"{at} {name}\n" for name, at in hosts.items()))
        self._files = {
            "/etc/hosts": folder / "hosts",
            "/etc/holdfast/cluster.yml": Path(shutil.copy(KIT / "compose/cluster.yml", folder)),
            "/dev/null": Path("/dev/null"),
            "/dev/urandom": Path("/dev/urandom"),
        }
        for path in self._files:
            (image.root / path.lstrip("/")).touch()
        for file in (folder / "hosts", folder / "cluster.yml"):
            file.chmod(0o644)
        for (
            name
        ) in NAMES:  # as in Docker, a new volume gets the owner and the mode of the image's folder
            subprocess.run(["cp", "-a", f"{image.root}{VOLUME}", folder / name], check=True)  # noqa: S603, S607 - of the system

    def _build_command(self, name, words):
        mounts = self._files | {VOLUME: self._folder / name}
        command = self._image.build_command(words, hostname=name, mounts=mounts, environ=[SECRET])
        return [*self._network.command_prefix(name), *die_with_parent_prefix(), *command]

    def start(self, name):
        command = self._build_command(name, [*self._image.entrypoint, "serve", "--node", name])
        self._running[name] = child = self._stack.enter_context(subprocess.Popen(command))  # noqa: S603 - ours
        self._stack.callback(child.kill)

    def run(self, name, *words):
        """Run a program with the network, the host name and the files of a node, and return its exit code."""
        command = self._build_command(name, words)
        return subprocess.run(command, check=False, timeout=WITHIN_SECONDS).returncode  # noqa: S603 - ours

    def is_healthy(self, name):
        return self.run(name, *self._image.health_check) == 0

    def end(self, name, number):
        """Send a signal to the container's first process, and return the exit code."""
        child = self._running.pop(name)
        os.kill(int(Path(f"/proc/{child.pid}/task/{child.pid}/children").read_text()), number)
        return child.wait(WITHIN_SECONDS)


async def test_nodes_of_the_image_keep_a_lock_through_the_kill_of_their_leader(
    image, tmp_path, monkeypatch
):
    async with contextlib.AsyncExitStack() as stack:
        network = await stack.enter_async_context(namespaces.NamespaceNetwork(NAMES))
        endpoints = ",".join(f"http://{network.client_address(name)}" for name in NAMES)
        monkeypatch.setenv("HOLDFAST_ENDPOINTS", endpoints)
        containers = Containers(image, tmp_path, network, stack)
        for name in NAMES:
            containers.start(name)
        await until(lambda: all(map(containers.is_healthy, NAMES)))
        assert containers.run("n1", *image.entrypoint, "found", "--endpoints=http://n1:7601") == 0

        async with (
            holdfast.connect(ttl=60, timeout=60) as hf,
            holdfast.connect(timeout=60) as rival,
            hf.lock("held") as held,
        ):
            leader = (await until(hf.status, lambda status: status.leader)).leader
            containers.end(leader, signal.SIGKILL)
            async with rival.lock("later") as later:
                assert later.token > held.token
            with pytest.raises(holdfast.NotAcquired):
                async with rival.lock("held", wait=0):
                    pass
            assert not containers.is_healthy(leader)

            containers.start(leader)
            await until(lambda: containers.is_healthy(leader))
            await wait_for_healthy_members()
            assert held.remaining() > 0

        for name in NAMES:
            assert containers.end(name, signal.Signals[image.stop_signal]) == 0
