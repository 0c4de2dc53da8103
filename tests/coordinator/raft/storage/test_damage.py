"""Tests that journal damage other than a torn tail stops startup, with an error naming the file, offset and remedy."""

from __future__ import annotations

import pytest

from holdfast_coordinator.raft.errors import JournalError
from holdfast_coordinator.raft.storage import segments

pytestmark = pytest.mark.slow

SEGMENT = "journal-00000001.segment"


@pytest.fixture
def filled(big_store):
    """Return a cleanly closed store with three synced groups, each of two entries and a vote."""
    for first in (b"a", b"c", b"e"):
        big_store.add(first * 20, first.upper() * 20)
        big_store.journal.setCurrentTerm(first[0], "n2")
        big_store.journal.sync()
    big_store.journal._destroy()
    return big_store


def flip(store, name: str, offset: int) -> None:
    data = bytearray(store.disk.file_contents(store.path, name))
    data[offset] ^= 0x10
    store.disk.corrupt_file(store.path, name, bytes(data))


def refused(store) -> str:
    with pytest.raises(JournalError) as caught:
        store.killed()
    return str(caught.value)


def test_a_flipped_bit_anywhere_in_the_log_is_refused(filled) -> None:
    data = filled.disk.file_contents(filled.path, SEGMENT)
    expected = filled.killed().journal[:]
    end = data.rindex(segments.GROUP_MAGIC)  # the seal, an empty group
    for offset in range(end + segments.GROUP_HEADER_BYTES):
        flip(filled, SEGMENT, offset)
        if offset in range(60, 64):  # padding
            assert filled.killed().journal[:] == expected
        else:
            message = refused(filled)
            assert f"{filled.path}/{SEGMENT}, offset " in message
            assert "Restore the file" in message
        filled.disk.corrupt_file(filled.path, SEGMENT, data)


def test_error_names_corrupt_entry_and_its_offset(filled) -> None:
    data = filled.disk.file_contents(filled.path, SEGMENT)
    offset = data.index(b"C" * 20)
    flip(filled, SEGMENT, offset + 3)
    message = refused(filled)
    assert f"offset {offset - segments.RECORD_HEADER_BYTES}: the checksum of entry 4" in message
    assert "valid entries follow" in message


def test_corrupt_journal_is_left_unmodified(filled) -> None:
    flip(filled, SEGMENT, 200)
    before = (
        filled.disk.file_contents(filled.path, SEGMENT),
        filled.disk.file_contents(filled.path, "vote"),
    )
    with pytest.raises(JournalError):
        filled.open_journal()
    after = (
        filled.disk.file_contents(filled.path, SEGMENT),
        filled.disk.file_contents(filled.path, "vote"),
    )
    assert before == after


def test_truncated_or_zeroed_synced_tail_is_detected(filled) -> None:
    """A node must refuse to start if data that it had flushed is missing from the end of its Raft log.

    A separate file records how far the log was flushed, so this loss cannot be mistaken for a write cut short by a crash.
    """
    data = filled.disk.file_contents(filled.path, SEGMENT)
    second = data.index(segments.GROUP_MAGIC, data.index(segments.GROUP_MAGIC) + 1)
    for left, why in (
        (data[:second], "has been truncated"),
        (data[: second + 30], "has been truncated"),
        (data[:second].ljust(len(data), b"\0"), "was once on disk"),
    ):
        filled.disk.corrupt_file(filled.path, SEGMENT, left)
        refusing = filled.disk.copy_after_process_kill()
        with pytest.raises(JournalError, match=why):
            filled.again(refusing)
        assert refusing.file_contents(filled.path, SEGMENT) == left, "it is kept as it was found"


@pytest.mark.parametrize(
    ("damage", "what"),
    [
        (lambda data: b"", "only 0 bytes"),
        (lambda data: b"PYSYNCOBJ" + data[9:], "wrong magic number"),
        (lambda data: data[:8] + b"\x02" + data[9:], "format version 2 (expected 1)"),
        (lambda data: data[:20] + b"?" + data[21:], "the segment header's checksum is wrong"),
    ],
)
def test_segment_file_with_a_corrupt_header_or_newer_format_is_refused(
    filled, damage, what
) -> None:
    data = filled.disk.file_contents(filled.path, SEGMENT)
    filled.disk.corrupt_file(filled.path, SEGMENT, damage(data))
    assert what in refused(filled)


def test_a_segment_of_another_directory_is_refused(filled) -> None:
    header = segments.encode_segment_header(segments.SegmentHeader(1, 1, 1, 0), b"\xcc" * 16)
    filled.disk.corrupt_file(filled.path, SEGMENT, header)
    assert "another data directory (id " + "cc" * 16 in refused(filled)


def test_missing_segment_is_detected_at_any_position(store) -> None:
    for number in range(12):
        store.add(b"%d" % number * 60)
        store.journal.sync()
    names = [name for name in store.names() if name.endswith(".segment")]
    assert len(names) >= 4
    for name in names:
        left = store.disk.copy_after_process_kill()
        left.open_directory(store.path).remove(name)
        with pytest.raises(JournalError, match="missing") as caught:
            store.again(left)
        if name != names[0]:
            assert name in str(caught.value)


def test_misnumbered_segment_is_refused(store) -> None:
    for number in range(12):
        store.add(b"%d" % number * 60)
        store.journal.sync()
    second = store.disk.file_contents(store.path, "journal-00000002.segment")
    store.disk.corrupt_file(store.path, "journal-00000003.segment", second)
    assert "does not continue the segment before it" in refused(store)


def test_corruption_in_an_older_segment_is_refused_instead_of_truncated(store) -> None:
    for number in range(6):
        store.add(b"%d" % number * 100)
        store.journal.sync()
    data = store.disk.file_contents(store.path, SEGMENT)
    flip(store, SEGMENT, data.rindex(segments.GROUP_MAGIC) + 30)
    assert "a later segment follows" in refused(store)


def test_corrupt_copy_of_the_vote_is_repaired_from_the_other_copy(filled) -> None:
    """A node stores its Raft vote in two copies, and must repair a corrupt copy from the other one.

    Both copies hold the current vote, so the repair cannot bring back an older vote.
    """
    good = filled.disk.file_contents(filled.path, "vote")
    for offset in (0, 40, 511, 4096, 4140, 4607):
        flip(filled, "vote", offset)
        again = filled.killed()
        assert again.journal.getVotedForNodeId() == "n2"
        assert again.journal.getCurrentTerm() == ord("e")
        assert again.disk.file_contents(again.path, "vote") == good
        filled.disk.corrupt_file(filled.path, "vote", good)


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"",
        lambda data: bytes(len(data)),
        lambda data: b"\x80\x04}" + data[3:4096] + b"\x80\x04}" + data[4099:],
        lambda data: data[:100] + b"?" + data[101:4200] + b"?" + data[4201:],
        lambda data: data[:8] + b"\x02" + data[9:4104] + b"\x02" + data[4105:],
    ],
)
def test_corrupt_vote_file_stops_node(filled, damage) -> None:
    """A node whose stored Raft vote is unreadable must refuse to start, because it could otherwise vote twice in a term."""
    data = filled.disk.file_contents(filled.path, "vote")
    filled.disk.corrupt_file(filled.path, "vote", damage(data))
    message = refused(filled)
    assert "/data/n1/vote: both slots are unreadable (offset 0: " in message
    assert "replace the node" in message


def test_vote_file_whose_second_copy_is_newer_than_the_first_is_refused(filled) -> None:
    """A node stores its Raft vote in two copies, and must refuse to start if the second is newer than the first.

    The first copy is always written first, so no crash can explain that state.
    """
    good = filled.disk.file_contents(filled.path, "vote")
    again = filled.killed()
    again.journal.setCurrentTerm(200, "n3")
    again.journal.sync()
    newer = again.disk.file_contents(again.path, "vote")
    again.disk.corrupt_file(again.path, "vote", good[:4096] + newer[4096:])
    assert "which no crash can explain" in refused(again)


def test_a_missing_vote_file_stops_the_node(filled) -> None:
    filled.directory.files.remove("vote")
    assert "the file that stores the Raft term and vote is missing" in refused(filled)


def test_a_vote_file_older_than_the_log_stops_the_node(big_store) -> None:
    old = big_store.disk.file_contents(big_store.path, "vote")
    big_store.add(b"a", term=4)
    big_store.journal.sync()
    big_store.disk.corrupt_file(big_store.path, "vote", old)
    assert "it has term 0, but the log ends in term 4" in refused(big_store)


def test_recovery_does_not_mistake_an_entry_payload_for_a_record_header(big_store) -> None:
    """After a crash in the middle of a Raft log write, a starting node searches the rest of the file for intact records.

    It must not be fooled by an entry whose payload looks like such a record.
    """
    group = segments.GroupHeader(9, 1, 9, 1)
    forged, _ = segments.encode_group(group, [], 0, bytes(16))
    big_store.add(b"a")
    big_store.journal.sync()
    big_store.add(forged, forged)
    cuts = []

    def cut(step) -> None:
        if step.call == "sync":
            cuts.extend(big_store.disk.possible_power_cut_states(stride=3))

    big_store.disk.before = cut
    big_store.journal.sync()
    assert cuts
    for left in cuts:
        assert big_store.again(left).commands in ([b"a"], [b"a", forged, forged])


def test_records_from_a_diverged_copy_of_the_data_directory_are_refused(big_store) -> None:
    """A node must refuse a Raft log that mixes records from two copies of its data directory that have diverged.

    The foreign record has the right directory id and sequence number, but was written after a different previous record.
    """
    big_store.add(b"a")
    big_store.journal.sync()
    other = big_store.killed()
    for store, command in ((big_store, b"mine"), (other, b"else")):
        store.add(command)
        store.journal.sync()
        store.add(b"last")
        store.journal.sync()
    mine, theirs = (store.disk.file_contents(store.path, SEGMENT) for store in (big_store, other))
    assert len(mine) == len(theirs)
    third = mine.rindex(segments.GROUP_MAGIC)
    big_store.disk.corrupt_file(big_store.path, SEGMENT, mine[:third] + theirs[third:])
    assert (
        f"offset {third}: record group 3 is out of sequence (expected group 3) or from another copy of the journal"
        in refused(big_store)
    )


def test_segment_truncated_at_any_offset_is_refused(filled) -> None:
    data = filled.disk.file_contents(filled.path, SEGMENT)
    for length in range(segments.GROUPS_OFFSET + 1, len(data)):
        if length % filled.reserve_bytes:
            filled.disk.corrupt_file(filled.path, SEGMENT, data[:length])
            with pytest.raises(JournalError, match=r"has been truncated|was once on disk"):
                filled.again(filled.disk.copy_after_process_kill())


def unsealed(store, payload: bytes) -> tuple[int, bytes]:
    """Sync `payload` as the last group, without a seal after it. Return the group's offset and the segment's bytes."""
    store.add(b"before")
    store.journal.sync()
    begins = store.journal.files._offset
    store.add(payload)
    store.journal.sync()
    return begins, store.disk.file_contents(store.path, SEGMENT)


def test_bit_flip_in_the_last_synced_write_is_refused(big_store) -> None:
    """A node must refuse to start if a bit has flipped in the last complete write to its Raft log.

    That write may hold acknowledged entries, so it must not be dropped as if a crash had cut it short.
    """
    begins, data = unsealed(big_store, b"payload" * 20)
    ends = len(data.rstrip(b"\0"))
    for offset in range(begins, ends):
        changed = bytearray(data)
        changed[offset] ^= 0x40
        if not changed[ends - 1]:
            continue  # the one flip that looks as if the last byte had not been written
        big_store.disk.corrupt_file(big_store.path, SEGMENT, bytes(changed))
        with pytest.raises(
            JournalError,
            match=r"has changed since|from another copy of the journal|where entry \d+ was expected",
        ):
            big_store.again(big_store.disk.copy_after_process_kill())


def test_torn_unsynced_write_is_dropped_on_recovery(big_store) -> None:
    """A starting node must drop a write to its Raft log that a crash left incomplete.

    This is safe because the write's fsync never returned, so its entries were never acknowledged.
    """
    begins, data = unsealed(big_store, b"payload" * 400)
    ends = len(data.rstrip(b"\0"))
    for at in range(begins - begins % 512, ends, 512):
        first = max(at, begins)
        for missing in (range(first, min(at + 512, ends)), range(first, ends)):
            torn = bytearray(data)
            torn[missing.start : missing.stop] = bytes(len(missing))
            big_store.disk.corrupt_file(big_store.path, SEGMENT, bytes(torn))
            assert big_store.again(big_store.disk.copy_after_process_kill()).commands == [b"before"]
