"""A helper that starts a live run of the harness through its command line."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

from holdfast_jepsen.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from pathlib import Path

TRIES = 3


def live(*options: str, out: Path) -> subprocess.CompletedProcess[str]:
    """Run `holdfast_jepsen live`, and retry on the verdict `unknown`, which a busy machine can cause."""
    for _ in range(TRIES):
        done = subprocess.run(  # noqa: S603 - this interpreter
            [sys.executable, "-m", "holdfast_jepsen", "live", *options, "--out", str(out)],
            capture_output=True, text=True, check=False, timeout=240,
        )  # fmt: skip
        if done.returncode != EXIT_CODES["unknown"]:
            break
    return done
