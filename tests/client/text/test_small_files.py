"""Tests of reading secrets from small files and environment variables, in the forms in which editors save them."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import holdfast
from holdfast.connection.credentials import parse_bearer_token
from holdfast.text.small_files import env_variable_bytes, expand_path, strip_bom_and_whitespace
from holdfast.text.text_encoding import NotText, decode_text

VALUE = "holdfast_0123456789abcdef"


@pytest.mark.parametrize(
    "data",
    [
        VALUE.encode(),
        VALUE.encode("utf-8-sig"),
        f"\r\n {VALUE}\t \r\n".encode(),
        f"{VALUE}\u00a0\n".encode(),
        f"{VALUE}\r\n".encode("utf-16"),
        b"\xfe\xff" + f"{VALUE}\n".encode("utf-16-be"),
        VALUE.encode("utf-32"),
    ],
)
def test_secret_file_is_stripped_of_bom_and_whitespace(data: bytes) -> None:
    assert strip_bom_and_whitespace(data) == VALUE.encode()
    assert parse_bearer_token(data) == VALUE


@given(st.binary(min_size=16, max_size=64))
def test_binary_secret_is_kept_except_for_trailing_line_ends(data: bytes) -> None:
    data = b"\x80" + data + b"\xff"
    assert strip_bom_and_whitespace(data) == data
    assert strip_bom_and_whitespace(data + b"\r\n") == data


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (VALUE.encode("utf-16-le"), "is UTF-16 without a byte-order mark; save it as UTF-8"),
        (VALUE.encode("utf-16-be"), "is UTF-16 without a byte-order mark"),
        (b"ok\nZo\xeb\n", r"line 2 has the byte 0xEB\); save it as UTF-8"),
        (b"\xff\xfea", "begins as UTF-16, but the rest is not"),
    ],
)
def test_file_with_ambiguous_encoding_raises_not_text(data: bytes, words: str) -> None:
    with pytest.raises(NotText, match=words):
        decode_text(data)


def test_invalid_token_is_not_quoted_in_error() -> None:
    for data in (
        b"",
        b" \n",
        "täter".encode(),
        b"two\nlines",
        VALUE.encode("utf-16-le"),
        b"x" * 5000,
    ):
        with pytest.raises(ValueError, match=r"token|bytes|UTF-16") as refused:
            parse_bearer_token(data)
        assert "two" not in str(refused.value)


def test_empty_credential_environment_variable_is_treated_as_unset(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_bytes(f"{VALUE}\r\n".encode("utf-16"))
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
