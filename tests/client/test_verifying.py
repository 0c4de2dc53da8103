"""Tests of the offline verification of an exported event log, using intact and damaged exports from the server's code."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from holdfast.protocol.history.export import export_event_log
from holdfast.table.event_log import GENESIS_HASH, EventLog, EventRecord
from holdfast.table.limits.definitions import EVENT_BLOCK_RECORDS
from holdfast.verifying import HASHED_FIELDS, Tampered, verify

BLOCKS = 2
OPEN = 3


@pytest.fixture(scope="module")
def event_log() -> EventLog:
    """Return an event log with two full blocks and a partial one, containing every kind of record."""
    event_log = EventLog(10, 10_000_000)
    for number in range(BLOCKS * EVENT_BLOCK_RECORDS + OPEN):
        token = number // 2 + 1
        common = (number, 1_700_000_000_000 + number, token, (f"k{number % 7}", "ключ"), "owner")
        if number % 2 == 0:
            event_log.append(("granted", *common, "task 1", "exclusive", None, 5), 2)
        else:
            nothing = (None, None, None, None)
            event_log.append(("ended", *common, *nothing, 9, "forced", "olga", "hung"), 2)
    return event_log


@pytest.fixture
def lines(event_log: EventLog) -> list[bytes]:
    return b"".join(export_event_log(event_log, "c", 0)).splitlines(keepends=True)


def test_hashed_fields_match_event_record_fields() -> None:
    assert tuple(name for name in EventRecord._fields if name != "revision") == HASHED_FIELDS


def test_unmodified_server_export_verifies(lines: list[bytes], event_log: EventLog) -> None:
    found = verify(lines)
    assert (found.blocks, found.uncovered) == (BLOCKS, OPEN)
    assert (found.first_revision, found.last_revision) == (1, event_log.last_revision)
    assert found.records == event_log.last_revision
    assert (found.before, found.head) == (GENESIS_HASH.hex(), event_log.head.hex())


def test_later_export_continues_hash_chain_of_older_one(
    lines: list[bytes], event_log: EventLog
) -> None:
    later = verify(b"".join(export_event_log(event_log, "c", EVENT_BLOCK_RECORDS)).splitlines())
    assert later.first_revision == EVENT_BLOCK_RECORDS + 1
    assert later.before == json.loads(lines[1])["hash"]
    assert later.head == verify(lines).head


def test_changed_dropped_or_duplicated_line_fails_verification(lines: list[bytes]) -> None:
    covered = 2 + BLOCKS * (EVENT_BLOCK_RECORDS + 1)
    for number in range(1, covered - 1, 17):
        for damaged in (
            lines[:number] + lines[number + 1 :],
            lines[:number] + [lines[number]] * 2 + lines[number + 1 :],
        ):
            with pytest.raises(Tampered):
                verify(damaged)


@pytest.mark.parametrize(
    "saved",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: f"{text}\n \n".encode(),
    ],
    ids=["marked", "CRLF", "CR", "blank lines"],
)
def test_export_resaved_by_editor_still_verifies(
    lines: list[bytes], tmp_path: Path, saved: Callable[[str], bytes]
) -> None:
    """An exported lock history must still pass its tamper check after an editor adds a byte-order mark or changes its line endings.

    The hashes in the export cover the content of its records, not the bytes of the file.
    """
    path = tmp_path / "trail.jsonl"
    path.write_bytes(saved(b"".join(lines).decode()))
    with path.open(encoding="utf-8") as read:
        assert verify(read) == verify(lines)
    told = CliRunner().invoke(command, ["history", "verify", str(path)])
    assert (told.exit_code, "is intact" in told.stdout) == (0, True)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_export_in_utf16_is_refused_with_the_remedy(
    lines: list[bytes], tmp_path: Path, encoding: str
) -> None:
    path = tmp_path / "trail.jsonl"
    path.write_bytes(b"".join(lines).decode().encode(encoding))
    told = CliRunner().invoke(command, ["history", "verify", str(path)])
    assert told.exit_code == 1
    assert str(path) in told.stderr
    assert "save it as UTF-8" in told.stderr


def test_duplicate_json_field_fails_verification(lines: list[bytes]) -> None:
    """The tamper check of an exported lock history must fail if a JSON field appears twice in one record.

    The record's hash would cover one of the two values, while another JSON reader might show the other.
    """
    lines[2] = lines[2].replace(b'"owner":', b'"owner":"x","owner":')
    with pytest.raises(Tampered, match="line 3, block 1: the field 'owner' appears twice"):
        verify(lines)


CHANGES: list[tuple[str, Any]] = [
    ("token", 999),
    ("wall_ms", 1),
    ("owner", "somebody else"),
    ("keys", ["k0"]),
    ("operator", None),
    ("reason", "a better one"),
    ("held_ms", 8),
    ("revision", 5),
    ("comment", "a field that no hash covers"),
]


@pytest.mark.parametrize(("name", "value"), CHANGES)
def test_tampered_record_fails_verification_and_error_names_its_block(
    lines: list[bytes], name: str, value: Any
) -> None:
    number = 2 + EVENT_BLOCK_RECORDS + 2  # the second record of the second block: an end
    record = json.loads(lines[number])
    assert record["kind"] == "ended"
    record[name] = value
    lines[number] = json.dumps(record).encode()
    with pytest.raises(Tampered) as found:
        verify(lines)
    assert found.value.block == EVENT_BLOCK_RECORDS + 1


@pytest.mark.parametrize(
    "damage",
    [
        lambda lines: lines[:-1],
        lambda lines: lines[:1],
        lambda lines: [],
        lambda lines: [*lines, lines[-1]],
        lambda lines: [b"no json\n", *lines[1:]],
        lambda lines: [lines[0].replace(b'"format":1', b'"format":4'), *lines[1:]],
        lambda lines: [lines[0].replace(b'"first_revision":1', b'"first_revision":2'), *lines[1:]],
        lambda lines: [*lines[:-2], lines[-1]],
    ],
)
def test_truncated_extended_or_foreign_file_fails_verification(
    lines: list[bytes], damage: Any
) -> None:
    with pytest.raises(Tampered):
        verify(damage(lines))


def test_rehashed_forgery_has_different_head_hash(lines: list[bytes]) -> None:
    """A forger who edits an exported lock history and recomputes its chain of hashes gets a file that verifies.

    The last hash of the chain must then differ, so that an operator who kept the original one can detect the forgery.
    """
    from holdfast.verifying import _block_hash

    forged = [json.loads(line) for line in lines]
    forged[2]["owner"] = "nobody"
    before = GENESIS_HASH.hex()
    at = 1
    for _ in range(BLOCKS):
        block, records = forged[at], forged[at + 1 : at + 1 + EVENT_BLOCK_RECORDS]
        packed = []
        for record in records:
            members = [record.get(name) for name in HASHED_FIELDS]
            while members[-1] is None:
                members.pop()
            packed.append(members)
        block["before"], before = before, _block_hash(before, block["first"], packed)
        block["hash"] = before
        at += 1 + EVENT_BLOCK_RECORDS
    forged[at]["before"] = forged[0]["head"] = before
    assert verify([json.dumps(each) for each in forged]).head != verify(lines).head
