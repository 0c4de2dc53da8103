"""Follow the manual on machines with a real systemd: install the previous release, upgrade, replace a machine, and restore.

    make machines
    make machines ARGS="--base /var/tmp/debian"

It needs root, Linux 5.14 or later, debootstrap, nft, micromamba, a Debian mirror, conda-forge and a package index.
It changes no setting of the host, and removes all that it created, except the folder of --base.
The machines share the host's kernel, and are no security boundary. Their disks skip every sync, so durability is not tested.

The machines run Debian 12 in Linux namespaces, with systemd as PID 1, and a failure prints their journals. They use only version 2
of control groups, which is tested on a host with the hybrid layout, but not on one with the unified layout.

The exit code is 0 if every stage passed, 1 if one failed, 2 if the host lacks something, and 130 after an interruption.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from long_runs import CheckFailed, log

from machines import software
from machines.cluster import Cluster
from machines.commands import Manual
from machines.host import UnsuitableHost, use_host
from machines.machine import Machine, create_machines
from machines.scenario import run_scenario

JOURNAL_LINES: Final = 40


def show_journals(machines: Iterable[Machine]) -> None:
    for machine in machines:
        if machine.is_on:
            log(f"\n== the journal of {machine.name}")
            log(machine.attempt(f"journalctl --lines {JOURNAL_LINES}").stdout)


def run(kept_base: Path | None) -> None:
    manual = Manual()
    with use_host() as host:
        log(f"working in {host.folder}")
        software.provide_python(host)
        base = software.provide_base(host, kept_base)
        software.provide_releases(host)
        machines = create_machines(host, base)
        try:
            run_scenario(Cluster(machines, manual))
        except Exception:
            show_journals(machines.values())
            raise


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="machines", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--base",
        type=Path,
        metavar="FOLDER",
        help="use the Debian in this folder, which is only read; if the folder is missing, build it and keep it",
    )
    options = parser.parse_args()
    began = time.monotonic()
    try:
        run(options.base)
    except UnsuitableHost as error:
        print(f"machines: {error}", file=sys.stderr)
        return 2
    except CheckFailed as error:
        log(f"FAILED: {error}")
        return 1
    except KeyboardInterrupt:
        log("interrupted; the machines are removed")
        return 130
    log(f"\npassed in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
