"""nginx or HAProxy on a free loopback port, running the configuration of deploy/proxies with only the addresses changed.

The program is the system's, or Debian's from `tools/get_proxies.sh`. A test that cannot get it fails.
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
from kit.absent import cannot_run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

ROOT: Final = Path(__file__).parents[2]
UNPACKED: Final = Path(sys.prefix) / "lib" / "proxies"
FILES: Final = {"nginx": "nginx.conf", "haproxy": "haproxy.cfg"}
POLL_SECONDS: Final = 0.02
POLLS_MAX: Final = 3_000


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
        for _ in range(POLLS_MAX):
            assert process.returncode is None, f"{name} has exited; see the captured output"
            with contextlib.suppress(ConnectionRefusedError):
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.close()
                break
            await asyncio.sleep(POLL_SECONDS)  # another process: there is no event to wait for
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
    script = ROOT / "tools" / "get_proxies.sh"
    result = subprocess.run([script], capture_output=True, text=True, check=False)  # noqa: S603 - our script
    if result.returncode != 0:
        cannot_run(name, f"{script.name}: {result.stderr.strip()[-300:]}")
    return str(UNPACKED / name)
