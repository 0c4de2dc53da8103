"""The roles of the machines: the operator, who writes the bundles, and the nodes, which install them."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass
from typing import Final

from long_runs import CheckFailed, log, require

from machines.commands import Manual
from machines.host import wait_until
from machines.machine import BEHIND_NAT, Machine
from machines.software import Release

CLONE: Final = "/share/clone"
"""The operator's working directory. The nodes' machines copy their files from it."""
BUNDLES: Final = "holdfast-cluster"
CONFIG: Final = f"{BUNDLES}/operator/cluster.yml"
LOG_IN: Final = f". {CLONE}/{BUNDLES}/operator/env.sh"


def require_text(output: str, *texts: str) -> None:
    """Raise `CheckFailed` unless `output` contains each of `texts`."""
    for text in texts:
        if text not in output:
            raise CheckFailed(f"`{text}` is missing from this output:\n{output}")
        log(f"ok: the output has `{text}`")


def find_bundles(output: str) -> str:
    """Return the folder of the new bundles from the output of `holdfast init`."""
    match = re.search(r"^Wrote (\S+),", output, re.MULTILINE)
    if match is None:
        raise CheckFailed(f"`holdfast init` named no folder:\n{output}")
    return match[1]


def _show(machine: Machine, script: str) -> None:
    for line in script.splitlines():
        log(f"{machine.name}$ {line}")


class Operator:
    """The operator's machine, with a clone of the project and an active virtual environment."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._environment = ""

    def set_up(self) -> None:
        self.machine.boot()
        self.machine.run(f"mkdir {CLONE} /backups")
        self.change_environment("python3 -m venv venv; . venv/bin/activate")

    def change_environment(self, script: str) -> None:
        """Run commands that activate a virtual environment, and use that for all later commands."""
        _show(self.machine, script)
        self._environment = self.machine.run(f"{script}; printenv VIRTUAL_ENV").splitlines()[-1]

    def check_out(self, release: Release) -> None:
        """Replace the clone's source with that of `release`. Bundles and built wheels stay, as they would with git."""
        self.machine.run(
            f"find {CLONE} -mindepth 1 -maxdepth 1 ! -name {BUNDLES} ! -name dist -exec rm -r {{}} +\n"
            f"cp -r /share/{release.version}/. {CLONE}"
        )

    def run(self, script: str) -> str:
        _show(self.machine, script)
        return self.machine.run(f". {self._environment}/bin/activate; cd {CLONE}; {script}")

    def add_setting(self, line: str) -> None:
        self.run(f"echo {shlex.quote(line)} >> {CONFIG}")

    def write_bundles(self, script: str = "holdfast init --renew") -> str:
        """Run commands that include `holdfast init`, and return the folder of the new bundles."""
        return find_bundles(self.run(script))

    def write_bundles_aside(self, command: str) -> str:
        """Renew a copy of the bundles with `command`, so that later renewals do not inherit its wheel."""
        self.run(f"rm -rf aside; cp -a {BUNDLES} aside")
        return self.write_bundles(f"{command} --directory aside")


@dataclass(frozen=True)
class Node:
    """A node, and the machine that it runs on."""

    name: str
    machine: Machine

    def follow(self, script: str) -> str:
        """Run commands that are written for n1, with this node's name and address."""
        script = script.replace("n1.example", f"{self.machine.name}.example")
        script = re.sub(r"\bn1\b", self.name, script)
        _show(self.machine, script)
        return self.machine.run(script)

    def install(self, bundles: str, command: str) -> str:
        """Copy this node's bundle from the operator's folder `bundles`, and run the manual's `command` on it."""
        return self.follow(self._copy_bundle(bundles, command))

    def fail_to_install(self, bundles: str, command: str) -> str:
        """Like `install`, but the command must fail, and neither start nor stop the node."""
        pid = self.read_pid()
        command = self._copy_bundle(bundles, command)
        _show(self.machine, command)
        result = self.machine.attempt(command)
        if result.returncode == 0:
            raise CheckFailed(f"`{command}` should have failed:\n{result.stdout}")
        require(self.read_pid() == pid, f"the failure has neither stopped nor started {self.name}")
        return result.stdout

    def _copy_bundle(self, bundles: str, command: str) -> str:
        """Copy the bundle to this machine, and return `command` with the path of the copy."""
        bundle = f"{bundles}/{self.name}"
        self.machine.run(f"rm -rf {bundle}; mkdir -p {bundles}; cp -r {CLONE}/{bundle} {bundle}")
        return re.sub(r"\S*n1/", f"{bundle}/", command)

    def control(self, verb: str) -> None:
        self.follow(f"systemctl {verb} holdfast@n1")

    def read_pid(self) -> int:
        """Return the id of the node's process, or 0 if it is stopped."""
        return int(self.machine.run(f"systemctl show -P MainPID holdfast@{self.name}"))

    def is_ready(self) -> bool:
        return self.machine.succeeds(self._build_request("/readyz"))

    def wait_until_ready(self) -> None:
        wait_until(f"{self.name} is ready", self.is_ready)

    def read_state(self) -> Release:
        """Return the version of the running process, and the format level that it uses."""
        report = json.loads(self.machine.run(self._build_request("/v1/cluster/node")))
        return Release(report["version"], report["format_levels"]["current"])

    def require_serving(self, release: Release) -> None:
        """Raise `CheckFailed` unless the node is ready at this moment, and runs `release`."""
        require(
            self.is_ready() and self.read_state().version == release.version,
            f"{self.name} serves with {release.version}",
        )

    def require_python(self, version: str) -> None:
        """Raise `CheckFailed` unless the node's process is an interpreter of `version`."""
        program = self.machine.run(f"readlink /proc/{self.read_pid()}/exe")
        require(program.endswith(f"/python{version}"), f"{self.name} runs on Python {version}")

    def _build_request(self, path: str) -> str:
        shortcut = "--connect-to ::127.0.0.1: " if self.machine.name == BEHIND_NAT else ""
        return (
            f'{LOG_IN}; curl -fsS {shortcut}--max-time 10 --cacert "$HOLDFAST_CA_FILE" '
            f'--oauth2-bearer "$(cat "$HOLDFAST_BEARER_FILE")" https://{self.machine.name}.example:7601{path}'
        )


class Cluster:
    """Three nodes, a spare machine behind NAT, and their operator with the manual."""

    def __init__(self, machines: dict[str, Machine], manual: Manual) -> None:
        self.manual = manual
        self.operator = Operator(machines["operator"])
        self.n1 = Node("n1", machines["a"])
        self.n2 = Node("n2", machines["b"])
        self.n3 = Node("n3", machines["c"])
        self.spare = machines[BEHIND_NAT]

    @property
    def nodes(self) -> tuple[Node, ...]:
        return (self.n1, self.n2, self.n3)

    def move_n3_to_spare(self) -> None:
        self.n3 = Node("n3", self.spare)

    def wait_for_state(self, release: Release, level: int) -> None:
        """Wait until all nodes serve with `release` at the format level `level`."""
        expected = Release(release.version, level)
        claim = f"all nodes serve with {release.version} at format level {level}"
        wait_until(
            claim,
            lambda: all(node.is_ready() and node.read_state() == expected for node in self.nodes),
        )
        log(f"ok: {claim}")
