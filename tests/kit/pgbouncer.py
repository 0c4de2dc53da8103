"""PgBouncer in front of a test's PostgreSQL server. A test that cannot get the program fails.

The default is transaction pooling, which is the usual mode and the most restrictive for clients.
"""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final, Self

from holdfast_jepsen.servers import CannotStart
from holdfast_jepsen.servers.pgbouncer import INSTALLERS, PgBouncerServer, find_pgbouncer
from kit.requirements import cannot_run

ROOT: Final = Path(__file__).parents[2]


class PgBouncer(PgBouncerServer):
    """A context manager that runs PgBouncer, and first downloads or builds it if necessary."""

    def __enter__(self) -> Self:
        if find_pgbouncer(is_current=self.is_current) is None:
            script = ROOT / INSTALLERS[self.is_current]
            brought = subprocess.run([script], capture_output=True, text=True, check=False)  # noqa: S603 - ours
            if brought.returncode != 0:
                cannot_run("pgbouncer", f"{script.name}: {brought.stderr.strip()[-300:]}")
        try:
            return super().__enter__()
        except CannotStart as error:
            cannot_run("pgbouncer", str(error))
