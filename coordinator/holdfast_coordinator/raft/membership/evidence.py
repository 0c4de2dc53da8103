"""What a node has seen of each peer's data directory, and the `evidence` file that keeps it.

The file has two checksummed slots. Writes go to the slot that was not synced last, so a power cut can lose recent evidence but
never the synced slot. Lost evidence can hide a rollback; it cannot cause a refusal.
"""

from __future__ import annotations

import logging
import struct
from contextlib import closing
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from crc32c import crc32c

from holdfast_coordinator.raft.storage.disk import read_file, replace_file

if TYPE_CHECKING:
    from holdfast_coordinator.raft.storage.disk import Directory
    from holdfast_coordinator.raft.storage.run_history import Position, RunHistory

log = logging.getLogger("holdfast_coordinator.raft.engine")

EVIDENCE_FILE: Final = "evidence"
SLOT_BYTES: Final = 8192
"""The size of a slot: whole pages, and twice what the largest cluster with the longest names needs."""

_SLOT_HEADER = struct.Struct("<II")
"""The length and the CRC-32C of a slot's contents."""

Count = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]


class Evidence(msgspec.Struct, array_like=True):
    """The furthest state in which a peer's data directory was seen. The peer had all of it on disk.

    Attributes:
        directory: The id of the data directory.
        run: The boot counter of its latest run that connected.
        run_id: The random id of that run.
        term: The highest term that it has sent.
        has_voted: Whether it has voted in `term`.
        acknowledged: The last entry that it acknowledged in `term`; only the leader of a later term may truncate it.
        committed: The last committed entry that it has stored, which is never truncated.
        is_refused: Whether its last handshake showed a rollback.
    """

    directory: str
    run: Count = 0
    run_id: bytes = b""
    term: Count = 0
    has_voted: bool = False
    acknowledged: Count = 0
    committed: Count = 0
    is_refused: bool = False

    def advance_term(self, term: int) -> bool:
        """Record a term that the peer has sent, and return whether it is the highest so far."""
        if term > self.term:
            self.term, self.has_voted, self.acknowledged = term, False, 0
        return term == self.term

    def find_loss(self, runs: RunHistory, now: Position) -> str | None:
        """Return what a directory with these runs and this position has lost of the evidence, or None.

        The evidence is also compared with the start of the run after the one that was seen. Catching up from another node
        therefore hides nothing.
        """
        if runs.lacks(self.run, self.run_id):
            return "a run that the directory does not record"
        following = runs.find_run_after(self.run)
        return (following and self._find_loss_at(following.start)) or self._find_loss_at(now)

    def _find_loss_at(self, position: Position) -> str | None:
        if position.term < self.term:
            return f"term {self.term}, but the directory went back to term {position.term}"
        is_same_term = position.term == self.term
        if is_same_term and self.has_voted and not position.has_voted:
            return f"a vote in term {self.term} that the directory does not record"
        stored = max(self.committed, self.acknowledged if is_same_term else 0)
        if position.last_index < stored:
            return f"log entry {stored}, but the log went back to entry {position.last_index}"
        return None


_decode_slot = msgspec.msgpack.Decoder(tuple[int, dict[str, Evidence]]).decode


class EvidenceFile:
    """The stored evidence about each peer, by name. The constructor and `save` may raise `OSError`."""

    def __init__(self, files: Directory) -> None:
        self._files = files
        self.by_peer: dict[str, Evidence] = {}
        self._generation = self._writable_slot = 0
        if EVIDENCE_FILE not in files.list_files():
            replace_file(files, EVIDENCE_FILE, self._encode_slot().ljust(2 * SLOT_BYTES, b"\0"))
        with closing(files.open(EVIDENCE_FILE)) as file:
            slots = [_parse_slot(file.read(slot * SLOT_BYTES, SLOT_BYTES)) for slot in (0, 1)]
            file.sync()  # after a kill, the newer slot may be only in the page cache
        if not any(slots):
            log.warning("%s is damaged; it will be rewritten", files.path / EVIDENCE_FILE)
        for number, slot in enumerate(slots):
            if slot is not None and slot[0] >= self._generation:
                (self._generation, self.by_peer), self._writable_slot = slot, 1 - number

    def save(self, *, sync: bool) -> None:
        """Write the evidence. Without `sync`, it survives the process but perhaps not a power cut."""
        self._generation += 1
        try:
            file = self._files.open(EVIDENCE_FILE)
        except FileNotFoundError:  # it was removed while the node runs
            replace_file(
                self._files, EVIDENCE_FILE, self._encode_slot().ljust(SLOT_BYTES, b"\0") * 2
            )
            return
        with closing(file):
            file.write(self._writable_slot * SLOT_BYTES, self._encode_slot())
            if sync:
                file.sync()
                self._writable_slot = 1 - self._writable_slot

    def _encode_slot(self) -> bytes:
        body = msgspec.msgpack.encode((self._generation, self.by_peer))
        return _SLOT_HEADER.pack(len(body), crc32c(body)) + body


def read_evidence(files: Directory) -> dict[str, Evidence]:
    """Return the stored evidence about each peer without changing the file, or raise `OSError`."""
    data = read_file(files, EVIDENCE_FILE) if EVIDENCE_FILE in files.list_files() else b""
    slots = filter(None, (_parse_slot(data[:SLOT_BYTES]), _parse_slot(data[SLOT_BYTES:])))
    return max(slots, key=lambda slot: slot[0], default=(0, {}))[1]


def _parse_slot(slot: bytes) -> tuple[int, dict[str, Evidence]] | None:
    """Return a slot's generation and evidence, or None if it is unused or damaged."""
    try:
        length, checksum = _SLOT_HEADER.unpack_from(slot)
        body = slot[_SLOT_HEADER.size : _SLOT_HEADER.size + length]
        return _decode_slot(body) if crc32c(body) == checksum else None
    except struct.error, msgspec.DecodeError:
        return None
