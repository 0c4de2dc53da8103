"""Tests that a stream entry can express everything that the body of the equivalent HTTP request can."""

from __future__ import annotations

from typing import get_type_hints

import msgspec
import pytest

from holdfast.protocol import stream_entries
from holdfast.protocol.calls import CALLS
from holdfast.protocol.problems import Problem
from holdfast.table.limits.definitions import Limits
from holdfast_coordinator.http.stream import frames


@pytest.mark.parametrize(("entry", "route"), frames.ENTRY_ROUTES.items())
def test_websocket_request_has_the_same_fields_as_the_equivalent_http_body(entry, route):
    """Each WebSocket request must have the same fields, types and defaults as the equivalent HTTP request body.

    When adding a field to an HTTP body, append it to the WebSocket request too.
    """
    body = CALLS[route.removeprefix("POST ")].body
    expected = {field.name: field for field in msgspec.structs.fields(body)}
    actual = {field.name: field for field in msgspec.structs.fields(entry)}
    del actual["call"]
    if issubclass(entry, stream_entries.ShortAcquireEntry):
        # `names` replaces `key` and `keys`, and the stream has no implicit sessions.
        del actual["names"], expected["key"], expected["keys"], expected["ttl_ms"]
        del actual["first_try"]  # a proxy may repeat a plain request
    assert actual.keys() == expected.keys()
    for name in actual.keys() - {"session", "request_id"}:  # the stream requires these two
        # `get_type_hints` drops the annotations that only document a field.
        plain = msgspec.structs.replace(expected[name], type=get_type_hints(body)[name])
        assert actual[name] == plain


def test_an_invalid_token_is_rejected():
    with pytest.raises(Problem, match="token"):
        frames.build_operation(stream_entries.ReleaseEntry(1, "s" * 32, 0), Limits())
