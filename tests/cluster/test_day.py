"""Tests that a cluster survives a sequence of maintenance operations, by running tools/day.py.

The steps are restarts, a killed leader, a replaced node, new certificates, a backup, a higher limit, a new
secret, two added nodes, two lost nodes, the replacement of the last founding node, and a restore.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from holdfast_jepsen.live.net.namespaces import unavailable_reason
from kit.requirements import cannot_run

pytestmark = pytest.mark.release

DAY = Path(__file__).parents[2] / "tools" / "day.py"
STEPS = 11


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("node_processes", "root_privileges")
def test_simulated_day_of_cluster_maintenance_loses_no_lock_and_duplicates_no_payment(
    tmp_path: Path,
) -> None:
    """A cluster that goes through a scripted day of maintenance must lose no lock and duplicate no payment.

    It is secured as in production, with HTTPS, mutual TLS between nodes and access control. Each node runs in its own
    Linux namespace.
    """
    if (reason := unavailable_reason()) is not None:
        cannot_run("namespaces", reason)
    command = [sys.executable, str(DAY), "--keep", str(tmp_path / "day")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=390, check=False)  # noqa: S603 - our own program
    assert done.returncode == 0, done.stdout + done.stderr
    assert "0 locks lost" in done.stdout
    told = [line for line in done.stdout.splitlines() if line.endswith((" ms", "(load stopped)"))]
    assert len(told) == STEPS
