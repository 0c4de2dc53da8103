"""Strict parsing of query strings. Unknown, repeated and invalid parameters raise a 400 `Problem`."""

from __future__ import annotations

import re
from typing import Final, Literal, cast
from urllib.parse import parse_qsl

from holdfast import wire
from holdfast.protocol import bodies, fields
from holdfast.protocol.problems import bad_request

Consistency = Literal["linearizable", "local"]

QUERY_FIELDS_MAX: Final = 8
"""The maximum number of query parameters. No route takes more than seven."""

NO_PARAMETERS: Final[frozenset[str]] = frozenset()
CONSISTENCY_PARAMETERS: Final = frozenset({"consistency"})
LOCKS_PARAMETERS: Final = frozenset(
    {"key", "prefix", "limit", "after", "holders_after", "consistency"}
)
CHECK_PARAMETERS: Final = frozenset({"key", "token", "consistency"})
CLUSTER_PARAMETERS: Final = frozenset({"state_hash"})
EXPLAIN_PARAMETERS: Final = frozenset({"key", "consistency"})
CLOSED_PARAMETERS: Final = frozenset({"prefix", "by", "due", "limit", "after", "consistency"})
HISTORY_PARAMETERS: Final = frozenset(
    {"key", "from_ms", "to_ms", "limit", "after", "before", "consistency"}
)
EXPORT_PARAMETERS: Final = frozenset({"after"})
EVENTS_PARAMETERS: Final = frozenset({"prefix", "after"})

LAST_EVENT_ID: Final = "Last-Event-ID"

_DIGITS = re.compile(r"[0-9]{1,16}")


def parse_query_string(raw: str, allowed: frozenset[str]) -> dict[str, str]:
    """Parse a query string, raising `Problem` for unknown or repeated names and for invalid UTF-8."""
    if not raw:
        return {}
    try:
        pairs = parse_qsl(
            raw, keep_blank_values=True, errors="strict", max_num_fields=QUERY_FIELDS_MAX
        )
    except UnicodeDecodeError:
        raise bad_request("query", "is not percent-encoded UTF-8") from None
    except ValueError:
        raise bad_request("query", f"has more than {QUERY_FIELDS_MAX} parameters") from None
    values: dict[str, str] = {}
    for name, value in pairs:
        if name not in allowed:
            raise bad_request(name, "there is no such query parameter")
        if name in values:
            raise bad_request(name, "is given twice")
        values[name] = value
    return values


def parse_consistency(values: dict[str, str]) -> Consistency:
    """Return the requested read consistency, which defaults to linearizable."""
    value = values.get("consistency", "linearizable")
    if value == "local":
        return "local"
    if value == "linearizable":
        return "linearizable"
    raise bad_request("consistency", "must be linearizable (the default) or local")


def wants_state_hash(values: dict[str, str]) -> bool:
    """Return whether the query asks for the hash of the node's state."""
    value = values.get("state_hash", "false")
    if value not in ("true", "false"):
        raise bad_request("state_hash", "must be true or false (the default)")
    return value == "true"


def parse_optional_integer(values: dict[str, str], name: str) -> int | None:
    """Return a non-negative integer query parameter, or None if it is absent."""
    value = values.get(name)
    return None if value is None else _parse_non_negative_integer(name, value)


def _parse_non_negative_integer(name: str, value: str) -> int:
    if not _DIGITS.fullmatch(value):
        raise bad_request(name, "is not a whole number")
    return int(value)


def require_parameter(values: dict[str, str], name: str) -> str:
    """Return a query parameter, or raise `Problem` if it is absent."""
    if name not in values:
        raise bad_request(name, "is required")
    return values[name]


def parse_locks_query(values: dict[str, str]) -> bodies.ReadLocksBody:
    """Convert the query of a lock listing to the equivalent request body."""
    return bodies.ReadLocksBody(
        values.get("key"),
        values.get("prefix"),
        parse_optional_integer(values, "limit"),
        values.get("after"),
        parse_optional_integer(values, "holders_after"),
    )


def parse_token_check_query(values: dict[str, str]) -> tuple[str, int]:
    """Return the validated key and token of `GET /v1/locks/check`."""
    key = require_parameter(values, "key")
    token = _parse_non_negative_integer("token", require_parameter(values, "token"))
    return fields.validate_key("key", key), fields.validate_token(token)


def parse_closed_keys_query(values: dict[str, str]) -> bodies.ListClosedKeysBody:
    """Convert the query of a closed-key listing to the equivalent request body."""
    by = values.get("by")
    if by not in (None, "delay", "in_doubt", "pending", "done"):
        raise bad_request("by", "must be delay, in_doubt, pending or done")
    due = values.get("due")
    if due not in (None, "doubts", "checks"):
        raise bad_request("due", "must be doubts or checks")
    return bodies.ListClosedKeysBody(
        values.get("prefix"),
        cast('Literal["delay", "in_doubt", "pending", "done"] | None', by),
        parse_optional_integer(values, "limit"),
        values.get("after"),
        cast("wire.Due | None", due),
    )


def parse_history_query(values: dict[str, str]) -> bodies.HistoryBody:
    """Convert the query of a history request to the equivalent request body."""
    return bodies.HistoryBody(
        require_parameter(values, "key"),
        parse_optional_integer(values, "from_ms"),
        parse_optional_integer(values, "to_ms"),
        parse_optional_integer(values, "after"),
        parse_optional_integer(values, "limit"),
        parse_optional_integer(values, "before"),
    )


def parse_after_revision(values: dict[str, str]) -> int | None:
    """Return the event log revision in the `after` parameter, or None if it is absent."""
    after = parse_optional_integer(values, "after")
    if after is not None:
        fields.validate_range("after", after, 0, wire.INTEGER_MAX)
    return after


def parse_last_event_id(header: str | None) -> int | None:
    """Return the revision in a reconnecting client's `Last-Event-ID` header, which supersedes `after`, or None."""
    if header is None or not header:
        return None
    after = _parse_non_negative_integer(LAST_EVENT_ID, header)
    fields.validate_range(LAST_EVENT_ID, after, 0, wire.INTEGER_MAX)
    return after
