"""Lookup of setting paths such as `$.nodes[2].raft` in the schema and in the YAML text.

Everything is derived from the schema structs, so a new section needs no change here.
"""

from __future__ import annotations

import re
import types
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final, Union, get_args, get_origin, get_type_hints

import msgspec
import yaml

PATH_SEGMENT: Final = re.compile(r"\.([^.\[\]]+)|\[(\d+)\]")
"""Matches one key or list index of a setting path such as `$.nodes[2].raft`."""


@dataclass(frozen=True, slots=True)
class SettingField:
    """One setting in the schema of cluster.yml.

    `path` has the form `nodes[].raft`. `section` is the nested struct type, or None for a plain value.
    """

    path: str
    name: str
    type: Any
    default: Any
    """The default value, or `msgspec.NODEFAULT` if the setting is required."""
    section: type[msgspec.Struct] | None


def walk_sections(
    root: type[msgspec.Struct], prefix: str = ""
) -> Iterator[tuple[str, list[SettingField]]]:
    """Yield the path and the settings of every section, starting with the top level, whose path is empty."""
    fields = list(_iter_fields(root, prefix))
    yield prefix, fields
    for field in fields:
        if field.section is not None:
            yield from walk_sections(field.section, field.path)


def section_type_at_path(root: type[msgspec.Struct], where: str) -> type[msgspec.Struct] | None:
    """Return the struct type at a setting path such as `$.nodes[2]`, or None if that is not a section."""
    struct: type[msgspec.Struct] | None = root
    for name, _ in PATH_SEGMENT.findall(where):
        if name and struct is not None:
            struct = next((f.section for f in _iter_fields(struct, "") if f.name == name), None)
    return struct


def setting_names_at(root: type[msgspec.Struct], where: str) -> list[str]:
    """Return the names of the settings allowed in the section at path `where`."""
    struct = section_type_at_path(root, where)
    return [] if struct is None else list(struct.__struct_encode_fields__)


def find_setting_line(text: str, where: str) -> int | None:
    """Return the one-based line of a setting, or of its nearest parent in the YAML text, or None."""
    return find_setting_lines(text, [where])[0]


def find_setting_lines(text: str, paths: Sequence[str]) -> list[int | None]:
    """Return the line number in the YAML `text` of each setting in `paths`, or None where no line is found."""
    try:
        root = yaml.compose(text, Loader=yaml.SafeLoader) if paths else None
    except yaml.YAMLError, RecursionError:
        root = None
    return [_find_line(root, where) for where in paths]


def _find_line(node: yaml.Node | None, where: str) -> int | None:
    line: int | None = None
    for name, index in PATH_SEGMENT.findall(where):
        found = _find_child(node, name, index)
        if found is None:
            break
        line, node = found
    return line


def _find_child(node: yaml.Node | None, name: str, index: str) -> tuple[int, yaml.Node] | None:
    """Return the line and the YAML node of a mapping key or list element, or None if it is missing."""
    if name and isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            if key.value == name:
                return key.start_mark.line + 1, value
    if index and isinstance(node, yaml.SequenceNode) and int(index) < len(node.value):
        element = node.value[int(index)]
        return element.start_mark.line + 1, element
    return None


def _iter_fields(struct: type[msgspec.Struct], prefix: str) -> Iterator[SettingField]:
    hints = get_type_hints(struct, include_extras=True)
    for each in msgspec.structs.fields(struct):
        hint = hints[each.name]
        section, repeated = _unwrap_struct_type(hint)
        path = f"{prefix}.{each.encode_name}" if prefix else each.encode_name
        default = each.default
        if each.default_factory is not msgspec.NODEFAULT:
            default = each.default_factory()
        yield SettingField(
            path + ("[]" if repeated else ""), each.encode_name, hint, default, section
        )


def _unwrap_struct_type(hint: Any) -> tuple[type[msgspec.Struct] | None, bool]:
    """Return the struct type inside a hint such as `X | None` or `list[X]`, and whether the hint is a list."""
    if isinstance(hint, type) and issubclass(hint, msgspec.Struct):
        return hint, False
    origin, inner = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return _unwrap_struct_type(inner[0])
    if origin in {list, tuple}:
        return _unwrap_struct_type(inner[0])[0], True
    if origin in {Union, types.UnionType}:
        for each in inner:
            found = _unwrap_struct_type(each)
            if found[0] is not None or found[1]:
                return found
    return None, False
