"""The fixed text around the generated tables of docs/reference/configuration.md."""

from __future__ import annotations

from typing import Final

PAGE_HEADER: Final = """\
# Configuration

<!-- Made by `python tools/configuration_page.py > docs/reference/configuration.md`. A test compares it with the code. -->

All nodes read the same YAML file, `cluster.yml` (`--config`, or `HOLDFAST_CONFIG`).

* Unknown settings and duplicate keys are refused. The message suggests the nearest name.
* An empty setting or section has its default.
* Numbers are in the unit at the end of the name (`heartbeat_ms: 150`), and whole except for `retention_days`. Numbers that
  begin with a zero are refused, because YAML reads them in another base.

`holdfast config check [FILE]` checks the file without starting a node, and exits with 2 if a node cannot start with it.

## Number of nodes

Three nodes tolerate the loss of one, five of two, and seven of three. A single node is for development.
An even number tolerates no more losses than the odd number below it, and each grant waits for one disk more.

## Environment variables

| variable | replaces |
|---|---|
| `HOLDFAST_SECRET_FILE` | `secret` and `secret_file`: a file with the cluster secret, such as a systemd credential |
| `HOLDFAST_SECRET` | the same, with the secret itself. Set only one of the two; an empty variable counts as not set |
| `HOLDFAST_SECONDARY_SECRET_FILE`, `HOLDFAST_SECONDARY_SECRET` | `secondary_secret` and `secondary_secret_file`, in the same way |
| `HOLDFAST_CONFIG` | `--config` of `up`, `serve` and `config check` |
| `HOLDFAST_LOG_FORMAT` | `log.format` |

Keys of certificates are always files. Secrets never appear in output, logs or errors.

## Changing a setting

| setting | takes effect |
|---|---|
| `access`, the secrets, `acquires_per_second` and `name` of a quota, addresses of other nodes | on reload |
| [replicated limits](#replicated-limits) and the rest of `quotas` | with `holdfast limits` |
| all others | when the node restarts |

`holdfast reload` reloads all nodes, and SIGHUP one. A node applies all reloadable settings or none. If it refuses the file,
the previous settings stay in force, and the command, the log (`config_reload_refused`) and `holdfast doctor` say why.
It refuses a file that

* is invalid, or changes `cluster`, `incarnation`, `data_dir` or the node's own addresses;
* removes `access`, or adds or removes the cluster secret;
* shares no secret with those in force (see [rotation](../operations/security.md#rotate-the-cluster-secret));
* has `certificate_names` although the node started without `http_tls.ca`;
* breaks the rules for a [change of an address](../operations/replacing-a-node.md).

The log event `config_reloaded` lists what has changed, and what `needs_restart`.

## The file
"""

SECTION_INTROS: Final = {
    "nodes[]": "Their order does not matter.",
    "raft_tls": "`holdfast config check` checks the files on its machine, and warns of certificates that expire soon.",
    "timing": """\
Raise all three together if the nodes are far apart or their machines pause. Lower values shorten the pause after a
leader has died, but cause needless elections when it was only slow.""",
    "snapshots": "A second process makes the snapshot. For a short time it needs as much memory as the node.",
    "quotas[]": "See the [examples of quotas](../operations/operators.md#quotas).",
    "log": "See the [list of log events](../operations/operators.md#the-log).",
    "limits": """\
A request beyond a limit gets 429 `limit_reached` (413 if it is too large, 400 for a single value) with the name of the limit.
Each limit is at least 1, unless its row says otherwise.
""",
    "limits.machine": """\
### Replicated limits

These limits and the quotas are part of the cluster's state. The file sets them for a new or restored cluster, whose nodes refuse
each other unless their values are equal. After that, [`holdfast limits`](../operations/operators.md#change-a-limit) changes them
while the cluster serves.

* A node whose file differs starts with the cluster's values, and logs `limits_differ_from_file`. So does a node that joins
  or has a new disk.
* Below [format level](../operations/upgrading.md#format-levels) 7 the limits cannot change, and the defaults of `done_max` and
  `done_bytes_max` are 100,000 and 64 MiB. At level 7 the leader raises these two values to those of its file, or to the
  defaults below.
* A data directory that only an older version has opened must start once with unchanged limits.
""",
    "limits.http": """\
### Limits of the HTTP server

These can differ between nodes. They change with the next start of a node.
""",
}

PAGE_FOOTER: Final = """
## What is not a setting

The [guarantees](../../ARCHITECTURE.md#guarantees-and-the-tests-that-stand-for-them) depend on these values, so they are
constants in the code: the format of journal and snapshots, the time that one entry may advance (500 ms), and how long a node waits
for a leader before it refuses a request (2 s).
"""
