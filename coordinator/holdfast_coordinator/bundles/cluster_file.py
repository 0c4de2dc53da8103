"""The text of the cluster.yml in the bundles. Adding a node changes no other character of the operator's file."""

from __future__ import annotations

import json
from string import Template
from typing import TYPE_CHECKING

import yaml

from holdfast.cli.commands.credential import hash_token
from holdfast_coordinator.bundles import BundleError, read_packaged_file

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from holdfast_coordinator.bundles.hosts import Node


def render_config(cluster: str, nodes: Sequence[Node], tokens: Mapping[str, str]) -> str:
    """Return the cluster.yml of a new cluster; `tokens` has the bearer token of each identity."""
    return Template(read_packaged_file("cluster.yml.template")).substitute(
        {identity: hash_token(token) for identity, token in tokens.items()},
        cluster=json.dumps(cluster),
        nodes="\n".join(f"  - {_format_node(node)}" for node in nodes),
    )


def insert_nodes(text: str, nodes: Sequence[Node]) -> str:
    """Return a valid cluster.yml with `nodes` at the end of its list, or raise `BundleError`."""
    entries = [_format_node(node) for node in nodes]
    expected = yaml.safe_load(text)
    expected["nodes"] += [yaml.safe_load(entry) for entry in entries]
    root = yaml.compose(text, Loader=yaml.SafeLoader)
    assert root is not None  # noqa: S101 - the text has just been loaded
    # There is no such key if the list comes from a merge (`<<`).
    for listed in (value for key, value in root.value if key.value == "nodes"):
        changed = _append_entries(text, listed, entries)
        if _parse_or_none(changed) == expected:
            return changed
    raise BundleError(
        f"the list of nodes in the operator's cluster.yml cannot be extended as it is written; add {', '.join(entries)} "
        "to it, and run: holdfast init --renew"
    )


def _format_node(node: Node) -> str:
    return f'{{name: {node.name}, http: "{node.http}", raft: "{node.raft}"}}'


def _append_entries(text: str, listed: yaml.SequenceNode, entries: Sequence[str]) -> str:
    last = listed.value[-1]
    if isinstance(last, yaml.MappingNode) and not last.flow_style:
        last = last.value[-1][1]  # a block mapping ends at the next token, after any comments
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
