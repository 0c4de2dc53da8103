"""The fixed text around the generated tables of docs/reference/configuration.md."""

from __future__ import annotations

from typing import Final

PAGE_HEADER: Final = """\
# Configuration

<!-- Made by `python -m holdfast_coordinator.config.page > docs/reference/configuration.md`. A test compares it with the code. -->

All nodes read the same YAML file, `cluster.yml` (`--config`, or `HOLDFAST_CONFIG`).

* Unknown settings and duplicate keys are refused. The message suggests the nearest name.
* An empty setting or section has its default.
* Numbers are whole, in the unit at the end of the name (`heartbeat_ms: 150`). Numbers that begin with a zero are refused, because
  YAML reads them in another base.

`holdfast config check [FILE]` checks the file without starting a node:

```
$ holdfast config check
holdfast: cluster.yml:19: $.timing.heartbeet_ms: there is no such setting; did you mean 'heartbeat_ms'?
```

It exits with 0 if a node can start with the file, and with 2 if not. Warnings are on standard error.

## Number of nodes

| nodes | can be lost |
| --- | --- |
| 1 (for development) | 0 |
| 3 | 1 |
| 5 | 2 |
| 7 | 3 |

An even number tolerates no more losses than the odd number below it, and each grant waits for one disk more.

## Environment variables

| variable | replaces |
| --- | --- |
| `HOLDFAST_SECRET_FILE` | `secret` and `secret_file`: a file with the cluster secret, such as a systemd credential |
| `HOLDFAST_SECRET` | the same, with the secret itself. Set only one of the two; an empty variable counts as not set |
| `HOLDFAST_CONFIG` | `--config` of `up`, `serve` and `config check` |
| `HOLDFAST_LOG_FORMAT` | `log.format` |

Keys of certificates are always files. Secrets never appear in output, logs or errors.

## The file

`cluster`, `nodes`, `quotas` and the replicated `limits` must be the same on every node. Nodes with different limits refuse each
other.
"""

SECTION_INTROS: Final = {
    "nodes[]": "Use three, five or seven nodes. Their order does not matter.",
    "raft_tls": "`holdfast config check` checks the files on its machine, and warns of certificates that expire soon.",
    "timing": """\
Raise all three together if the nodes are far apart or their machines pause. Lower values shorten the pause after a
leader has died, but cause needless elections when it was only slow.""",
    "snapshots": "A second process makes the snapshot. For a short time it needs as much memory as the node.",
    "quotas[]": "See the [examples of quotas](../operations/operators.md#quotas).",
    "log": "See the [list of log events](../operations/operators.md#the-log).",
    "limits": """\
A request beyond a limit gets 429 `limit_reached` (413 if it is too large, 400 for a single value) with the name of the limit.
""",
    "limits.machine": """\
### Replicated limits

These limits and the quotas must be the same on every node. A node replays its log at each start, and other limits would change the
outcome. So a node refuses data that was written under other limits or quotas, and connections of nodes with other ones.
To change them, make a [backup](../operations/backup-and-restore.md), stop all nodes, and restore it with the new values. For
`acquires_per_second` of a quota, a rolling restart is enough.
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
