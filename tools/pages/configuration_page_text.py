"""The fixed text around the generated tables of docs/reference/configuration.md."""

from __future__ import annotations

from typing import Final

PAGE_HEADER: Final = """\
# Configuration

<!-- Made by `python tools/pages/configuration_page.py > docs/reference/configuration.md`. A test compares it with the code. -->

All nodes read the same YAML file, `cluster.yml` (`--config`, or `HOLDFAST_CONFIG`).

* Unknown settings and duplicate keys are refused. The message suggests the nearest name.
* A setting that is [present but empty](#empty-settings) never widens access or switches off protection.
* Variables and templates are not expanded. A new cluster refuses a [placeholder](#placeholders-and-warnings) as its secret.
* Numbers are in the unit at the end of the name (`heartbeat_ms: 150`), and are integers, except `retention_days`. Numbers that
  begin with a zero are refused, because YAML reads them in another base.

`holdfast config check [FILE]` checks the file without starting a node, and exits with 2 if a node cannot start with it.

## Number of nodes

Three nodes tolerate the loss of one node, five tolerate two, and seven tolerate three. A single node is for development.
An even number of nodes tolerates no more losses than the odd number below it, and each grant must reach one more disk.

## Environment variables

| variable | replaces |
|---|---|
| `HOLDFAST_SECRET_FILE` | `secret` and `secret_file`: a file with the cluster secret, such as a systemd credential |
| `HOLDFAST_SECRET` | the same, with the secret itself. Set only one of the two; the other may be empty |
| `HOLDFAST_SECONDARY_SECRET_FILE`, `HOLDFAST_SECONDARY_SECRET` | `secondary_secret` and `secondary_secret_file`, in the same way |
| `HOLDFAST_CONFIG` | `--config` of `up`, `serve` and `config check` |
| `HOLDFAST_LOG_FORMAT` | `log.format` |

With `HOLDFAST_LISTEN_ON_LOOPBACK=1`, a node also opens its HTTP and Redis ports on 127.0.0.1, with the same TLS and access rules.
The Helm chart sets it for `kubectl port-forward`.

TLS private keys can only be given as files. Secrets never appear in output, logs or errors.
Clients have [variables of their own](../operations/security.md#credentials-of-a-client), and read those files again while they run.

## Empty settings

Commenting out the last entry of `prefixes:` leaves the setting empty. Such a file is refused at start-up, on reload and by
`config check`, and the error names the line and the setting. The same applies to any other setting without a value, to blank
text, to an empty secret file or PEM file, and to the digest of an empty token. Only these settings may be left empty:

| setting | meaning if empty |
|---|---|
| `insecure`, `redis`, `metrics_open`, the secondary secret | off |
| `may`, `bearer_sha256`, `certificate_names`, `quotas` | no entries |
| `name` of a quota, and one of its `prefix` and `owner` | not set |
| `secret`, `secret_file`, `HOLDFAST_SECRET_FILE` | not used; refused unless the secret comes from elsewhere |
| `limits`, `epoch`; `timing`, `snapshots`, `history`, `log` and their settings | the default |

## Placeholders and warnings

A secret such as `${SECRET}`, `{{ secret }}`, `<secret>` or `CHANGE_ME` is a placeholder, in this file, in a secret file and in the
environment. For tokens the file has only digests, so a node recognizes only common placeholders; `holdfast credential digest`
refuses every placeholder. A `data_dir` with a variable or a template is refused, unless that folder exists.

| situation | effect of a placeholder |
|---|---|
| `up`, `config check` or `serve --bootstrap` on a machine without data | refused; `serve` only warns if a peer is ready |
| an existing or restored cluster | a warning; [rotate the secret](../operations/security.md#rotate-the-cluster-secret) |
| a new or replaced node that joins without `--bootstrap` | a warning |
| a reload that adds a placeholder | refused |

`config check`, the log (`config_warning`) and `holdfast doctor` also warn of

* a wildcard or a variable in a prefix or in a quota's owner. Both are compared literally: write `payments/`, not `payments/*`;
* a Raft address beyond loopback without `raft_tls`.

## Changing a setting

| setting | takes effect |
|---|---|
| `access`, the secrets, `acquires_per_second` and `name` of a quota, addresses of other nodes | on reload |
| [replicated limits](#replicated-limits) and the rest of `quotas` | with `holdfast limits` |
| all others | when the node restarts |

`holdfast reload` reloads all nodes, and SIGHUP reloads one node. A node applies all reloadable settings or none.
If it refuses the file, the previous settings stay in force, and the command, the log (`config_reload_refused`) and
`holdfast doctor` say why. A node refuses a file that

* is invalid, or changes `cluster`, `incarnation`, `data_dir` or the node's own `http` or `raft` address;
* removes `access`, or adds or removes the cluster secret;
* keeps none of the secrets that are in force (see [rotation](../operations/security.md#rotate-the-cluster-secret));
* has `certificate_names` although the node started without `http_tls.ca`;
* breaks the rules for a [change of an address](../operations/members.md#replace-a-node).

If the file changes a setting that a reload cannot apply, the node applies the others, and the command exits with 0. Every reload
names the setting until it is in force, as do `holdfast doctor` and the log (`config_needs_restart`, `limits_differ_from_file`):

```text
n1: incomplete: restart the node to apply console, timing.heartbeat_ms; the other settings are in force
```

## The file
"""

SECTION_INTROS: Final = {
    "nodes[]": "The order of the nodes does not matter.",
    "raft_tls": "`holdfast config check` checks the files on its machine, and warns of certificates that expire soon.",
    "timing": """\
Raise all three settings together if the nodes are far apart or their machines pause. Lower values shorten the pause after a
leader has died, but cause needless elections when the leader is only slow.""",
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

* A node whose file has other values starts with the cluster's values, and logs `limits_differ_from_file`. This also applies to
  a node that joins or has a new disk.
* Below [format level](../operations/upgrading.md#format-levels) 7 the limits cannot change, and the defaults of `done_max` and
  `done_bytes_max` are 100,000 and 64 MiB. At level 7 the leader raises these two values to those of its file, or to the
  defaults below.
* If only an older version has opened a node's data directory, start the node once before you change the limits in its file.
""",
    "limits.http": """\
### Limits of the HTTP server

These limits can differ between nodes. A change takes effect when the node restarts.
""",
}

PAGE_FOOTER: Final = """
## What is not a setting

The [guarantees](../../ARCHITECTURE.md#guarantees-and-the-tests-that-stand-for-them) depend on these values, so they are
constants in the code: the format of journal and snapshots, how far one log entry may advance cluster time (500 ms), and how long
a node waits for a leader before it refuses a request (2 s).
"""
