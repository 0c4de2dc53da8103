"""Agreement of all nodes on the initial limits, with which the log is replayed from its first entry.

Other limits would give other results. Time 0: a node grants the third hold under a quota of three. Time 1: it restarts with a
quota of two, replays its journal and refuses that grant. A node with a newer snapshot replays less, so the replicas diverge.

* Nodes connect only if they present the same digest of the initial limits (`peers`).
* Once a node has a log, or has finished the bootstrap, its data directory decides, whatever cluster.yml says.
* Until then its limits are provisional. It starts with those of its file. If a member presents another digest, the node
  presents that one too, and takes the limits themselves from the member's version report.
* Between these two steps the node drops all Raft messages, and each step closes all connections. Log entries therefore arrive
  only from a node with the same limits, and only after they are on disk. After a crash before the first entry, it starts over.

The file `limits` holds the digest, and `initial-limits` the limits. The digest is written last and serves as their checksum.
Directories of the first releases have only the digest, or neither file.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, Protocol

from holdfast_coordinator.raft.core.messages import Append, SnapshotOffer
from holdfast_coordinator.raft.errors import EngineFailure
from holdfast_coordinator.raft.membership.peers import MEMBER
from holdfast_coordinator.raft.storage.disk import RewritableFile, read_file, replace_file

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from holdfast_coordinator.raft.core.messages import Message
    from holdfast_coordinator.raft.membership.peers import HandshakeIdentity, PeerRegistry
    from holdfast_coordinator.raft.storage.disk import Directory

DIGEST_FILE: Final = "limits"
LIMITS_FILE: Final = "initial-limits"

log = logging.getLogger("holdfast_coordinator.raft.engine")


class LimitsHost(Protocol):
    """The state machine's side of the agreement, which alone can read encoded limits."""

    @property
    def configured(self) -> bytes:
        """The encoded initial limits according to this node's configuration."""

    def compute_digest(self, encoded: bytes) -> bytes | None:
        """Return the digest of encoded limits, or None if they are unreadable."""

    def use(self, encoded: bytes) -> None:
        """Replay the log with these limits; called only while nothing has been applied."""


class LimitsAgreement:
    """Component that chooses, stores and, on a new node, adopts the initial limits.

    `disconnect_all` closes every peer connection. A disk error raises `EngineFailure`.
    """

    def __init__(
        self,
        files: Directory,
        host: LimitsHost,
        registry: PeerRegistry,
        disconnect_all: Callable[[], None],
        *,
        has_log: bool,
    ) -> None:
        """Choose the limits to replay with, and pass them to the host.

        Raises:
            EngineFailure: The directory has only a digest, and the configuration does not match it.
        """
        self._files = files
        self._host = host
        self._registry = registry
        self._disconnect_all = disconnect_all
        self.has_log = has_log
        """Whether this node has, or may have, received a log entry or a snapshot."""
        self._digest = b""
        """The digest of the limits that the host uses."""
        self._store_and_use(host.configured if self._is_provisional else self._load())

    @property
    def _is_provisional(self) -> bool:
        return not self.has_log and not self._registry.has_founded_cluster

    @property
    def _is_awaiting_limits(self) -> bool:
        return self._registry.limits_digest != self._digest

    def on_other_digest(self, theirs: HandshakeIdentity) -> bool:
        """Present an authenticated member's digest from now on if this node's limits are provisional; return whether it does."""
        if not self._is_provisional or theirs.state != MEMBER:
            return False
        self._present(theirs.limits)
        return True

    def on_peer_limits(self, peer: str, encoded: bytes) -> None:
        """Adopt the initial limits that a connected peer reports, if this node is waiting for them."""
        if not self._is_awaiting_limits:
            return
        if self._host.compute_digest(encoded) == self._registry.limits_digest:
            self._store_and_use(encoded)
            log.info("initial_limits_adopted", extra={"peer": peer})
            self._disconnect_all()  # the peers then resend what was dropped

    def admit_messages(self, messages: Sequence[Message]) -> bool:
        """Return whether Raft messages may reach the kernel; needed only until `has_log` is set."""
        if self._is_awaiting_limits:
            return False
        self.has_log |= any(isinstance(each, Append | SnapshotOffer) for each in messages)
        return True

    def list_rewritable_files(self) -> list[RewritableFile]:
        """Return the files that store the cluster's limits, so that the background checksum scan can verify and rewrite them."""
        return [RewritableFile.with_contents(self._files, *each) for each in self._stored]

    def _present(self, digest: bytes) -> None:
        self._registry.limits_digest = digest
        self._disconnect_all()

    def _load(self) -> bytes:
        """Return the stored limits, or the configured ones if those match the stored digest or nothing is stored."""
        digest_line = self._read(DIGEST_FILE)
        stored = self._read(LIMITS_FILE)
        if stored and digest_line is not None and (own := self._host.compute_digest(stored)):
            # Other limits would have an entirely different digest, so a malformed or a similar one is itself damaged.
            line, half = _format_digest(own), len(own)
            is_similar = digest_line.startswith(line[:half]) or digest_line.endswith(line[half:])
            if is_similar or len(digest_line) != len(line):
                return stored
        for encoded in (stored, self._host.configured):
            digest = None if encoded is None else self._host.compute_digest(encoded)
            if encoded is not None and digest and digest_line in (None, _format_digest(digest)):
                return encoded
        raise EngineFailure(
            f"the log in {self._files.path} was written under other `limits` or `quotas` than those now configured, and "
            f"the directory has no usable copy of them ({LIMITS_FILE}); put the old values back for one start, or copy that "
            f"file and `{DIGEST_FILE}` from another node. Then change them with `holdfast limits`"
        )

    def _store_and_use(self, encoded: bytes) -> None:
        digest = self._host.compute_digest(encoded)
        if digest is None:
            raise EngineFailure("internal error: the configured limits cannot be decoded")
        self._stored = ((LIMITS_FILE, encoded), (DIGEST_FILE, _format_digest(digest)))
        for name, content in self._stored:
            if self._read(name) != content:
                try:
                    replace_file(self._files, name, content)
                except OSError as error:
                    raise EngineFailure(
                        f"{self._files.path / name} cannot be written: {error}; check the permissions and free space"
                    ) from error
        self._host.use(encoded)
        self._digest = self._registry.limits_digest = digest

    def _read(self, name: str) -> bytes | None:
        try:
            return read_file(self._files, name)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise EngineFailure(
                f"{self._files.path / name} cannot be read: {error}; check its permissions"
            ) from error


def _format_digest(digest: bytes) -> bytes:
    return digest.hex().encode() + b"\n"
