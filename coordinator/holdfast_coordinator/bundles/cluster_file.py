"""Generates cluster.yml for `holdfast init`, and inserts nodes or identities without changing the rest of the file."""

from __future__ import annotations

import json
from string import Template
from typing import TYPE_CHECKING, Any, Final

import yaml

from holdfast.protocol.bearer import hash_token
from holdfast_coordinator.bundles import BundleError, read_packaged_file

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast_coordinator.bundles.hosts import Node

BACKUP_IDENTITY: Final = "scheduled-backup"


def render_config(cluster: str, nodes: Sequence[Node], tokens: Mapping[str, str]) -> str:
    """Return the cluster.yml of a new cluster; `tokens` has the bearer token of each identity."""
    return Template(read_packaged_file("cluster.yml.template")).substitute(
        {identity: hash_token(token) for identity, token in tokens.items()},
        cluster=json.dumps(cluster),
        nodes="\n".join(f"  - {_format_node(node)}" for node in nodes),
    )


def insert_nodes(text: str, nodes: Sequence[Node]) -> str:
    """Return the cluster.yml `text` with `nodes` appended to its node list, or raise `BundleError`."""
    return _insert_entries(text, ("nodes",), [_format_node(node) for node in nodes])


def insert_backup_identity(text: str, token: str) -> str:
    """Return the cluster.yml `text` with an added identity that lets `token` take backups, or raise `BundleError`."""
    entry = f'{{name: {BACKUP_IDENTITY}, bearer_sha256: ["{hash_token(token)}"], may: [{{rights: [read, admin]}}]}}'
    return _insert_entries(text, ("access", "identities"), [entry])


def _insert_entries(text: str, path: Sequence[str], entries: Sequence[str]) -> str:
    expected = section = yaml.safe_load(text)
    found: list[Any] = [yaml.compose(text, Loader=yaml.SafeLoader)]
    for name in path:
        section = section[name]
        # There is no such key if the list comes from a merge (`<<`).
        found = [value for each in found for key, value in each.value if key.value == name]
    section.extend(yaml.safe_load(entry) for entry in entries)
    for listed in found:
        changed = _append_entries(text, listed, entries)
        if _parse_or_none(changed) == expected:
            return changed
    raise BundleError(
        f"the list of {path[-1]} in the operator's cluster.yml cannot be extended as it is written; add {', '.join(entries)} "
        "to it, and run: holdfast init --renew"
    )


def _format_node(node: Node) -> str:
    return f'{{name: {node.name}, http: "{node.http}", raft: "{node.raft}"}}'


def _append_entries(text: str, listed: yaml.SequenceNode, entries: Sequence[str]) -> str:
    last = listed.value[-1]
    # A block ends at the next token, after any comments.
    while isinstance(last, yaml.CollectionNode) and not last.flow_style:
        last = last.value[-1][1] if isinstance(last, yaml.MappingNode) else last.value[-1]
    position = last.end_mark.index
    if listed.flow_style:
        addition = "".join(f", {entry}" for entry in entries)
    else:
        newline = "\r\n" if "\r\n" in text else "\n"
        position += len(text[position:].partition(newline)[0])
        indent = " " * listed.start_mark.column
        addition = "".join(f"{newline}{indent}- {entry}" for entry in entries)
    return text[:position] + addition + text[position:]


def _parse_or_none(text: str) -> object:
    try:
        return yaml.safe_load(text)
    except yaml.YAMLError:
        return None
