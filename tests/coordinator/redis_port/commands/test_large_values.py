"""Tests that values of up to 256 KiB pass every size limit from the socket to the snapshot, from format level 8 on."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast.table.formats.codec import encode_operation
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.outcomes import Refused
from holdfast.table.redis.redis_keys import VALUE_BYTES_MAX, format_value
from holdfast_coordinator.node.batcher import HEADER_BYTES_MAX, ORIGIN_BYTES_MAX
from holdfast_coordinator.raft.engine_config import EngineConfig
from holdfast_coordinator.redis.protocol import OK, encode_reply
from holdfast_coordinator.redis.view import TRANSACTION_BYTES_MAX

from .. import test_connection
from ..conftest import OneNode, Port, said, set_elsewhere
from ..test_rights import ACCESS

LARGEST, OTHER = b"v" * VALUE_BYTES_MAX, b"w" * VALUE_BYTES_MAX
SWAP = "local old = redis.call('get', KEYS[1]) if old == ARGV[1] then redis.call('set', KEYS[1], ARGV[2]) end return old"


async def test_largest_value_passes_scripts_transactions_pipelines_and_snapshots(say, node):
    assert await say.pipeline(*(["SET", key, LARGEST] for key in "abc")) == [OK] * 3
    assert await say("EVAL", SWAP, 1, "a", LARGEST, OTHER) == LARGEST
    assert (await say.pipeline(["MULTI"], ["SET", "b", OTHER], ["EXEC"]))[-1] == [OK]
    assert await say.pipeline(*[["GET", "c"]] * 40) == [LARGEST] * 40
    restored = Machine.restore(node.machine.snapshot(), node.machine.state.limits)
    assert {each.key: each.value for each in restored.state.redis} == {
        "a": OTHER,
        "b": OTHER,
        "c": LARGEST,
    }


async def test_request_with_two_largest_values_is_read_only_after_authentication():
    request = encode_reply([b"SET", b"k", LARGEST, b"IFNE", OTHER], 2)
    port = test_connection.Port()
    stream, socket = port.connect()
    stream.data_received(request)
    assert socket.answer == b"+OK\r\n"
    stream, socket = port.connect(ACCESS)
    stream.data_received(request)
    assert socket.answer.startswith(b"-REFUSED the request is larger")
    stream.connection_lost(None)


async def test_largest_transaction_fits_into_one_entry_of_the_engine(say, node):
    rest = b"v" * (TRANSACTION_BYTES_MAX - 100)
    assert "split it" in said(await say("MSET", "a", LARGEST, "b", rest + b"v" * 100))
    assert await say("MSET", "a", LARGEST, "b", rest) == OK
    size = len(encode_operation(node.submitted[-1])) + HEADER_BYTES_MAX + ORIGIN_BYTES_MAX
    assert size < EngineConfig("n1", "c", b"", {}, Path()).max_entry_bytes


async def test_large_values_count_against_the_byte_budget():
    say = Port(OneNode(Limits(redis_bytes_max=VALUE_BYTES_MAX + 100))).connect()
    first, second = await say.pipeline(["SET", "a", LARGEST], ["SET", "b", LARGEST])
    assert first == OK
    assert "bytes of Redis keys and values is reached" in said(second)


def test_table_refuses_a_value_over_4_kib_below_level_8():
    node = OneNode(level=7)
    assert node.apply(set_elsewhere("k", "v" * 4_097)).detail == "a value exceeds 4096 bytes"
    node.level = 8
    assert not isinstance(node.apply(set_elsewhere("k", "v" * VALUE_BYTES_MAX)), Refused)
    assert node.apply(set_elsewhere("k", "v" * (VALUE_BYTES_MAX + 1))).field == "value"


@pytest.mark.parametrize("start", ["", "a", "ab", "abc"])
def test_large_text_is_shown_as_text_wherever_its_characters_end(start):
    assert format_value((start + "🔒" * 2_000).encode()) == format_value(
        (start + "🔒" * 40).encode()
    )
