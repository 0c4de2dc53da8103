"""A day in the life of a cluster: restarts, a killed leader, a replaced node, new certificates, backup, upgrade, a higher limit,
a new secret, two more nodes, two lost, the last founder replaced, restore."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from holdfast_jepsen.live.net.namespaces import unavailable_reason
from kit.requirements import cannot_run

DAY = Path(__file__).parents[2] / "tools" / "day.py"
STEPS = 12


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("node_processes", "root_privileges")
def test_simulated_day_of_cluster_maintenance_loses_no_lock_and_duplicates_no_payment(
    tmp_path: Path,
) -> None:
    """With HTTPS, mutual TLS between the nodes, identities and rights, each node in a namespace of its own."""
    if (reason := unavailable_reason()) is not None:
        cannot_run("namespaces", reason)
    command = [sys.executable, str(DAY), "--keep", str(tmp_path / "day")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=390, check=False)  # noqa: S603 - our own program
    assert done.returncode == 0, done.stdout + done.stderr
    assert "0 locks lost" in done.stdout
    told = [line for line in done.stdout.splitlines() if line.endswith((" ms", "(load stopped)"))]
    assert len(told) == STEPS
