"""Click types that parse and validate command-line arguments.

Keys, names and addresses must be UTF-8, and durations are seconds. File names and the command that runs under a lock
are passed on byte for byte. The path `-` never names a file: it means standard input or output where that is supported.
"""

from __future__ import annotations

import math
import os
import re
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import click
from click.types import FloatRange, StringParamType

from holdfast.cli.output import print_warning
from holdfast.cli.streams import STANDARD_INPUT, STANDARD_OUTPUT, is_standard_output
from holdfast.runtime.text.spelling import normalize_text
from holdfast.runtime.wall_clock import utc_now
from holdfast.wire import KEY_BYTES_MAX, MS_PER_SECOND

DATE_DIGITS: Final = 8
SECOND_DIGITS: Final = (9, 10)
"""Digit counts of a Unix timestamp in seconds, for the years 1973 to 2286."""
MILLISECOND_DIGITS: Final = 13
"""Digit count of a Unix timestamp in milliseconds, for the years 2001 to 2286."""

TIME_CHARS_MAX: Final = 100
"""The longest time or duration that is parsed. Normalizing a long run of accents would take many seconds."""

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3_600, "d": 86_400, "w": 604_800}
_DURATION_PART: Final = r"([0-9]+(?:\.[0-9]+)?) ?(s|m|h|d|w)(?:(?<=m)in)?"
_DURATION: Final = re.compile(rf"(?:{_DURATION_PART} ?)+(?:ago)?")


class Utf8Text(StringParamType):
    """A string argument that must be valid UTF-8."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the argument, or raise a usage error if it is not valid UTF-8."""
        text: str = super().convert(value, param, ctx)
        try:
            text.encode()
        except UnicodeEncodeError:
            # Python represents undecodable bytes as lone surrogates, which cannot be encoded.
            typed = repr(os.fsencode(text[:KEY_BYTES_MAX]))[1:]
            self.fail(
                f"{typed} is not UTF-8; check the encoding of the terminal or script",
                param,
                ctx,
            )
        return text


class PathArgument(click.Path):
    """A click path type that converts `-` to the standard stream given as `stream`, or rejects `-` if `stream` is None."""

    def __init__(self, checks: click.Path, stream: Path | None = None) -> None:
        vars(self).update(vars(checks))
        self.stream = stream

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Validate a path argument, and convert `-` to standard input or output. Raise a usage error if `value` is invalid."""
        if value == "-" and self.stream is None:
            kind = "file" if self.file_okay else "directory"
            reason = f"- means standard input or output, which cannot be used here; name a {kind}"
            self.fail(reason, param, ctx)
        if value == "-" or (self.stream == STANDARD_OUTPUT and is_standard_output(Path(value))):
            return self.stream
        return super().convert(value, param, ctx)


EXISTING_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)
FILE_PATH: Final = click.Path(dir_okay=False, path_type=Path)
EXISTING_DIRECTORY: Final = click.Path(exists=True, file_okay=False, path_type=Path)
INPUT_FILE: Final = PathArgument(EXISTING_FILE, STANDARD_INPUT)
"""A file or stream, to be read with `streams.open_input` or `streams.spool_input`."""
OUTPUT_FILE: Final = PathArgument(
    click.Path(dir_okay=False, readable=False, path_type=Path), STANDARD_OUTPUT
)
"""A file or stream, to be written with `streams.stage_output`."""
UTF8_TEXT: Final = Utf8Text()


class SecondsRange(FloatRange):
    """A duration argument in seconds, limited to a range."""

    name = "seconds"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse a number of seconds, rejecting `nan`, which a range check would let through."""
        _check_time_length(str(value))
        try:
            seconds = float(value)
        except ValueError:
            seconds = math.nan
        if math.isnan(seconds):
            self.fail(f"{value!r} is not a number of seconds, such as 30 or 0.5", param, ctx)
        return _confirm_seconds(float(super().convert(seconds, param, ctx)), param)


class DurationType(click.ParamType[float]):
    """A duration argument within a range: seconds, or numbers with units such as `7d` or `1h30m`."""

    name = "duration"

    def __init__(self, seconds_min: int, seconds_max: int) -> None:
        self._seconds_min, self._seconds_max = seconds_min, seconds_max

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse the argument into seconds, or raise a usage error."""
        _check_time_length(str(value))
        text = normalize_text(str(value)).lower()
        is_number = text.replace(".", "", 1).isdecimal()
        text += "s" if is_number else ""
        if text.endswith("ago") or not _DURATION.fullmatch(text):
            self.fail(f"{value!r} is not a duration, such as 90m, 12h or 7d", param, ctx)
        seconds = _sum_duration(text)
        if not self._seconds_min <= seconds <= self._seconds_max:
            days_max = self._seconds_max // _UNIT_SECONDS["d"]
            self.fail(f"{value!r} is not between {self._seconds_min}s and {days_max}d", param, ctx)
        return _confirm_seconds(seconds, param) if is_number else seconds


def _check_time_length(text: str) -> None:
    if len(text) > TIME_CHARS_MAX:
        raise click.BadParameter(
            f"it has {len(text):,} characters, but a time or a duration has at most {TIME_CHARS_MAX}"
        )


def _confirm_seconds(seconds: float, param: click.Parameter | None) -> float:
    """Return `seconds`, and warn if it looks like a number of milliseconds.

    That is a multiple of 500 from 1,000 to 86,400,000, except whole hours up to a day, and whole days up to a year.
    """
    hour, day = _UNIT_SECONDS["h"], _UNIT_SECONDS["d"]
    is_round_as_ms = MS_PER_SECOND <= seconds <= day * MS_PER_SECOND and seconds % 500 == 0
    is_round_as_seconds = seconds % (hour if seconds <= day else day) == 0 and seconds <= 366 * day
    if param is not None and is_round_as_ms and not is_round_as_seconds:
        print_warning(
            f"warning: {param.opts[-1]} {seconds:.0f} is in seconds, which is {seconds / hour:,.1f} hours; "
            f"if you mean milliseconds, write {seconds / MS_PER_SECOND:g}"
        )
    return seconds


def _sum_duration(text: str) -> float:
    parts = re.findall(_DURATION_PART, text)
    return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in parts)


class TimestampType(click.ParamType[datetime]):
    """A time argument: ISO 8601 (UTC unless it names a zone), Unix seconds or milliseconds, or a duration before now."""

    name = "time"

    def convert(
        self, value: str | datetime, param: click.Parameter | None, ctx: click.Context | None
    ) -> datetime:
        """Parse the argument into a timezone-aware datetime, or raise a usage error."""
        if isinstance(value, datetime):
            return value
        _check_time_length(value)
        moment = _parse_timestamp(normalize_text(value))
        if moment is None:
            self.fail(
                f"{value!r} is not a valid time; use 2026-11-24, 2026-11-24T09:30 (UTC), 2026-11-24T09:30+01:00, Unix "
                "seconds, or a duration before now such as 90m, 2h or 3d"
            )
        aware = moment if moment.tzinfo is not None else moment.replace(tzinfo=UTC)
        return max(aware, _EPOCH)  # nothing is older, and a store takes no negative time


def _parse_timestamp(text: str) -> datetime | None:
    """Parse an ISO 8601 or Unix timestamp, or a duration before now, or return None if it is invalid.

    The digit count decides what a number means: 20261124 is a date, not a second in 1970.
    """
    whole = text.partition(".")[0]
    try:
        if _DURATION.fullmatch(text):
            now = utc_now().timestamp()
            return datetime.fromtimestamp(max(0.0, now - _sum_duration(text)), UTC)
        if text.replace(".", "", 1).isdecimal() and len(whole) != DATE_DIGITS:
            if len(whole) == MILLISECOND_DIGITS:
                return datetime.fromtimestamp(int(text) / 1000, UTC)
            is_seconds = len(whole) in SECOND_DIGITS or text == "0"
            return datetime.fromtimestamp(float(text), UTC) if is_seconds else None
        return datetime.fromisoformat(text)
    except ValueError, OverflowError, OSError:
        return None


class DefaultCommandGroup(click.Group):
    """A command group that runs a default subcommand when the first argument names none."""

    def __init__(self, *, default_command: str, **options: Any) -> None:
        super().__init__(**options)
        self._default_command = default_command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, inserting the default subcommand if needed."""
        is_named = args[0] in {*self.commands, *ctx.help_option_names} if args else False
        if not is_named and (args or not self.no_args_is_help):
            args = [self._default_command, *args]
        return super().parse_args(ctx, args)
