"""Tests that the store encodes the call of a script as redis-py would."""

import redis
from hypothesis import example, given
from hypothesis import strategies as st

from holdfast.stores.redis.connections import pack_script_call
from holdfast.stores.redis.functions import PREFIX

SHA = "0123456789" * 4


@given(st.lists(st.text() | st.integers()), st.sampled_from(["utf-8", "latin-1"]))
@example(["café/💳", "", "\r\n$1\r\n", -1], "utf-8")
def test_call_of_a_script_has_the_bytes_of_redis_py(arguments, encoding):
    connection = redis.Connection(encoding=encoding, encoding_errors="replace")
    encoded = map(connection.encoder.encode, [SHA, 1, PREFIX, *arguments])
    expected = b"".join(connection.pack_command("EVALSHA", *encoded))
    assert pack_script_call(connection.encoder, SHA, tuple(arguments)) == expected
