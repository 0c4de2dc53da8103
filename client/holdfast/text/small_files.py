"""Reading of settings and secrets from small text files and environment variables.

Leading and trailing whitespace and byte-order marks are not part of a value. An empty variable counts as unset if its `_FILE`
variant is set. Errors never include a value.
"""

from __future__ import annotations

import io
import re
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from holdfast.text import spelling, text_encoding

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_VARIABLE: Final = re.compile(r"\$(?:[A-Z_]+|\{[A-Za-z_]+\})")


@contextmanager
def open_text_file(path: Path) -> Iterator[io.TextIOWrapper]:
    """Open a text file in the encoding of its byte-order mark, or UTF-8, with universal newlines.

    Undecodable bytes become surrogates. Opening may raise `NotText` or `OSError`.
    """
    with path.open("rb") as file:
        encoding = text_encoding.detect_encoding(file.read(text_encoding.HEAD_BYTES))
    with path.open(encoding=encoding, errors="surrogateescape") as lines:
        yield lines


def strip_bom_and_whitespace(data: bytes) -> bytes:
    """Strip the byte-order mark and surrounding whitespace from a secret.

    A binary secret loses only trailing newlines. UTF-16 without a byte-order mark raises `NotText`.
    """
    try:
        text = spelling.strip_invisible(text_encoding.decode_text(data))
    except text_encoding.NotText:
        if text_encoding.looks_like_utf16(data):
            raise
    else:
        if text.isprintable():
            return text.encode()
    return data.rstrip(b"\r\n")


def read_file_with_limit(path: Path, bytes_max: int) -> bytes:
    """Read a whole file of at most `bytes_max` bytes.

    Raises:
        NotText: The file is larger.
        OSError: The file cannot be read.
        ValueError: The path is invalid.
    """
    with path.open("rb") as file:
        return read_stream_with_limit(file, bytes_max)


def read_stream_with_limit(stream: IO[bytes], bytes_max: int) -> bytes:
    """Read a stream to its end, or raise `NotText` as soon as it has given more than `bytes_max` bytes."""
    data = stream.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise text_encoding.NotText(
            f"has more than {bytes_max} bytes; check that this is the right file"
        )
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
