"""The follower's side of Raft's InstallSnapshot: replaces the log and state with the leader's snapshot.

The old state stays intact until the new one is complete, unless the disk has no room for both (disk_room.py). The follower
downloads and verifies the snapshot (download.py), loads it into the state machine, makes it durable, resets the log, and only then
acknowledges (D10 and D11 in docs/internals/engine.md). A damaged node installs a snapshot even if its log is up to date, and then
keeps the log (repair.py).

The leader's side is in core/replication.py. storage/recovery.py finishes an interrupted installation.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from holdfast_coordinator.raft.core.messages import (
    Ack,
    SnapshotChunk,
    SnapshotOffer,
    SnapshotResponse,
)
from holdfast_coordinator.raft.errors import AttachmentsDamaged, EngineFailure
from holdfast_coordinator.raft.membership import configuration
from holdfast_coordinator.raft.ports import AttachmentHost
from holdfast_coordinator.raft.snapshot import attachments
from holdfast_coordinator.raft.snapshot.download import SnapshotDownload
from holdfast_coordinator.raft.snapshot.snapshots import (
    SnapshotInfo,
    SnapshotWriter,
    file_name,
)
from holdfast_coordinator.raft.storage import recovery

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from holdfast_coordinator.raft.core.election import Election
    from holdfast_coordinator.raft.core.replica import Replica
    from holdfast_coordinator.raft.membership.configuration import Configuration
    from holdfast_coordinator.raft.membership.reconfiguration import Membership
    from holdfast_coordinator.raft.ports import Host
    from holdfast_coordinator.raft.snapshot.repair import StoreRepair
    from holdfast_coordinator.raft.snapshot.snapshots import SnapshotStore


def begin_restore(
    host: Host, info: SnapshotInfo, payload: bytes, directory: Path
) -> tuple[Configuration | None, Generator[None]]:
    """Return a snapshot's membership, and the steps that load it into the state machine.

    `directory` is where its attachments are, if it has any. A step raises `EngineFailure` if the snapshot is unreadable.
    """
    manifest, payload = attachments.split_manifest(payload)
    members, state = configuration.split_snapshot_payload(payload)
    return members, _restore_in_steps(host, info, state, directory if manifest else None)


def announce_attachments(host: Host, store: SnapshotStore) -> None:
    """Tell the host where the attachments of the newest snapshot are, if it has any."""
    if store.newest is not None and store.attached_bytes and isinstance(host, AttachmentHost):
        host.use_attachments(store.attachments_path(file_name(store.newest.index)))


def _restore_in_steps(
    host: Host, info: SnapshotInfo, state: bytes, directory: Path | None
) -> Generator[None]:
    try:
        if directory is None:
            yield from host.load_snapshot(info.index, info.term, state)
        else:
            yield from cast("AttachmentHost", host).load_snapshot(
                info.index, info.term, state, directory
            )
    except ValueError as error:
        raise EngineFailure(
            f"the snapshot of entry {info.index} cannot be used by this version of holdfast: {error}"
        ) from error


@dataclass(slots=True)
class PendingInstallation:
    """A fully received snapshot that the state machine is still loading.

    When loading ends, the offer identified by `stamp` is acknowledged to `peer`.
    """

    snapshot: SnapshotWriter
    payload: bytes
    members: Configuration | None
    """The cluster membership stored in the snapshot, if any."""
    steps: Generator[None]
    peer: str
    term: int
    stamp: int


class SnapshotInstaller:
    """The follower component that receives and installs the leader's snapshots.

    Without a snapshot store, snapshots are ignored.
    """

    def __init__(
        self,
        replica: Replica,
        election: Election,
        membership: Membership,
        repair: StoreRepair,
        store: SnapshotStore | None,
    ) -> None:
        self._repair = repair
        self._replica = replica
        self._election = election
        self._membership = membership
        self._store = store
        self._download = None if store is None else SnapshotDownload(replica, repair, store)
        self.installation: PendingInstallation | None = None
        """The snapshot installation in progress, if any."""

    def on_snapshot_message(self, peer: str, message: SnapshotOffer | SnapshotChunk) -> None:
        """Handle a snapshot offer or chunk from the leader."""
        if not self._election.accept_leader_message(peer, message.term):
            return
        replica = self._replica
        heartbeat = {"type": "append_entries", "term": message.term}
        replica.port.deliver(peer, heartbeat | {"commit_index": replica.raft.commit_index})
        term, download = replica.raft.term, self._download
        if download is None:
            return replica.count_dropped_message("snapshot where none is kept")
        if isinstance(message, SnapshotOffer) and not self._needs(message.index, message.last_term):
            download.abandon("the leader offers a snapshot that this node does not need")
            if not replica.log_matches_up_to(message.index, message.last_term):
                return replica.count_dropped_message("snapshot too old for a repair")
            return replica.send(peer, Ack(term, message.index + 1, True, False, message.stamp))
        self._repair.record_progress()
        if isinstance(message, SnapshotOffer) and self._is_loading(peer, message):
            response = SnapshotResponse(term, message.stamp, message.index, message.length, False)
            return replica.send(peer, response)
        if (complete := download.on_message(peer, message)) is not None:
            self.begin_loading(complete, peer, message.stamp)
        return None

    @property
    def is_busy(self) -> bool:
        """Whether a received snapshot is still being verified or loaded, so that `load_next_part` must be called again."""
        download = self._download
        return self.installation is not None or (download is not None and download.is_checking)

    @property
    def transfer_status(self) -> str | None:
        """A message that gives the progress of this node's snapshot download, or why it cannot start; None without a download."""
        return None if self._download is None else self._download.status

    def run_housekeeping(self) -> None:
        """Drop a snapshot download that is no longer needed, and check the free disk space; call this once a second."""
        if self._download is not None and self.installation is None:
            self._download.run_housekeeping()

    def _needs(self, index: int, term: int) -> bool:
        """Return whether this node needs the snapshot at `index` and `term`. A healthy node whose log has that entry does not."""
        replica = self._replica
        if replica.damage is not None:
            return index >= replica.damage.index_min
        return not replica.log_matches_up_to(index, term)

    def _is_loading(self, peer: str, offer: SnapshotOffer) -> bool:
        """Return whether the snapshot in `offer` is already being loaded. If so, arrange to acknowledge `offer` afterwards."""
        info = SnapshotInfo(offer.index, offer.last_term, offer.length, offer.digest)
        installation = self.installation
        if installation is None or installation.snapshot.info != info:
            return False
        installation.peer, installation.term, installation.stamp = peer, offer.term, offer.stamp
        return True

    def begin_loading(
        self, snapshot: SnapshotWriter, peer: str, stamp: int, term: int | None = None
    ) -> None:
        """Start loading a received snapshot, one step per tick, abandoning any installation in progress.

        `term` is the term of the leader's last message, and defaults to the current term.
        """
        self._abandon_installation()
        assert self._store is not None  # noqa: S101 - a receiver has a store
        payload = self._store.read_payload(snapshot.name, snapshot.info)
        directory = self._store.attachments_path(snapshot.name)
        members, steps = begin_restore(self._replica.host, snapshot.info, payload, directory)
        term = self._replica.raft.term if term is None else term
        self.installation = PendingInstallation(
            snapshot, payload, members, steps, peer, term, stamp
        )

    def load_next_part(self) -> None:
        """Load the next part of the received snapshot, and install and acknowledge it once fully loaded."""
        installation, replica, download = self.installation, self._replica, self._download
        if download is None:
            return None
        if installation is None:
            if download.is_checking and (complete := download.check_reused_files()) is not None:
                self.begin_loading(complete, download.peer, download.stamp, download.term)
            return None
        info = installation.snapshot.info
        if not self._needs(info.index, info.term):
            # Another leader had the entries, and sent them meanwhile (D10).
            return self._abandon_installation()
        try:
            return next(installation.steps)
        except StopIteration:
            self.installation = None
        except AttachmentsDamaged:
            # The files match their digests, so they were damaged before the sender hashed them, or here since.
            download.distrust("the files of the last snapshot could not be loaded")
            self._abandon_installation()
            refusal = SnapshotResponse(installation.term, installation.stamp, info.index, 0, True)
            return replica.send(installation.peer, refusal)
        self._install(installation)
        download.on_installed()
        term = replica.raft.term
        if installation.term == term:
            ack = Ack(term, info.index + 1, True, False, installation.stamp)
            replica.send(installation.peer, ack)
        return None

    def close(self) -> None:
        """Close the file of a partly received snapshot."""
        if self._download is not None:
            self._download.close()

    def _abandon_installation(self) -> None:
        installation, self.installation = self.installation, None
        if installation is not None and self._store is not None:
            installation.steps.close()
            self._store.remove_temporary(installation.snapshot.name)

    def _install(self, installation: PendingInstallation) -> None:
        """Make a loaded snapshot durable, and reset the log to the snapshot unless the log already has the snapshot's last entry.

        Loading comes first, so that an unreadable snapshot never replaces the old one. A crash during the installation leaves
        either the old state or an installation that `recovery` finishes at the next start.
        """
        replica, store, snapshot = self._replica, self._store, installation.snapshot
        info = snapshot.info
        assert store is not None  # noqa: S101 - a receiver has a store
        store.commit_temporary(snapshot.name, info, installation.payload)
        if replica.damage is not None:
            self._repair.finish(installation.peer, info.index)
        if replica.log_matches_up_to(info.index, info.term):
            # Later entries may have been acknowledged, and be needed for a quorum.
            replica.raft.advance_to_snapshot(info.index)
            self._membership.load_from_log(installation.members, replica.journal[:])
        else:
            recovery.reset_log_to_snapshot(replica.journal, info)
            replica.raft.advance_to_snapshot(info.index)
            self._membership.on_snapshot_installed(installation.members)
        announce_attachments(replica.host, store)
        store.remove_older_snapshots()
        replica.bytes_since_snapshot = 0
        replica.stats.snapshots_installed += 1
