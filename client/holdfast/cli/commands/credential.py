"""The `holdfast credential` commands, which generate and hash bearer tokens offline."""

from __future__ import annotations

import secrets
import sys

import click

from holdfast.cli import exit_codes
from holdfast.cli.options import json_option
from holdfast.cli.output import fail, print_json
from holdfast.protocol.bearer import BEARER_PREFIX, RANDOM_BYTES, hash_token
from holdfast.runtime.text.placeholders import is_placeholder
from holdfast.stores.connection.credentials import BEARER_BYTES_MAX, parse_bearer_token


@click.group(short_help="Generate and hash bearer tokens.")
def credential() -> None:
    """Generate and hash the bearer tokens that authenticate clients.

    The cluster stores only their SHA-256 digests, under `access` in cluster.yml.
    """


@credential.command("new", short_help="Generate a random bearer token.")
@json_option
def new(as_json: bool) -> None:
    """Print a new 256-bit random bearer token and its digest.

    Give the token to the client (HOLDFAST_BEARER_FILE). Add the digest to the identity's `bearer_sha256` on every node.
    A token from elsewhere must be random, and at most 512 bytes long.
    """
    token = BEARER_PREFIX + secrets.token_urlsafe(RANDOM_BYTES)
    if as_json:
        print_json({"bearer": token, "sha256": hash_token(token)})
        return
    click.echo(f"bearer token   {token}")
    click.echo(f"bearer_sha256  {hash_token(token)}")


@credential.command("digest", short_help="Print the digest of a bearer token.")
def digest() -> None:
    """Read an existing bearer token from standard input and print its SHA-256 digest.

    The token must be long and random: a memorable one can be guessed from its digest.
    """
    try:
        token = parse_bearer_token(sys.stdin.buffer.read(BEARER_BYTES_MAX))
    except ValueError as error:
        fail(f"standard input: {error}", exit_codes.USAGE)
    if is_placeholder(token.encode()):
        fail(
            "standard input: the token is a placeholder that was not replaced; make one with: holdfast credential new",
            exit_codes.USAGE,
        )
    click.echo(hash_token(token))
