"""Tests that a mistyped option in a store's address is reported as a usage error, not as an outage."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command


@pytest.mark.parametrize(
    ("words", "driver", "option", "named"),
    [
        ("ls", "psycopg", "scheme=locks", '"scheme"'),
        ("status", "psycopg", "scheme=locks", '"scheme"'),
        ("doctor", "psycopg", "scheme=locks", '"scheme"'),
        ("ls", "psycopg2", "scheme=locks", '"scheme"'),
        ("ls", "psycopg", "sslmode=sure", '"sure"'),
        ("ls", "psycopg", "connect_timeout=soon", "connect_timeout"),
    ],
)
def test_invalid_postgres_option_is_a_usage_error(tmp_path, words, driver, option, named):
    address = f"postgresql+{driver}://me:hunter2@/locks?host={tmp_path}&{option}"
    result = CliRunner().invoke(command, [words, "--endpoints", address])
    assert result.exit_code == 2, result.output
    assert named in result.stderr
    assert "hunter2" not in result.output


def test_unknown_redis_option_is_a_usage_error(tmp_path):
    address = f"unix://{tmp_path}/redis.sock?database=1"
    result = CliRunner().invoke(command, ["ls", "--endpoints", address])
    assert (result.exit_code, "'database'" in result.stderr) == (2, True), result.output
