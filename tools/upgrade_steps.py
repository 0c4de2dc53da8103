"""Follow the commands of docs/operations/upgrading.md, from a real installation of an earlier commit to this checkout.

    python tools/upgrade_steps.py COMMIT [--go-back]

Each of three nodes gets a virtual environment with the wheel of COMMIT. Under the load of `mixed_versions.py`, the page's shell
blocks run with this machine's paths and addresses; this program stands in for `systemctl`. It needs git, curl and a package index.

The exit code is 0 if every node ends at the new version and format level, `doctor` notices the mixed cluster on the way, and no
lock or record is lost.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from signal import Signals
from typing import Any, Final, NamedTuple

import aiohttp
from mixed_versions import SETTINGS, WITHIN_SECONDS, Records, Worker, say

import holdfast
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast_coordinator.local_cluster import LocalCluster

ROOT: Final = Path(__file__).parents[1]
PAGE: Final = ROOT / "docs" / "operations" / "upgrading.md"
COMMAND_SECONDS_MAX: Final = 900.0
"""Enough for pip on a busy machine."""


class StepFailed(Exception):
    """A command failed, or its effect is not the one that the page promises."""


class Steps(NamedTuple):
    """The lines of the page's shell blocks, in their order."""

    build: list[str]
    trial: list[str]
    replace: list[str]
    finish: list[str]


def read_steps() -> Steps:
    blocks = re.findall(r"^```sh\n(.*?)^```$", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    return Steps(*(block.splitlines() for block in blocks))


def require(is_true: object, promise: str) -> None:
    """Report a promise of the page that holds, or raise `StepFailed`."""
    if not is_true:
        raise StepFailed(f"it is not true that {promise}")
    say(f"ok: {promise}")


async def run_shell(line: str, directory: Path, **variables: str) -> str:
    """Run a shell command and return its output, or raise `StepFailed`."""
    say(f"$ {line}")
    process = await asyncio.create_subprocess_exec(
        *("timeout", str(COMMAND_SECONDS_MAX), "sh", "-c", line),
        cwd=directory,
        env=os.environ | variables,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output = (await process.communicate())[0].decode(errors="replace")
    if process.returncode:
        raise StepFailed(f"`{line}` exited with {process.returncode}:\n{output}")
    return output


class InstalledCluster(LocalCluster):
    """Three nodes, each of which runs the `holdfast` of its own virtual environment."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, settings=f"{SETTINGS}\nsecret_file: cluster.secret")
        (directory / "cluster.secret").touch(0o600)
        (directory / "cluster.secret").write_text(os.urandom(32).hex())
        (directory / "nodes-ca.pem").touch()  # curl wants the file, but does not read it for http

    def build_command(self, name: str) -> Sequence[str]:
        program = self.directory / f"opt-{name}" / "bin" / "holdfast"
        return (str(program), *self.build_arguments(name, self.config_path))

    async def follow(self, lines: Sequence[str], name: str) -> str:
        """Run lines of the page on the machine of node `name`, and return the output of the last."""
        output = ""
        for line in lines:
            if line == "systemctl stop holdfast@n1":
                await self.kill(name, Signals.SIGTERM)
            elif line == "systemctl start holdfast@n1":
                await self.start_without_waiting(name)
            elif "systemctl" in line:
                raise StepFailed(f"`{line}` is not simulated: add it to InstalledCluster.follow")
            else:
                local = line.replace("/opt/holdfast", f"./opt-{name}").replace("/etc/holdfast", ".")
                local = local.replace("https://n1.example:7601", self.url(name))
                output = await run_shell(local, self.directory, HOLDFAST_ENDPOINTS=self.endpoints)
        return output


async def build_wheels(commit: str, steps: Steps, directory: Path) -> str:
    """Put the wheels of `commit` and of this checkout into `directory`, and return the name of the former."""
    old, new = directory / "old", directory / "new"
    for source, export in (
        (old, f"git archive {shlex.quote(commit)}"),
        (new, "git ls-files -z | tar -c --null -T -"),
    ):
        source.mkdir()
        await run_shell(f"{export} | tar -x -C {shlex.quote(str(source))}", ROOT)
        for line in steps.build:
            await run_shell(line, source)
        (wheel,) = source.glob("*.whl")
        shutil.copy(wheel, directory)
    return next(old.glob("*.whl")).name


async def wait_for_level(client: holdfast.AsyncClient, level: int | None) -> dict[str, Any]:
    """Return each node's report once all are at `level`; by default, the highest that they support."""
    async with asyncio.timeout(WITHIN_SECONDS):
        while True:
            answers = await client.reports()
            reports = [r.raw for r in answers.values() if isinstance(r, holdfast.NodeReport)]
            levels = [report["format_levels"] for report in reports]
            if len(reports) == len(answers) and all(
                each["current"] == (level or each["max"]) for each in levels
            ):
                return {report["node"]: report for report in reports}
            await asyncio.sleep(0.1)


async def upgrade_nodes(
    cluster: InstalledCluster, steps: Steps, leader: str, worker: Worker
) -> None:
    """Follow the page for each node, the leader last."""
    for number, name in enumerate(sorted(cluster.names, key=lambda each: each == leader)):
        await cluster.follow(steps.replace, name)
        say(f"{name} is upgraded; grants were at most {await worker.some_more():.2f} s apart")
        if number == 0:
            found = await cluster.follow(steps.finish, name)
            require("nodes run different versions" in found, "doctor names the mixed cluster")


async def go_back_and_forth(
    cluster: InstalledCluster, steps: Steps, old_wheel: str, worker: Worker
) -> None:
    """Return one node of a pinned cluster to the old wheel, upgrade it again, and remove the pin."""
    name = cluster.names[0]
    backwards = [re.sub(r"holdfast_locks-\S+\.whl", old_wheel, line) for line in steps.replace]
    await cluster.follow(backwards, name)
    found = await cluster.follow(steps.finish, cluster.names[1])
    require("nodes run different versions" in found, f"{name} serves with the old version again")
    await worker.some_more()
    await cluster.follow(steps.replace, name)
    pinned = cluster.config_path.read_text()
    cluster.config_path.write_text(re.sub(r"format_level_max: .*\n", "", pinned))
    for each in cluster.names:
        await cluster.kill(each, Signals.SIGTERM)
        await cluster.start(each)


async def upgrade(commit: str, directory: Path, *, go_back: bool) -> None:
    steps, cluster = read_steps(), InstalledCluster(directory)
    old_wheel = await build_wheels(commit, steps, directory)
    install = (
        f"python3 -m venv /opt/holdfast && /opt/holdfast/bin/pip install './{old_wheel}[server]'"
    )
    for name in cluster.names:
        await cluster.follow([install], name)
    lost: list[holdfast.Grant] = []
    async with (
        cluster,
        aiohttp.ClientSession() as http,
        holdfast.connect(cluster.endpoints, ttl=20.0, on_lost=lost.append) as client,
        client.lock("held through it all") as grant,
        asyncio.TaskGroup() as tasks,
    ):
        before = (await wait_for_level(client, None))["n1"]
        old_level = before["format_levels"]["current"]
        say(f"{commit} runs as version {before['version']} at format level {old_level}")
        await cluster.follow(steps.trial, "n1")  # once, because the nodes share a machine
        worker, records = Worker(client), Records(cluster, http)
        load = [
            tasks.create_task(each) for each in (worker.work(), records.leave_until_cancelled())
        ]
        await worker.some_more()
        require(records.expected, "the old version has records")
        if go_back:
            with cluster.config_path.open("a") as config:
                config.write(f"format_level_max: {old_level}\n")
        await upgrade_nodes(cluster, steps, before["leader"], worker)
        if go_back:
            await go_back_and_forth(cluster, steps, old_wheel, worker)
        await wait_for_level(client, HIGHEST_LEVEL)
        await worker.some_more()
        for task in load:
            task.cancel()
        await verify_outcome(cluster, steps, records)
        async with http.get(f"{cluster.url('n1')}/v1/locks", params={"key": grant.key}) as response:
            holders = [each["token"] for each in (await response.json())["holders"]]
        require(not lost and holders == [grant.token], "the lock from before is still held")
        require(worker.tokens == sorted(set(worker.tokens)), "tokens only rose")


async def verify_outcome(cluster: InstalledCluster, steps: Steps, records: Records) -> None:
    """Check the last `doctor`, and that each node knows every record after a restart."""
    found = await cluster.follow(steps.finish, cluster.names[0])
    say(found.rstrip())
    for promise in (
        f"all nodes run version {holdfast.__version__}",
        f"the log uses format level {HIGHEST_LEVEL}",
    ):
        require(promise in found, promise)
    for name in cluster.names:
        await cluster.kill(name)
        await cluster.start(name)
        is_whole = await records.verify(cluster.url(name), list(records.expected), name)
        require(is_whole, f"{name} has every record after a restart")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("commit", help="the commit of the earlier release")
    parser.add_argument(
        "--go-back", action="store_true", help="pin the format level, and also downgrade a node"
    )
    options = parser.parse_args()
    for name in [each for each in os.environ if each.startswith(("HOLDFAST_", "PYTHONPATH"))]:
        del os.environ[name]
    # The page's `pip` and `python3` are those of this environment.
    os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    status = 0
    with tempfile.TemporaryDirectory() as directory:
        try:
            asyncio.run(upgrade(options.commit, Path(directory), go_back=options.go_back))
        except* StepFailed as failures:
            say(f"FAILED: {failures.exceptions[0]}")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
