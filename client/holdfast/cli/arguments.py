"""Click types that parse and validate command-line arguments.

Keys, names and addresses must be UTF-8, and durations are seconds. File names and the command that runs under a lock
are passed on byte for byte.
"""

from __future__ import annotations

import math
import os
from pathlib import Path
from typing import Any, Final

import click
from click.types import FloatRange, StringParamType


class Utf8Text(StringParamType):
    """A string argument that must be valid UTF-8."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the argument, or raise a usage error if it is not valid UTF-8."""
        text: str = super().convert(value, param, ctx)
        try:
            text.encode()
        except UnicodeEncodeError:
            # Python represents undecodable bytes as lone surrogates, which cannot be encoded.
            typed = repr(os.fsencode(text))[1:]
            self.fail(
                f"{typed} is not UTF-8; check the encoding of the terminal or script",
                param,
                ctx,
            )
        return text


EXISTING_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)
FILE_PATH: Final = click.Path(dir_okay=False, path_type=Path)
EXISTING_DIRECTORY: Final = click.Path(exists=True, file_okay=False, path_type=Path)
UTF8_TEXT: Final = Utf8Text()


class SecondsRange(FloatRange):
    """A duration argument in seconds, limited to a range."""

    name = "seconds"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse a number of seconds, rejecting `nan`, which a range check would let through."""
        try:
            seconds = float(value)
        except ValueError:
            seconds = math.nan
        if math.isnan(seconds):
            self.fail(f"{value!r} is not a number of seconds, such as 30 or 0.5", param, ctx)
        return float(super().convert(seconds, param, ctx))


class DefaultCommandGroup(click.Group):
    """A command group that runs a default subcommand when the first argument names none."""

    def __init__(self, *, default_command: str, **options: Any) -> None:
        super().__init__(**options)
        self._default_command = default_command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, inserting the default subcommand if needed."""
        if args and args[0] not in {*self.commands, *ctx.help_option_names}:
            args = [self._default_command, *args]
        return super().parse_args(ctx, args)
