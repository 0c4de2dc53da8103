"""The fixed text around the generated tables of docs/reference/configuration.md."""

from __future__ import annotations

from typing import Final

PAGE_HEADER: Final = """\
# Configuration

<!-- Made by `python tools/pages/configuration_page.py > docs/reference/configuration.md`. A test compares it with the code. -->

All nodes read the same YAML file, `cluster.yml` (`--config`, or `HOLDFAST_CONFIG`).

Unknown settings and duplicate keys are refused. Numbers are in the unit at the end of the name (`heartbeat_ms: 150`), and are
integers, except `retention_days`.

`holdfast config check [FILE]` checks the file without starting a node.

## Number of nodes

Three nodes tolerate the loss of one node, five tolerate two, and seven tolerate three. A single node is for development.
An even number of nodes tolerates no more losses than the odd number below it, and each grant must reach one more disk.

## Environment variables

| variable | replaces |
|---|---|
| `HOLDFAST_SECRET_FILE` | `secret` and `secret_file`: a file with the cluster secret, such as a systemd credential |
| `HOLDFAST_SECRET` | the same, with the secret itself. Set only one of the two; the other may be empty |
| `HOLDFAST_SECONDARY_SECRET_FILE`, `HOLDFAST_SECONDARY_SECRET` | `secondary_secret` and `secondary_secret_file`, in the same way |
| `HOLDFAST_CONFIG` | `--config` of every command that has it, except `replace-node` |
| `HOLDFAST_LOG_FORMAT` | `log.format` |
| `HOLDFAST_LISTEN` | the node's own addresses, [only for listening](#listening-on-another-address) |

With `HOLDFAST_LISTEN_ON_LOOPBACK=1`, a node also opens its HTTP and Redis ports on 127.0.0.1, with the same TLS and access rules.
Clients have [variables of their own](../operations/security.md#credentials-of-a-client).

## Listening on another address

`nodes` has the addresses that each node announces: those at which clients and the other nodes reach it. By default, a node also
listens on them. Behind NAT, a floating address or `docker run -p`, its machine does not have these addresses. Then set
`HOLDFAST_LISTEN` in that node's environment, and restart it:

| value | the node listens on |
|---|---|
| `0.0.0.0` | every IPv4 address of the machine, with the announced port numbers. `::` means every IPv6 address |
| `10.0.0.5` | that address, with the announced port numbers |
| `http=0.0.0.0:7601,raft=0.0.0.0:7701` | these addresses, for a NAT that also changes the ports. `redis=` names the Redis port |
| `0.0.0.0,raft=10.0.0.5:7701` | the named address for Raft, and the first host for the other ports |

Only that node knows the value, so `cluster.yml` stays the same everywhere, and the other nodes may run an older release.
Certificates name the announced host. A node needs [protection](../operations/security.md) unless both its announced and its
listening addresses are loopback.

## Empty settings

Commenting out the last entry of `prefixes:` leaves the setting empty, which could widen access. So a node refuses a setting without
a value, blank text, an empty secret file or PEM file, and the digest of an empty token.
Only harmless settings, such as `quotas` or `timing`, may be left empty.

## Placeholders and warnings

Variables and templates are not expanded. A new cluster refuses a secret such as `${SECRET}` or `CHANGE_ME`, and no reload can add
one. An existing cluster only warns; [rotate its secret](../operations/security.md#rotate-the-cluster-secret). Among the digests
of tokens, a node recognizes only common placeholders.

Prefixes and the owners of quotas are compared literally: write `payments/`, not `payments/*`.

## Changing a setting

| setting | takes effect |
|---|---|
| `access`, the secrets, `acquires_per_second` and `name` of a quota, `epoch`, addresses of other nodes | on reload |
| [replicated limits](#replicated-limits) and the rest of `quotas` | with `holdfast limits` |
| all others | when the node restarts |

`holdfast reload` reloads all nodes, and SIGHUP reloads one node. A node refuses the whole file if it

* is invalid, or changes `cluster`, `incarnation`, `data_dir` or the node's own `http` or `raft` address;
* removes `access`, adds or removes the cluster secret, or keeps none of the secrets that are in force;
* has `certificate_names` although the node started without `http_tls.ca`;
* breaks the rules for a [change of an address](../operations/members.md#replace-a-node).

If the file changes a setting that needs a restart, the node applies the others, and `holdfast doctor` names that setting.

## The file
"""

SECTION_INTROS: Final = {
    "nodes[]": "The order of the nodes does not matter.",
    "timing": """\
Raise all three settings together if the nodes are far apart or their machines pause. Lower values shorten the pause after a
leader has died, but cause needless elections when the leader is only slow.""",
    "snapshots": "A second process makes the snapshot. For a short time it needs as much memory as the node.",
    "quotas[]": "See the [examples of quotas](../operations/operators.md#quotas).",
    "log": "See the [list of log events](log.md#events).",
    "limits": """\
A request beyond a limit gets 429 `limit_reached` (413 if it is too large, 400 for a single value) with the name of the limit.
The exceptions: `requests_in_flight_max` gives 503 `overloaded`, a connection beyond a limit is closed, and a limit on the
event log, on ended holds and sessions, or on the waiters shown drops entries instead.
Each limit is at least 1, unless its row says otherwise.
""",
    "limits.machine": """\
### Replicated limits

These limits and the quotas are part of the cluster's state. The file sets them for a new or restored cluster, whose nodes refuse
each other unless their values are equal. After that, [`holdfast limits`](../operations/operators.md#change-a-limit) changes them
while the cluster serves. A node whose file has other values uses the cluster's, and logs `limits_differ_from_file`.
""",
    "limits.http": """\
### Limits of the HTTP server

These limits can differ between nodes.
""",
}
