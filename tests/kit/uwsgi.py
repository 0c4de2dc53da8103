"""The command that runs uWSGI with the Python of the tests. It comes from `tools/get_uwsgi.sh`; a test that cannot get it fails."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final

from kit.absent import cannot_run

SCRIPT: Final = Path(__file__).parents[2] / "tools" / "get_uwsgi.sh"
UNPACKED: Final = Path(sys.prefix) / "lib" / "uwsgi"


def build_uwsgi_command() -> list[str]:
    """Return the start of a command line for uWSGI, installing it if necessary."""
    if not (UNPACKED / "uwsgi").exists():
        result = subprocess.run([SCRIPT], capture_output=True, text=True, check=False)  # noqa: S603 - our script
        if result.returncode != 0:
            cannot_run("uwsgi", f"{SCRIPT.name}: {result.stderr.strip()[-300:]}")
    command = ["env", f"LD_LIBRARY_PATH={UNPACKED}", str(UNPACKED / "uwsgi")]
    plugins = [f"--plugin={each}" for each in UNPACKED.glob("*_plugin.so")]
    return [*command, *plugins, f"--virtualenv={sys.prefix}"]
