"""Clusters whose nodes need an interpreter of their own, and so cannot come from the fork server."""

import sys
from collections.abc import Sequence
from pathlib import Path

from holdfast_coordinator.local_cluster import LocalCluster
from kit import unit_sandbox


class WarningCluster(LocalCluster):
    """A cluster whose nodes print the warnings that Python hides by default, such as that of a fork with threads."""

    def build_command(self, name: str) -> Sequence[str]:
        python, *arguments = super().build_command(name)
        return (python, "-W", "default", *arguments)


class SandboxedCluster(WarningCluster):
    """A cluster whose nodes run under the restrictions of the systemd unit."""

    def build_command(self, name: str) -> Sequence[str]:
        return (*build_sandbox_command(self.directory / "data"), *super().build_command(name))


def build_sandbox_command(state: Path) -> Sequence[str]:
    return (sys.executable, "-P", unit_sandbox.__file__, str(state))
