"""Tests that `holdfast credential` computes digests only for tokens that a node would accept."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

import pytest
from click.testing import CliRunner

from holdfast.cli.commands.credential import credential
from holdfast.protocol.bearer import BEARER_BYTES_MAX
from holdfast_coordinator.access import AccessSettings, IdentitySettings, parse_access
from holdfast_coordinator.http.auth import authentication as callers

if TYPE_CHECKING:
    from click.testing import Result


def digest(given: str | bytes) -> Result:
    return CliRunner().invoke(credential, ["digest"], input=given)


@pytest.mark.parametrize("length", [1, 52, BEARER_BYTES_MAX])
def test_node_accepts_a_bearer_token_whose_hash_the_digest_command_printed(length: int) -> None:
    token = "t" * length
    result = digest(f"{token}\r\n")
    assert (result.exit_code, result.output.strip()) == (
        0,
        hashlib.sha256(token.encode()).hexdigest(),
    )
    access = parse_access(
        AccessSettings([IdentitySettings("worker", [result.output.strip()])]), by_certificate=False
    )
    found = callers.find_identity(access, [f"Bearer {token}"], None)
    assert found is not None
    assert found.name == "worker"


def test_digest_ignores_byte_order_mark_and_trailing_whitespace() -> None:
    """An access token must get the same SHA-256 digest if it is saved with a byte-order mark or trailing whitespace.

    Notepad and PowerShell can write files like that.
    """
    result = digest("holdfast_token \r\n".encode("utf-8-sig"))
    assert result.output.strip() == hashlib.sha256(b"holdfast_token").hexdigest()


@pytest.mark.parametrize(
    ("given", "why"),
    [
        ("", "is empty"),
        (" \n", "is empty"),
        ("t" * 600, "is longer than 512 bytes"),
        ("t" * 100_000, "is longer than 512 bytes"),
        ("schlüssel", "printable ASCII"),
        ("one\ntwo", "printable ASCII"),
        ("token".encode("utf-16-le"), "save it as UTF-8"),
    ],
)
def test_digest_rejects_invalid_token_without_echoing_it(given: str | bytes, why: str) -> None:
    """The command that hashes an access token for cluster.yml must refuse a malformed token, without printing it.

    If such a hash were put into cluster.yml, every request with that token would fail with HTTP 401.
    """
    result = digest(given)
    assert result.exit_code == 2
    assert why in result.output
    assert "ttt" not in result.output
