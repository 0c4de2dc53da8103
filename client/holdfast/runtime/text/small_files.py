"""Reading of text, settings and secrets from files and environment variables.

Text is UTF-8, with or without a byte-order mark, and anything else is refused. An empty variable counts as unset if its `_FILE`
variant is set. Errors never include a value.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from holdfast.runtime.text import spelling

if TYPE_CHECKING:
    from collections.abc import Mapping

_VARIABLE: Final = re.compile(r"\$(?:[A-Z_]+|\{[A-Za-z_]+\})")

_NOT_TEXT: Final = re.compile("[\0\udc80-\udcff]")
"""Matches a byte that `surrogateescape` could not decode, or a zero byte, with which UTF-16 would pass for valid UTF-8."""

_SECRET_HEAD_BYTES: Final = 64
"""The leading bytes of a secret in which every second byte must be zero for it to count as UTF-16."""


class UnreadableFile(ValueError):
    """The contents of a file are unusable. The message gives the cause and remedy, as a phrase to follow the file name."""


def decode_text(data: bytes) -> str:
    """Decode the contents of a text file without its byte-order mark, or raise `UnreadableFile`."""
    text = data.decode("utf-8-sig", "surrogateescape")
    require_utf8(text)
    return text


def require_utf8(text: str, first_line: int = 1) -> None:
    """Raise `UnreadableFile` unless `text`, a part of a file that was decoded with `surrogateescape`, was UTF-8 text."""
    if found := _NOT_TEXT.search(text):
        line = first_line + text.count("\n", 0, found.start())
        byte = found[0].encode("utf-8", "surrogateescape").hex().upper()
        raise UnreadableFile(
            f"is not UTF-8 text (line {line} has the byte 0x{byte}); save it as UTF-8"
        )


def parse_secret(data: bytes) -> bytes:
    """Return the value of a cluster secret, which may be text or binary.

    One line of text loses its byte-order mark and surrounding whitespace. Anything else loses only trailing line ends.

    Raises:
        UnreadableFile: The secret is text in UTF-16 or UTF-32, whose bytes would be another secret than the text that it shows.
    """
    if _is_wide_text(data):
        raise UnreadableFile(
            "is UTF-16 or UTF-32; save it as UTF-8, for example with: iconv -f UTF-16 -t UTF-8"
        )
    text = spelling.strip_invisible(data.decode("utf-8-sig", "surrogateescape"))
    return text.encode() if text.isprintable() else data.rstrip(b"\r\n")


def _is_wide_text(data: bytes) -> bool:
    """Return whether a secret is UTF-16 or UTF-32. A byte-order mark alone is no evidence: random bytes may begin with one."""
    head = data[:_SECRET_HEAD_BYTES]
    if len(head) >= 4 and any(head[::2]) != any(head[1::2]):
        return True
    for codec in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
        if data.startswith("\ufeff".encode(codec)):
            try:
                return spelling.strip_invisible(data.decode(codec)).isprintable()
            except UnicodeDecodeError:
                return False
    return False


def read_file_with_limit(path: Path, bytes_max: int) -> bytes:
    """Read a whole file of at most `bytes_max` bytes.

    Raises:
        UnreadableFile: The file is larger.
        OSError: The file cannot be read.
        ValueError: The path is invalid.
    """
    with path.open("rb") as file:
        return read_stream_with_limit(file, bytes_max)


def read_stream_with_limit(stream: IO[bytes], bytes_max: int) -> bytes:
    """Read a stream to its end, or raise `UnreadableFile` as soon as it has given more than `bytes_max` bytes."""
    data = stream.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise UnreadableFile(f"has more than {bytes_max} bytes; check that this is the right file")
    return data


def read_env_variable(environ: Mapping[str, str], name: str) -> str | None:
    """Return an environment variable, or None if it is unset or empty (as env files and Compose leave it)."""
    return environ.get(name) or None


def choose_value_or_file(value: str | None, file: str | None) -> tuple[str | None, str | None]:
    """Choose between a setting's direct value and its `_FILE` variant, raising `ValueError` if both are non-empty."""
    if value and file:
        raise ValueError("both a value and a file are given; give one")
    return (None, file) if file else (value, None)


def env_variable_bytes(value: str) -> bytes:
    """Return the original bytes of an environment variable, even if they are not UTF-8."""
    return value.encode("utf-8", "surrogateescape")


def expand_path(written: str, below: Path | None = None) -> Path:
    """Expand `~` in a user-supplied path and resolve a relative path against `below`, or raise `ValueError`."""
    try:
        path = Path(written).expanduser()
    except RuntimeError:
        raise ValueError(f"{written!r}: there is no home folder of that name") from None
    if below is not None:
        path = below / path
    if _VARIABLE.search(written) and not path.exists():
        detail = "variables are not replaced here; write the path itself, or ~ for the home folder"
        raise ValueError(f"{written!r}: {detail}")
    return path
