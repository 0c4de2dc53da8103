"""Reads the option files that MySQL's client library accepts and PyMySQL does not.

Such a file repeats a group or an option, or begins with `!includedir`, as the `my.cnf` of a distribution does.
"""

from __future__ import annotations

import configparser
import functools
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from holdfast.runtime.text.small_files import UnreadableFile, decode_text

if TYPE_CHECKING:
    from collections.abc import Iterator

INCLUDE_DEPTH_MAX: Final = 10
"""As in MySQL's client library, which ignores deeper includes."""

_OPTION: Final = re.compile(r"(?P<name>[\w-]+)\s*(?:=(?P<value>.*)|#.*)?")
_SWITCHES: Final = {"ssl": "ssl", "ssl_verify_server_cert": "ssl_verify_identity"}
"""The options of MariaDB that need no value, and their names in an address."""
_VALUE: Final = re.compile(
    r"""\s*(?:"(?P<double>.*?)"|'(?P<single>.*?)'|(?P<bare>[^#]*?))\s*(?:#.*)?"""
)
_ESCAPES: Final = {"b": "\b", "t": "\t", "n": "\n", "r": "\r", "s": " ", "\\": "\\", '"': '"', "'": "'"}  # fmt: skip


def read_if_pymysql_cannot(file: str, group: str | None) -> dict[str, Any] | None:
    """Return the options of `[client]` and of `group` under PyMySQL's names, or None if the file is left to PyMySQL."""
    path = Path(file).expanduser()
    if not path.is_file():
        return None
    return _read_version(path, path.stat().st_mtime_ns, group)


@functools.lru_cache(maxsize=8)
def _read_version(path: Path, _modified_ns: int, group: str | None) -> dict[str, Any] | None:
    try:
        configparser.RawConfigParser(allow_no_value=True).read(path)
    except configparser.Error, UnicodeDecodeError:
        _require_text(path)
        groups = {"client", (group or "client").lower()}
        return dict(_iterate_options(path, groups, depth=0))
    return None


def _require_text(path: Path) -> None:
    """Raise `ValueError` unless the file is UTF-8. The files that it includes may be the server's, and are not checked."""
    try:
        decode_text(path.read_bytes())
    except UnreadableFile as error:
        raise ValueError(f"the option file {str(path)!r} {error}") from None


def _iterate_options(path: Path, groups: set[str], depth: int) -> Iterator[tuple[str, str]]:
    """Yield the names and values in a file and in those that it includes. A later value replaces an earlier one."""
    if depth > INCLUDE_DEPTH_MAX:
        return
    try:
        lines = path.read_text("utf-8-sig", errors="replace").splitlines()
    except FileNotFoundError, PermissionError:  # MySQL skips them too, such as the server's own
        return
    is_wanted = False
    for line in map(str.strip, lines):
        if include := re.fullmatch(r"!include(dir)?\s+(.+)", line):
            target = Path(include[2])
            for each in sorted(target.glob("*.cnf")) if include[1] else [target]:
                yield from _iterate_options(each, groups, depth + 1)
        elif heading := re.match(r"\[(.*?)\]", line):
            is_wanted = heading[1].strip().lower() in groups
        elif is_wanted and (option := _OPTION.fullmatch(line)):
            name = option["name"].replace("-", "_").removeprefix("loose_")
            value = _parse_value(option["value"] or "")
            if name in _SWITCHES:
                is_on = value.lower() not in ("0", "off", "false")
                yield _SWITCHES[name], "true" if is_on else ""  # off leaves it to the other options
            elif option["value"] is not None:
                yield ("unix_socket" if name == "socket" else name), value


def _parse_value(text: str) -> str:
    """Return a value without its quotes, its comment and its escapes."""
    found = _VALUE.fullmatch(text)
    value = text if found is None else found["double"] or found["single"] or found["bare"] or ""
    return re.sub(r"\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), value)
