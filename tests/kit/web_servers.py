"""Helpers that run nginx, HAProxy and uWSGI for tests.

The programs are the system's, or come from the scripts in `tools/`; a test that cannot get one fails. The proxies run
the configurations of deploy/proxies with only the addresses changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.local_cluster import find_free_ports
from kit.requirements import cannot_run
from kit.waiting import is_listening, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

ROOT: Final = Path(__file__).parents[2]
UNPACKED: Final = Path(sys.prefix) / "lib" / "proxies"
FILES: Final = {"nginx": "nginx.conf", "haproxy": "haproxy.cfg"}
UWSGI: Final = Path(sys.prefix) / "lib" / "uwsgi"


@contextlib.asynccontextmanager
async def run_proxy(name: str, directory: Path, node_ports: Sequence[int]) -> AsyncIterator[int]:
    """Run the proxy `name` in front of three loopback ports, and yield its port."""
    (port,) = find_free_ports(1)
    process = await asyncio.create_subprocess_exec(
        *_write_configuration(name, directory, port, node_ports),
        cwd=directory,
        env={**os.environ, "LD_LIBRARY_PATH": str(UNPACKED)},
        stdin=subprocess.DEVNULL,
    )
    try:
        await until(lambda: process.returncode is not None or is_listening(port))
        assert process.returncode is None, f"{name} has exited; see the captured output"
        yield port
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


def _write_configuration(
    name: str, directory: Path, port: int, node_ports: Sequence[int]
) -> list[str]:
    """Write the configuration into `directory`, and return the command that runs it as one process."""
    text = (ROOT / "deploy" / "proxies" / FILES[name]).read_text()
    text = text.replace("127.0.0.1:7600", f"127.0.0.1:{port}")
    for number, node_port in enumerate(node_ports, 1):
        text = text.replace(f"10.0.0.{number}:7601", f"127.0.0.1:{node_port}")
    assert "10.0.0." not in text
    assert f"127.0.0.1:{port}" in text
    if name == "nginx":
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path temporary;" for kind in kinds)
        text = f"daemon off; master_process off; pid pid; events {{}} http {{ {paths}\n{text}}}"
        options = ["-p", str(directory), "-e", "stderr", "-c"]
    else:
        options = ["-db", "-f"]
    (directory / FILES[name]).write_text(text)
    return [_find_program(name), *options, FILES[name]]


def _find_program(name: str) -> str:
    found = shutil.which(name, path=f"{UNPACKED}:{os.environ['PATH']}:/usr/sbin")
    if found is not None:
        return found
    script = ROOT / "tools" / "install" / "get_proxies.sh"
    result = subprocess.run([script], capture_output=True, text=True, check=False)  # noqa: S603 - our script
    if result.returncode != 0:
        cannot_run(name, f"{script.name}: {result.stderr.strip()[-300:]}")
    return str(UNPACKED / name)


def build_uwsgi_command() -> list[str]:
    """Return the start of a command line for uWSGI, installing it if necessary."""
    if not (UWSGI / "uwsgi").exists():
        script = ROOT / "tools" / "install" / "get_uwsgi.sh"
        result = subprocess.run([script], capture_output=True, text=True, check=False)  # noqa: S603 - our script
        if result.returncode != 0:
            cannot_run("uwsgi", f"{script.name}: {result.stderr.strip()[-300:]}")
    return [str(UWSGI / "uwsgi"), f"--virtualenv={sys.prefix}"]
