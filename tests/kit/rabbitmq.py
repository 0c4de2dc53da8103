"""A real RabbitMQ on free loopback ports, installed on first use by `tools/install/get_rabbitmq.sh`.

The broker and its port mapper (epmd) are child processes and are ended by their ids. The Erlang runtime is started directly,
because the `rabbitmq-server` script reads the system's configuration and leaves an epmd daemon that listens on all interfaces.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast_coordinator.local_cluster import find_free_ports
from kit.requirements import cannot_run
from kit.waiting import block_until, is_listening

if TYPE_CHECKING:
    from collections.abc import Iterator

READY_WITHIN_SECONDS: Final = 120.0
INSTALLER: Final = Path(__file__).parents[2] / "tools" / "install" / "get_rabbitmq.sh"
PREFIX: Final = Path(sys.prefix) / "rabbitmq"
NODE: Final = "holdfast@localhost"


@contextmanager
def rabbitmq() -> Iterator[str]:
    """Run an empty broker, and yield its `amqp://` URL."""
    _install()
    amqp_port, epmd_port, node_port = find_free_ports(3)
    erlang, plugins = PREFIX / "lib" / "erlang", PREFIX / "lib" / "rabbitmq" / "plugins"
    (programs,) = erlang.glob("erts-*/bin")
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="holdfast-rabbitmq-")))
        (home / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{amqp_port}\n")
        (home / "inetrc").write_text('{lookup, [file]}.\n{host, {127,0,0,1}, ["localhost"]}.\n')
        environment = {
            "PATH": f"{programs}:{os.defpath}",
            "HOME": str(home),
            "LANG": "C.UTF-8",
            "ERL_ROOTDIR": str(erlang),
            "ERL_LIBS": str(plugins),
            "ERL_INETRC": str(home / "inetrc"),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "ERL_EPMD_PORT": str(epmd_port),
            # These flags also apply to the helper nodes that the broker starts. Idle schedulers must not spin beside other tests.
            "ERL_FLAGS": (
                "-start_epmd false +S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none "
                "-kernel inet_dist_use_interface {127,0,0,1} "
                f"inet_dist_listen_min {node_port} inet_dist_listen_max {node_port}"
            ),
            "SYS_PREFIX": str(home),
            "RABBITMQ_NODENAME": NODE,
            "RABBITMQ_DIST_PORT": str(node_port),
            "RABBITMQ_CONFIG_FILE": str(home / "rabbitmq.conf"),
            "RABBITMQ_PLUGINS_DIR": str(plugins),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(home / "enabled_plugins"),
            "RABBITMQ_LOGS": "-",
        }
        broker = ["erl", "-noinput", "-sname", NODE, "-boot", "start_sasl", "-s", "rabbit", "boot"]
        stack.enter_context(_serve(["epmd"], epmd_port, home, environment))
        stack.enter_context(_serve(broker, amqp_port, home, environment))
        yield f"amqp://guest:guest@127.0.0.1:{amqp_port}//"


def _install() -> None:
    """Install RabbitMQ if it is missing, in one test process at a time."""
    with INSTALLER.open() as script:
        fcntl.flock(script, fcntl.LOCK_EX)
        environment = {**os.environ, "VENV": str(PREFIX.parent)}
        result = subprocess.run(  # noqa: S603 - our own script
            [INSTALLER], env=environment, capture_output=True, text=True, check=False
        )
    if result.returncode != 0:
        cannot_run("rabbitmq", f"{INSTALLER.name}: {result.stderr.strip()[-300:]}")


@contextmanager
def _serve(command: list[str], port: int, home: Path, env: dict[str, str]) -> Iterator[None]:
    """Run `command` during the block, which starts when `port` accepts connections."""
    log = home / f"{command[0]}.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(  # noqa: S603 - a fixed command
            command, cwd=home, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        ) as process,
    ):
        try:
            with suppress(TimeoutError):  # reported below, with the log
                block_until(
                    lambda: process.poll() is not None or is_listening(port),
                    seconds_max=READY_WITHIN_SECONDS,
                )
            if not is_listening(port):
                cannot_run("rabbitmq", log.read_text(errors="replace")[-2000:])
            yield
        finally:
            process.kill()
