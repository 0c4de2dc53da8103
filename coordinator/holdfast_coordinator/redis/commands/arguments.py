"""Parsing of command arguments, with the rules and error messages of Redis."""

from __future__ import annotations

import re
from typing import Final

from holdfast_coordinator.redis.errors import CommandError

INTEGER_MAX: Final = 2**63 - 1

DATABASE_MAX: Final = 2**31 - 1
"""The highest database number that SELECT accepts."""

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def parse_integer(text: bytes) -> int:
    """Parse a 64-bit decimal integer without a plus sign or leading zeros, or raise `CommandError`."""
    if _INTEGER.fullmatch(text) and -INTEGER_MAX - 1 <= (number := int(text)) <= INTEGER_MAX:
        return number
    raise CommandError("ERR value is not an integer or out of range")


def add_integers(number: int, increment: int) -> int:
    """Return the sum, or raise `CommandError` if it is outside the 64-bit range."""
    if not -INTEGER_MAX - 1 <= number + increment <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    return number + increment


def parse_database(text: bytes) -> int:
    """Parse the argument of SELECT, or raise `CommandError`."""
    number = parse_integer(text)
    if not 0 <= number <= DATABASE_MAX:
        raise CommandError("ERR DB index is out of range")
    return number


def quote_argument(name: bytes) -> str:
    """Truncate and decode a client's argument for use in an error message."""
    return name[:32].decode("ascii", "replace")


def wrong_argument_count(command: bytes) -> CommandError:
    """Build the error for a command with too few or too many arguments."""
    return CommandError(
        f"ERR wrong number of arguments for '{quote_argument(command).lower()}' command"
    )


def require_argument_count(arguments: list[bytes], count: int, command: bytes) -> list[bytes]:
    """Return `arguments` if there are exactly `count` of them, or raise `CommandError`."""
    if len(arguments) != count:
        raise wrong_argument_count(command)
    return arguments


def syntax_error() -> CommandError:
    """Build the error for an unknown or conflicting option."""
    return CommandError("ERR syntax error")
