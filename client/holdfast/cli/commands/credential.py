"""`credential`: make a bearer token, and its digest for cluster.yml. Nothing is sent or stored."""

from __future__ import annotations

import hashlib
import secrets
import sys
from typing import Final

import click

from holdfast.cli import exit_codes
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_json
from holdfast.connection.credentials import BEARER_BYTES_MAX, bearer_token

BEARER_PREFIX: Final = "holdfast_"
"""So that programs which look for secrets in repositories and logs can find one."""

RANDOM_BYTES: Final = 32


@click.group(short_help="Make a bearer token and its digest.")
def credential() -> None:
    """Bearer tokens, by which callers prove who they are. The cluster knows only their digests (`access` in cluster.yml)."""


@credential.command("new", short_help="A new one: random, and kept nowhere.")
@json_option
def new(as_json: bool) -> None:
    """Print a new bearer token of 256 random bits, and its digest. The token is for the caller (HOLDFAST_BEARER_FILE); the digest
    goes into `bearer_sha256` of its identity, on every node."""
    token = BEARER_PREFIX + secrets.token_urlsafe(RANDOM_BYTES)
    if as_json:
        print_json({"bearer": token, "sha256": hash_token(token)})
        return
    click.echo(f"bearer token   {token}")
    click.echo(f"bearer_sha256  {hash_token(token)}")


@credential.command("digest", short_help="The digest of a bearer token.")
def digest() -> None:
    """Read a bearer token from standard input and print its digest, for one that was made elsewhere. It has to be random and long:
    a token that can be remembered can be guessed from its digest."""
    try:
        token = bearer_token(sys.stdin.buffer.read(BEARER_BYTES_MAX))
    except ValueError as error:
        fail(f"standard input: {error}", exit_codes.USAGE)
    click.echo(hash_token(token))


def hash_token(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()
