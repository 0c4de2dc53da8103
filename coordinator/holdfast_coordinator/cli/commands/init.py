"""The `holdfast init` command, which generates the configuration, certificates and credentials of a secured cluster."""

from __future__ import annotations

import shlex
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from holdfast import __version__
from holdfast.cli import exit_codes
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_json, print_line
from holdfast.runtime.wall_clock import utc_now
from holdfast_coordinator.bundles import FOUNDING_RECORD_FILE, BundleError
from holdfast_coordinator.bundles.release import WHEEL_NAME
from holdfast_coordinator.cli.config_loading import exit_on_import_or_config_error, print_warnings

if TYPE_CHECKING:
    from holdfast_coordinator.bundles.directory import Written
    from holdfast_coordinator.bundles.release import Release

CLUSTER_NAME_DEFAULT: Final = "holdfast"
CERTIFICATE_DAYS_DEFAULT: Final = 365
CERTIFICATE_DAYS_MAX: Final = 3650
"""The longest lifetime of a certificate: ten years, like that of a new authority."""
_WHEEL_STEP: Final = "   A machine without /opt/holdfast needs the wheel in that folder (from a clone): pip wheel --no-deps ."


@click.command(short_help="Write the bundles that set up a secured cluster.")
@click.argument("hosts", nargs=-1, metavar="[HOST]...")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default="holdfast-cluster",
    show_default=True,
    help="The folder of the bundles. For a new cluster it must be missing or empty.",
)
@click.option("--name", help=f"The name of a new cluster (default: {CLUSTER_NAME_DEFAULT}).")
@click.option(
    "--wheel",
    type=click.Path(exists=True, path_type=Path),
    help="Put this wheel of Holdfast into each node's bundle, to install or upgrade to its release. "
    "With a folder that also has the wheels of its dependencies, the machines need no package index.",
)
@click.option(
    "--days",
    type=click.IntRange(1, CERTIFICATE_DAYS_MAX),
    default=CERTIFICATE_DAYS_DEFAULT,
    show_default=True,
    help="The lifetime of the nodes' certificates.",
)
@click.option("--add", "adds", is_flag=True, help="Add the HOSTs to the cluster in --directory.")
@click.option("--renew", "renews", is_flag=True, help="Issue new certificates for all its nodes.")
@json_option
@exit_on_import_or_config_error()
def init(
    hosts: tuple[str, ...],
    directory: Path,
    name: str | None,
    wheel: Path | None,
    days: int,
    adds: bool,
    renews: bool,
    as_json: bool,
) -> None:
    """Write a bundle for the node on each HOST, one for workers and one for the operator.

    Together they have cluster.yml, the cluster secret, an authority, certificates, tokens, and the systemd units of the node
    and its backups, with their install step. No machine is contacted. The installed nodes wait for `holdfast found`.

    HOST is the name or IP address at which callers and the other nodes reach a machine. HOST:PORT changes the HTTP port from
    7601. The Raft port is 100 higher, or else HOST:PORT:RAFT_PORT. Put an IPv6 address with a port in brackets.

    --add and --renew write new bundles for all nodes into a new folder, from the operator's cluster.yml. --add also enters
    the nodes in that file and in the operator's env.sh. In a folder of release 0.2.0, both add an identity for backups, and
    remove --bootstrap from the older bundles. Without --wheel, the new bundles keep the wheel of the last ones, and
    upgrade no node.

    \b
      holdfast init a.example b.example c.example
      holdfast init --add d.example e.example
      holdfast init --renew
      holdfast init --renew --wheel dist/holdfast_locks-*.whl

    \b
    Exit codes:
      0  the bundles were written
      1  the folder is not empty, or a file cannot be read or written
      2  invalid arguments or configuration
    """
    _check_usage(hosts, name, adds=adds, renews=renews)
    from holdfast_coordinator.bundles import directory as bundles

    now = utc_now()  # certificates are valid by the wall clock
    request = bundles.Request(directory, hosts, now, days, _read_wheel(wheel))
    is_update = adds or renews
    try:
        if is_update:
            written = bundles.write_update(request)
        else:
            cluster = CLUSTER_NAME_DEFAULT if name is None else name
            written = bundles.write_new_cluster(request, cluster)
    except BundleError as error:
        fail(str(error), exit_codes.USAGE)
    print_warnings(written.warnings)
    if as_json:
        print_json(_summarize(written))
        return
    steps = _list_update_steps(written) if is_update else _list_first_steps(written)
    for line in (*_list_node_bundles(written), *steps):
        print_line(line)


def _check_usage(hosts: tuple[str, ...], name: str | None, *, adds: bool, renews: bool) -> None:
    """Raise `click.UsageError` unless the arguments ask for exactly one of a new cluster, an addition and a renewal."""
    if renews and (hosts or adds):
        raise click.UsageError("--renew takes no HOST and no --add; --add renews all nodes too")
    if not renews and not hosts:
        raise click.UsageError("name the machines, as in: holdfast init HOST HOST HOST")
    if name is not None and (adds or renews):
        raise click.UsageError("--name is only for a new cluster; leave it out")
    if not (adds or renews) and hosts[0] in ("add", "renew"):
        raise click.UsageError(f"{hosts[0]!r} is an option: holdfast init --{hosts[0]}")


def _read_wheel(wheel: Path | None) -> dict[str, bytes]:
    if wheel is None:
        return {}
    files = sorted(wheel.glob("*.whl")) if wheel.is_dir() else [wheel]
    if sum(1 for each in files if WHEEL_NAME.fullmatch(each.name)) != 1:
        fail(
            f"--wheel: {wheel} is not a wheel of Holdfast, or a folder with exactly one; "
            "build it in a clone with: pip wheel --no-deps .",
            exit_codes.USAGE,
        )
    for each in files:
        if not zipfile.is_zipfile(each):
            fail(f"--wheel: {each} is damaged; build it again", exit_codes.USAGE)
    return {each.name: each.read_bytes() for each in files}


def _summarize(written: Written) -> dict[str, object]:
    nodes = [
        {
            "name": node.name,
            "http": node.url,
            "raft": str(node.raft),
            "bundle": str(written.folder / node.name),
            "new": node in written.added,
        }
        for node in written.nodes
    ]
    return {
        "directory": str(written.folder),
        "nodes": nodes,
        "expires": written.expiry.isoformat(timespec="seconds"),
        "warnings": written.warnings,
    }


def _list_node_bundles(written: Written) -> list[str]:
    return [
        f"Wrote {written.folder}, with certificates until {written.expiry:%Y-%m-%d}:",
        *(
            f"  {node.name + '/':10} for {node.http.host} (HTTPS port {node.http.port}, Raft port {node.raft.port})"
            for node in written.nodes
        ),
    ]


def _list_first_steps(written: Written) -> list[str]:
    return [
        "  workers/   for programs that take locks; after `. workers/env.sh`, holdfast.connect() needs no argument",
        "  operator/  for you alone: it has the authority's key. Back it up after `holdfast found`",
        "Next:",
        _format_install_step(written),
        *(() if written.release.wheels else [_WHEEL_STEP]),
        f"2. {_format_source_command(written)} && holdfast found && holdfast doctor",
        f"Backups stay on the machines until you name a command for their upload in {written.operator / 'backup.env'}.",
    ]


def _list_update_steps(written: Written) -> list[str]:
    steps = ["Next:", _format_install_step(written), *_explain_release(written.release)]
    if not (written.operator / FOUNDING_RECORD_FILE).exists():
        steps.append(
            f"   Only if this cluster has never run: {_format_source_command(written)} && holdfast found"
        )
    if not written.added:
        return [
            *steps,
            "   If the cluster has lost its data, add: --restore FILE",
            f"2. {_format_source_command(written)} && holdfast reload && holdfast doctor",
        ]
    return [
        *steps,
        f"2. {_format_source_command(written)} && holdfast members apply && holdfast doctor",
        f"3. Add to the workers' HOLDFAST_ENDPOINTS: {','.join(node.url for node in written.added)}",
    ]


def _explain_release(release: Release) -> list[str]:
    """Return the lines that say what install.sh does with the release of renewed bundles."""
    if not release.is_given:
        return [] if release.wheels else [_WHEEL_STEP]
    in_turn = "   Take one machine after the other: the script"
    if release.goes_back:
        return [f"{in_turn} takes a newer node back to Holdfast {release.version}."]
    lines = [f"{in_turn} upgrades an older node to Holdfast {release.version}."]
    # The bundles do not show an upgrade that was made with pip.
    if release.is_older_than(__version__):
        lines.append("   To take a newer node back to that release, add: --downgrade")
    return lines


def _format_install_step(written: Written) -> str:
    option = " --downgrade" if written.release.goes_back else ""
    return f"1. Copy each node's folder to its machine, and run there: sudo sh {written.nodes[0].name}/install.sh{option}"


def _format_source_command(written: Written) -> str:
    return f". {shlex.quote(str(written.operator.absolute() / 'env.sh'))}"
