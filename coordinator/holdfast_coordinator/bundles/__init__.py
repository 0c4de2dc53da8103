"""The bundles (folders of configuration and credentials) that `holdfast init` writes for each node, the workers and the operator.

The authority's key and the operator's token are only in the operator's bundle, and the workers' bundle has no cluster secret.
A node's bundle has the cluster secret, that node's keys, `backup.token` and `backup.env`. Operators may replace the
certificates in its `tls/` with their own, which `holdfast config check` verifies.

`hosts` parses the arguments, `authority` signs certificates, and `cluster_file` writes and extends cluster.yml. `contents`
decides what each bundle contains, `release` its wheels, and `directory` reads and writes the disk. `files/` has the templates,
the systemd units and install.sh, whose parts are in `files/installer/`. For a restore, the script runs `machine_restore`.

Mistakes to avoid:
* Assuming that install.sh meets only its own release. The machine and the bundle's wheel may each have another. So the Python
  programs in `files/installer/` may use only what `OLDEST_RELEASE` of releases.sh has, and its oldest Python, 3.11.
* Moving `/opt/holdfast/bin`, or changing the module path or arguments of `machine_restore`, or the names that those programs
  use. The scripts in operators' older bundles use them with a newer release.
"""

from __future__ import annotations

from importlib import resources
from typing import Final

FOUNDING_RECORD_FILE: Final = "founded"
"""The file in the operator's bundle which records that the cluster has been founded."""


class BundleError(Exception):
    """The arguments or input files of `holdfast init` are invalid. Nothing was written; the message gives the remedy."""


def read_packaged_file(name: str) -> str:
    """Return the text of a file in `files/`."""
    return resources.files(__name__).joinpath("files", name).read_text(encoding="utf-8")
