"""A mistyped option in a PostgreSQL address is a usage error, not an outage."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command


@pytest.mark.parametrize(
    ("words", "driver", "option", "named"),
    [
        ("ls", "psycopg", "shema=locks", '"shema"'),
        ("status", "psycopg", "shema=locks", '"shema"'),
        ("doctor", "psycopg", "shema=locks", '"shema"'),
        ("ls", "psycopg2", "shema=locks", '"shema"'),
        ("ls", "psycopg", "sslmode=requier", '"requier"'),
        ("ls", "psycopg", "connect_timeout=soon", "connect_timeout"),
    ],
)
def test_invalid_postgres_option_is_a_usage_error(tmp_path, words, driver, option, named):
    address = f"postgresql+{driver}://me:hunter2@/locks?host={tmp_path}&{option}"
    result = CliRunner().invoke(command, [words, "--endpoints", address])
    assert result.exit_code == 2, result.output
    assert named in result.stderr
    assert "hunter2" not in result.output
