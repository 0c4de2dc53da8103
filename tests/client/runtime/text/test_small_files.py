"""Tests of reading secrets from small files and environment variables, in the forms in which editors save them."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import holdfast
from holdfast.runtime.text import pem_files
from holdfast.runtime.text.small_files import (
    UnreadableFile,
    decode_text,
    env_variable_bytes,
    expand_path,
    parse_secret,
)
from holdfast.stores.connection.credentials import parse_bearer_token

VALUE = "holdfast_0123456789abcdef"


@pytest.mark.parametrize(
    "data",
    [
        VALUE.encode(),
        VALUE.encode("utf-8-sig"),
        f"\r\n {VALUE}\t \r\n".encode(),
        f"{VALUE}\u00a0\n".encode(),
    ],
)
def test_secret_file_is_stripped_of_bom_and_whitespace(data: bytes) -> None:
    assert parse_secret(data) == VALUE.encode()
    assert parse_bearer_token(data) == VALUE


@given(st.binary(min_size=16, max_size=64))
def test_binary_secret_is_kept_except_for_trailing_line_ends(data: bytes) -> None:
    data = b"\x80" + data + b"\xff"
    assert parse_secret(data) == data
    assert parse_secret(data + b"\r\n") == data


@pytest.mark.parametrize(
    "data",
    [
        b"\xff\xfe" + bytes(range(1, 30)),
        b"\xff\xfe\0\0" + b"ab" * 14,
        b"\xfe\xff" + b"\xd8\x01" * 15,
        b"\xff\xfe" + b"ab\x01\x00" * 8,
        b"\xef\xbb\xbf\x80" + bytes(range(28)),
        b"\0\0" + bytes(range(120, 150)),
        b" first line\r\nsecond line ",
    ],
)
def test_binary_secret_that_resembles_text_keeps_its_value(data: bytes) -> None:
    """Random bytes may begin like a byte-order mark or contain zeros. Every node must take them as they are."""
    assert parse_secret(data) == data


@pytest.mark.parametrize("codec", ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize(
    "text", [VALUE, f"\ufeff{VALUE}\r\n", "geheimer-Schlüssel", "\ufeff" + "秘密" * 8]
)
def test_secret_or_token_in_utf16_or_utf32_is_refused(text: str, codec: str) -> None:
    for parse in (parse_secret, parse_bearer_token):
        with pytest.raises(ValueError, match="save it as UTF-8"):
            parse(text.encode(codec))


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (VALUE.encode("utf-16-le"), "line 1 has the byte 0x00"),
        (b"\xfe\xff" + VALUE.encode("utf-16-be"), "line 1 has the byte 0xFE"),
        (b"\xef\xbb\xbfok\nZo\xeb\n", "line 2 has the byte 0xEB"),
        (b"ok\n" + "appended".encode("utf-16-le"), "line 2 has the byte 0x00"),
    ],
)
def test_text_that_is_not_utf8_is_refused_with_line_and_byte(data: bytes, cause: str) -> None:
    with pytest.raises(UnreadableFile) as refused:
        decode_text(data)
    assert str(refused.value) == f"is not UTF-8 text ({cause}); save it as UTF-8"


def test_invalid_token_is_not_quoted_in_error() -> None:
    for data in (
        b"",
        b" \n",
        "täter".encode(),
        b"two\nlines",
        VALUE.encode("utf-16-le"),
        b"x" * 5000,
    ):
        with pytest.raises(ValueError, match=r"token|bytes") as refused:
            parse_bearer_token(data)
        assert "two" not in str(refused.value)


def test_empty_credential_environment_variable_is_treated_as_unset(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_bytes(f"{VALUE}\r\n".encode("utf-8-sig"))
    environ = {"HOLDFAST_BEARER": "", "HOLDFAST_BEARER_FILE": str(file), "HOLDFAST_CA_FILE": ""}
    assert holdfast.credentials_from_environment(environ) == holdfast.Credentials(VALUE)
    environ = {"HOLDFAST_BEARER": f"{VALUE}\n", "HOLDFAST_BEARER_FILE": ""}
    assert holdfast.credentials_from_environment(environ) == holdfast.Credentials(VALUE)


def test_non_utf8_variable_keeps_its_bytes() -> None:
    assert env_variable_bytes(b"Zo\xeb".decode("utf-8", "surrogateescape")) == b"Zo\xeb"


def test_the_home_folder_is_expanded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    assert expand_path("~/token", Path("/etc/holdfast")) == Path("/home/ada/token")
    assert expand_path("token", Path("/etc/holdfast")) == Path("/etc/holdfast/token")
    with pytest.raises(ValueError, match="there is no home folder of that name"):
        expand_path("~nobody-of-this-name/token")


def test_pem_file_full_of_blocks_without_an_end_is_refused(tmp_path: Path) -> None:
    """A search from each block to the end of the file would take minutes."""
    (file := tmp_path / "ca.pem").write_text("-----BEGIN A-----\n" * 55_000)
    with pytest.raises(pem_files.PemError, match="is cut off"):
        pem_files.read_pem_blocks(file)
