"""YAML parsing of cluster.yml, and the schemas of its sections.

Every error names the line or the setting and suggests a correction.
"""

from __future__ import annotations

import re
from itertools import chain
from typing import TYPE_CHECKING, Any, Final, NoReturn

import msgspec
import yaml

from holdfast.runtime.text import small_files, spelling
from holdfast_coordinator.config import setting_paths, values, yaml_errors
from holdfast_coordinator.config.types import ConfigError, did_you_mean

if TYPE_CHECKING:
    from collections.abc import Hashable
    from pathlib import Path

FILE_BYTES_MAX: Final = 1024 * 1024
"""Maximum size of cluster.yml; a larger file was probably passed by mistake."""

TEXT_CHARS_MAX: Final = 8_192
"""The longest name or value in cluster.yml: twice the longest path."""

NUMBER_CHARS_MAX: Final = 100
"""The longest number in cluster.yml. A checksum of 64 digits fits, so that its setting can ask for quotation marks."""

_NUMBER_TAGS: Final = ("tag:yaml.org,2002:int", "tag:yaml.org,2002:float")

_MSGSPEC_PATH = re.compile(r"^(?P<what>.*?)(?: - at `(?P<path>[^`]*)`)?$", re.DOTALL)
_UNKNOWN_FIELD = re.compile(r"^Object contains unknown field `(?P<name>.*)`$", re.DOTALL)
_MISSING_FIELD = re.compile(r"^Object missing required field `(?P<name>.*)`$", re.DOTALL)
_TYPE_ERROR_HINTS: Final = {
    "Expected `object": "; put its settings below it, one per line, as name: value",
    "Expected `array": "; it is a list: each entry begins with a hyphen and a space",
    "Expected `bool": "; write true or false, without quotation marks",
}
"""Correction hints for type errors, keyed by the prefix of msgspec's error message."""


class NodeSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The schema of one entry of `nodes` in cluster.yml."""

    name: str
    http: str
    raft: str
    redis: str | None = None


class RaftTlsSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The schema of the `raft_tls` section of cluster.yml."""

    ca: str
    certificate: str
    key: str


class QuotaSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The schema of one entry of `quotas` in cluster.yml."""

    name: str | None = None
    prefix: str | None = None
    owner: str | None = None
    sessions: int | None = None
    holds: int | None = None
    waiters: int | None = None
    acquires_per_second: int | None = None


def read_config_text(path: Path) -> str:
    """Read and decode the configuration file, or raise `ConfigError`."""
    try:
        data = small_files.read_file_with_limit(path, FILE_BYTES_MAX)
    except FileNotFoundError:
        raise ConfigError(path, "", "there is no such file") from None
    except OSError as error:
        raise ConfigError(path, "", f"cannot be read: {error.strerror}") from error
    except small_files.UnreadableFile:
        detail = f"is larger than {FILE_BYTES_MAX} bytes; this is not a configuration"
        raise ConfigError(path, "", detail) from None
    try:
        return small_files.decode_text(data)
    except small_files.UnreadableFile as error:
        raise ConfigError(path, "", str(error)) from None


def convert_document[T: msgspec.Struct](path: Path, raw: Any, kind: type[T]) -> T:
    """Convert the result of `parse_yaml` to the struct type `kind`, or raise `ConfigError`."""
    try:
        return msgspec.convert(values.normalize_value(raw, kind, "$"), kind, strict=True)
    except values.InvalidSettingValue as error:
        raise ConfigError(path, error.where, str(error)) from None
    except msgspec.ValidationError as error:
        match = _MSGSPEC_PATH.match(str(error))
        message, where = (match["what"], match["path"] or "$") if match else (str(error), "$")
    except RecursionError:
        raise ConfigError(path, "$", "is nested too deeply") from None
    unknown = _UNKNOWN_FIELD.match(message)
    if unknown:
        names = setting_paths.setting_names_at(kind, where)
        name, colon, _ = unknown["name"].partition(":")
        if colon and name in names:  # what follows may be a secret
            raise ConfigError(path, f"{where}.{name}", "needs a space after its colon")
        hint = did_you_mean(unknown["name"], names)
        raise ConfigError(path, f"{where}.{unknown['name']}", f"there is no such setting{hint}")
    missing = _MISSING_FIELD.match(message)
    if missing:
        raise ConfigError(path, f"{where}.{missing['name']}", "is required but missing")
    form = next(
        (form for begins, form in _TYPE_ERROR_HINTS.items() if message.startswith(begins)), ""
    )
    shown = values.format_value(where, _value_at_setting_path(raw, where))
    raise ConfigError(path, where, f"{message}: {shown}{form}")


class _StrictYamlLoader(yaml.SafeLoader):
    """A safe YAML loader that rejects duplicate keys and oversized values, and marks ambiguous integers such as `010`.

    By default PyYAML keeps the last of two equal keys, which would silently drop settings.
    """

    def construct_document(self, node: yaml.Node) -> Any:
        """Check the sizes of the document's values, and only then build them."""
        _measure(node, {})
        return super().construct_document(node)

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        """Build one value. PyYAML raises no error of its own for some values that do not fit their tag, such as `!!bool x`."""
        try:
            return super().construct_object(node, deep)
        except LookupError, AttributeError:
            _refuse(node, "this value does not fit its tag; delete the word that begins with !!")


def _measure(node: yaml.Node, sizes: dict[yaml.Node, int]) -> int:
    """Return the least number of characters that `node` would take with its aliases and merges written out.

    `sizes` has the nodes that were visited. A node that is too large raises `ConstructorError`.
    """
    if node in sizes:
        return sizes[node]
    sizes[node] = 0  # a node may contain itself
    if isinstance(node, yaml.ScalarNode):
        size = len(node.value)
        if size > TEXT_CHARS_MAX:
            _refuse(node, f"this value has {size:,} characters; shorten it to {TEXT_CHARS_MAX:,}")
        if size > NUMBER_CHARS_MAX and node.tag in _NUMBER_TAGS:
            _refuse(node, "this number is too long; shorten it, or put text in quotation marks")
    else:
        is_mapping = isinstance(node, yaml.MappingNode)
        children = chain.from_iterable(node.value) if is_mapping else node.value
        size = sum(1 + _measure(child, sizes) for child in children)
        if size > FILE_BYTES_MAX:
            _refuse(node, f"its aliases expand to over {FILE_BYTES_MAX:,} characters; use fewer")
    sizes[node] = size
    return size


def _refuse(node: yaml.Node, problem: str) -> NoReturn:
    raise yaml.constructor.ConstructorError(None, None, problem, node.start_mark)


def _build_mapping(loader: _StrictYamlLoader, node: yaml.MappingNode) -> dict[Hashable, Any]:
    seen: set[Hashable] = set()
    for key_node, _ in node.value:
        if not isinstance(key_node, yaml.ScalarNode) or key_node.tag == "tag:yaml.org,2002:merge":
            continue
        if key_node.value in seen:
            _refuse(key_node, f"{key_node.value!r} is given twice")
        seen.add(key_node.value)
    return loader.construct_mapping(node, deep=True)


def _construct_integer(
    loader: _StrictYamlLoader, node: yaml.ScalarNode
) -> int | values.AmbiguousInteger:
    return values.mark_ambiguous_integer(node.value, loader.construct_yaml_int(node))


_StrictYamlLoader.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _build_mapping)
_StrictYamlLoader.add_constructor("tag:yaml.org,2002:int", _construct_integer)


def parse_yaml(path: Path, text: str) -> Any:
    """Parse YAML text into plain values, or raise `ConfigError`."""
    try:
        raw = yaml.load(text, Loader=_StrictYamlLoader)  # noqa: S506 - a SafeLoader  # nosec B506
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        _reject_invisible_characters(path, text, None if mark is None else mark.line)
        line, column, detail = yaml_errors.describe_yaml_error(error, text)
        raise ConfigError(path, column, f"is not valid YAML: {detail}", line) from None
    except (yaml.YAMLError, ValueError, OverflowError, RecursionError) as error:
        _reject_invisible_characters(path, text, None)
        detail = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise ConfigError(path, "", f"is not valid YAML: {detail}") from None
    if raw is None:
        raise ConfigError(
            path, "", "is empty; `holdfast config init` writes an example configuration"
        )
    return raw


def _reject_invisible_characters(path: Path, text: str, last_line: int | None) -> None:
    """Raise `ConfigError` for a tab or an invisible character, the usual cause when valid-looking YAML fails.

    `last_line` is the zero-based line at which the parser stopped.
    """
    for number, line in enumerate(
        text.splitlines()[: None if last_line is None else last_line + 1], 1
    ):
        content = line.partition("#")[0]
        tab = content[: len(content) - len(content.lstrip())].find("\t")
        if tab >= 0:
            raise ConfigError(
                path, f"column {tab + 1}", "has a tab; YAML is indented with spaces", number
            )
        invisible = spelling.find_invisible_character(content.replace("\t", " "))
        if invisible is not None and invisible[0] != "\0":
            detail = f"has {spelling.describe_character(invisible[0])}; type an ordinary space, or delete it"
            raise ConfigError(path, f"column {invisible.start() + 1}", detail, number)


def _value_at_setting_path(raw: Any, where: str) -> Any:
    for name, index in setting_paths.PATH_SEGMENT.findall(where):
        try:
            raw = raw[name] if name else raw[int(index)]
        except KeyError, IndexError, TypeError:
            return None
    return raw
