"""Tests of the timestamp formats that `--since` and `--until` accept, and of their error messages."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

import click
import pytest

from holdfast.cli.commands.history import TimestampType


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("20270101", datetime(2027, 1, 1, tzinfo=UTC)),
        ("2027-01-01", datetime(2027, 1, 1, tzinfo=UTC)),
        ("2027-01-01 09:30", datetime(2027, 1, 1, 9, 30, tzinfo=UTC)),
        ("20270101T0930", datetime(2027, 1, 1, 9, 30, tzinfo=UTC)),
        ("2027-01-01T09:30Z ", datetime(2027, 1, 1, 9, 30, tzinfo=UTC)),
        (
            "2027-01-01T09:30+01:00",
            datetime(2027, 1, 1, 9, 30, tzinfo=timezone(timedelta(hours=1))),
        ),
        ("1798761600", datetime(2027, 1, 1, tzinfo=UTC)),
        ("1798761600.5", datetime(2027, 1, 1, 0, 0, 0, 500_000, tzinfo=UTC)),
        ("1798761600000", datetime(2027, 1, 1, tzinfo=UTC)),
        ("0", datetime(1970, 1, 1, tzinfo=UTC)),
    ],
)
def test_timestamp_option_parses_supported_formats(written: str, meant: datetime) -> None:
    assert TimestampType().convert(written, None, None) == meant


@pytest.mark.parametrize(
    "written",
    [
        "20271301",
        "2027",
        "202701",
        "20270101093000",
        "01/02/2027",
        "1.2.2027",
        "noon",
        "",
        "1" * 100,
    ],
)
def test_timestamp_option_rejects_ambiguous_values(written: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a valid time; use 2026-11-24"):
        TimestampType().convert(written, None, None)
