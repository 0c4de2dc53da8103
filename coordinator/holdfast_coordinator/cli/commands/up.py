"""The `holdfast up` command, which runs and supervises a whole cluster on this machine."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import signal
import ssl
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import click

from holdfast.cli import exit_codes
from holdfast.cli.connection import ENDPOINTS_DEFAULT
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_json
from holdfast.runtime.signals import signals_to_handle
from holdfast_coordinator.cli import config_loading, local_nodes, processes
from holdfast_coordinator.cli.node_logs import NodeLogs
from holdfast_coordinator.cli.supervisor import Supervisor, SupervisorEvent
from holdfast_coordinator.process import background_output

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
DATA_FOLDER: Final = Path("data")
"""The data directory used without a cluster.yml; the same as `holdfast config init` configures."""


@click.command(short_help="Start a cluster on this machine.")
@config_loading.config_option("The cluster configuration (default: cluster.yml).")
@click.option("--no-restart", is_flag=True, help="Do not restart a node that dies.")
@click.option(
    "--logs",
    "show_logs",
    is_flag=True,
    help="Print the nodes' logs instead of writing them to files.",
)
@json_option
@config_loading.exit_on_import_or_config_error()
def up(config_path: Path | None, no_restart: bool, show_logs: bool, as_json: bool) -> None:
    """Start every node in cluster.yml as a local process and keep it running.

    Without a cluster.yml, three nodes start with the defaults that `holdfast config init` writes. Their addresses are
    printed once they are ready.

    A node that dies is reported and restarted after a second, or longer if it keeps dying. Each node logs to a file
    beside its data directory. Ctrl-C or SIGTERM stops all nodes; a second signal kills them. With --json, each event is
    one line of JSON and the logs go to standard error.

    \b
    Exit codes:
      0   stopped by a signal
      1   a port is in use, or all nodes died (with --no-restart)
      2   invalid configuration, or a node failed to start
      75  a node failed to start, but a later start may succeed
    """
    from holdfast_coordinator.cli import placeholder_check
    from holdfast_coordinator.offline import bootstrap_check

    # The supervisor must restart and stop its nodes even if nobody reads its output.
    background_output.unblock_standard_output()
    background_output.unblock_standard_error()
    path = _find_or_create_config(config_path)
    loaded = config_loading.load_config(path)
    if problem := bootstrap_check.find_missing_bootstrap_error(loaded):
        fail(problem, exit_codes.USAGE)
    placeholder_check.refuse_for_new_cluster(loaded)
    bootstrap = bootstrap_check.is_new_cluster(loaded)
    nodes = local_nodes.list_local_nodes(loaded)
    config_loading.print_warnings(loaded.list_warnings())
    port_error = processes.find_port_conflict(nodes)
    if port_error is not None:
        fail(port_error + "; nothing was started", exit_codes.FAILED)
    if not as_json:
        names = ", ".join(node.name for node in nodes)
        has_defaults = path.parent == DATA_FOLDER
        text = f"no {config_loading.CONFIG_FILE_NAME} here, so with defaults and data in ./{DATA_FOLDER}"
        click.echo(f"starting {names} ({text if has_defaults else path})")
    logs = NodeLogs(None if as_json or show_logs else {node.name: node.log for node in nodes})
    report = (
        _print_event_as_json
        if as_json
        else EventPrinter(
            nodes,
            logs,
            lambda name: bootstrap_check.is_waiting_to_be_admitted(loaded.node(name).data_dir),
        )
    )
    command = processes.build_serve_command(path.absolute(), bootstrap=bootstrap)
    tls = local_nodes.create_readiness_tls_context(loaded)
    exit_code = asyncio.run(
        _supervise_local_nodes(nodes, command, report, logs, restart=not no_restart, tls=tls)
    )
    raise click.exceptions.Exit(exit_code)


def _find_or_create_config(explicit_path: Path | None) -> Path:
    """Return the given configuration path, else ./cluster.yml, else a default file kept in ./data."""
    from holdfast_coordinator.config import default_file

    if explicit_path is not None:
        return explicit_path
    here = Path(config_loading.CONFIG_FILE_NAME)
    try:
        return here if here.exists() else default_file.ensure_default_config(DATA_FOLDER)
    except OSError as error:
        fail(
            f"{DATA_FOLDER}: {error.strerror}; holdfast up keeps its data there, so run it in a writable directory",
            exit_codes.FAILED,
        )


async def _supervise_local_nodes(
    nodes: Sequence[local_nodes.LocalNode],
    command: Sequence[str],
    report: Callable[[SupervisorEvent], None],
    logs: NodeLogs,
    *,
    restart: bool,
    tls: ssl.SSLContext | None,
) -> int:
    ready_urls = {node.name: f"{node.http_url}/readyz" for node in nodes}
    async with processes.SubprocessLauncher(command, ready_urls, logs, tls) as launcher:
        supervisor = Supervisor([node.name for node in nodes], launcher, report, restart=restart)
        loop = asyncio.get_running_loop()
        for number in signals_to_handle(STOP_SIGNALS):
            loop.add_signal_handler(number, supervisor.request_stop)
        return await supervisor.run()


def _print_event_as_json(event: SupervisorEvent) -> None:
    print_json(event.as_json())


class EventPrinter:
    """A callback that prints supervisor events as text on standard output.

    `is_unadmitted` returns whether a node is still waiting to be admitted to the cluster.
    """

    def __init__(
        self,
        nodes: Sequence[local_nodes.LocalNode],
        logs: NodeLogs,
        is_unadmitted: Callable[[str], bool] = lambda name: False,
    ) -> None:
        self._is_unadmitted = is_unadmitted
        self._nodes = {node.name: node for node in nodes}
        self._logs = logs
        self._pids: dict[str, int] = {}

    def __call__(self, event: SupervisorEvent) -> None:
        """Print a supervisor event unless it needs no output."""
        line = self.format_event(event)
        if line:
            click.echo(line)

    def format_event(self, event: SupervisorEvent) -> str:
        """Return the text for a supervisor event, or an empty string if it needs no output."""
        node = event.node or ""
        match event.event:
            case "started":
                self._pids[node] = event.pid or 0
                return ""
            case "ready":
                return f"{node}: ready at {self._nodes[node].http_url} (process {self._pids.get(node)})"
            case "all_ready":
                return self._format_ready_banner()
            case "waiting":
                return self._format_still_waiting(event.nodes or ())
            case "died":
                return f"{node}: process {event.pid} died ({event.how})"
            case "restarting":
                reason = self._logs.read_exit_reason(node)
                text = f"{node}: {reason}\n" if reason else ""
                return f"{text}{node}: starting again in {event.after_seconds:g} s"
            case "refused":
                return self._format_start_failure(node, event.how or "")
            case "stopping":
                return "stopping"
            case "stopped":
                return "stopped"

    def _format_still_waiting(self, missing: Sequence[str]) -> str:
        logs = ", ".join(str(self._nodes[name].log) for name in missing)
        text = f"still waiting for {', '.join(missing)} to be ready; see {logs}"
        if new := [name for name in missing if self._is_unadmitted(name)]:
            text += (
                f"\n{', '.join(new)}: not admitted to the cluster yet; in another terminal: {find_program_name()} members apply"
                " (after the loss of a data directory: replace-node)"
            )
        return text

    def _format_ready_banner(self) -> str:
        endpoints = ",".join(node.http_url for node in self._nodes.values())
        setting = "" if endpoints == ENDPOINTS_DEFAULT else f"HOLDFAST_ENDPOINTS={endpoints} "
        redis = ", ".join(node.redis for node in self._nodes.values() if node.redis is not None)
        for_redis = f"for Redis lock clients, any of: {redis}\n" if redis else ""
        first = next(iter(self._nodes.values()))
        console = f"in a browser: {first.http_url}/ui/\n" if first.has_console else ""
        return (
            f"ready: {endpoints} (Ctrl-C stops it)\n{for_redis}{console}"
            f"next, in another terminal: {setting}{find_program_name()} lock hello -- echo 'I hold the lock'"
        )

    def _format_start_failure(self, node: str, how: str) -> str:
        reason = self._logs.read_reason_or_tail(node)
        text = f":\n{reason}\n" if reason else "; the reason is above; "
        return f"{node}: refused to start ({how}){text}stopping the others"


def find_program_name() -> str:
    """Return how to invoke this program from a shell: `holdfast` if it is on PATH, else its path."""
    typed = sys.argv[0]
    if Path(typed).name != "holdfast":
        return "holdfast"
    found = shutil.which("holdfast")
    return "holdfast" if found is not None and Path(found).samefile(typed) else shlex.quote(typed)
