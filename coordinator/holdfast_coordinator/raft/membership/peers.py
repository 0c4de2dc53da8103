"""A persistent registry of each node's data directory id, which keeps a node with a lost disk from voting.

Without the registry, one lost disk can lose a committed entry (D37 in docs/internals/engine.md):

    time 0  L and F acknowledge entry E, which commits it; G is partitioned
    time 1  F loses its disk and returns empty under the same name
    time 2  L dies; G is elected with the vote of F, which has forgotten E

The rules:

1. Nodes exchange directory ids in the handshake and store them. Every node refuses an unexpected id, whatever flags the peer was
   started with. Unknown ids are trusted only during bootstrap. An initial member (a founder) neither votes nor starts an election
   until it has completed a handshake with every other one, so every voter refuses a replaced directory.
2. `replace-node` appends an *admit entry* (node, new id) to the log. A node refuses the old directory once it has the entry, and
   accepts the new one once the entry is committed.
3. The other nodes commit an admit entry without the new node, whose acknowledgements count only once its log has that entry.
4. The new node votes only in terms after the one in which it learned that its admit entry was committed.
5. The admitted directories are sent on every new connection, because a snapshot can skip the entry.
6. Founders restored from a backup must have the same state. During bootstrap, the handshake includes a digest of that state.
7. A joining node is admitted in the same way, as is a directory that reuses the name of a removed node.

Why these rules are enough: let the entry A admit the new directory F' in place of F, and let A be committed in term T. By rules
2 and 3, neither directory counted towards that commit. So a majority M of all voters, which does not include F, acknowledged A in
term T. If a node of M loses its disk later, the same argument applies to that node's admit entry.

* F' replaces every copy that F held. F' counts towards a quorum only once it has the log up to A, which includes everything
  committed before A.
* Every leader after T has A. The voters of such a leader include a node of M. That node acknowledged A before it voted, and has
  forgotten neither the entry nor its vote. That is all that Raft's proof of leader completeness needs.
* F and F' never elect two leaders in one term U. If U <= T, F' does not vote (rule 4). If U > T, a candidate that accepts the
  vote of F lacks A (rule 2), and so cannot win. This holds whether F voted before it was lost, or is only cut off and still runs.
* The old directory cannot act beside the new one. F' is accepted only once A is committed. Every majority then includes a node of
  M, which refuses F.
* An admit entry that is never committed leaves nodes that refuse both directories. Refusing is always safe, and the operator can
  run `replace-node` again.

The `peers` file holds one line of JSON and its CRC-32C: the founders, the bootstrap flags, the known ids (and during
bootstrap, which of them no handshake has confirmed), the term above which this node votes, the digest of a restored state, and the
directories that have lost acknowledged entries.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from crc32c import crc32c

from holdfast_coordinator.raft.errors import REPLACEMENT_ADVICE, EngineFailure
from holdfast_coordinator.raft.storage.disk import RewritableFile, read_file, replace_file

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

    from holdfast_coordinator.raft.storage.disk import Directory

PEERS_FILE_NAME = "peers"
FORMAT_VERSION = 1
ID_BYTES = 16
DIGEST_BYTES = 16
BOOT_NUMBERS_PER_LOG_INDEX = 1024
"""Boot numbers reserved per log index, so that a replacement disk never reuses one of the lost disk's.

A node that comes up writes an entry each time. Boot numbers stay exact in JSON for 8 * 10**12 entries.
"""

NEWCOMER, FOUNDER, MEMBER = 0, 1, 2
"""A node's state in the handshake: not yet admitted, bootstrapping a cluster, or a full member."""

ACCEPTED = "accepted"
DIRECTORY_MISMATCH = "another data directory"
NOT_A_MEMBER = "not a member"
NEW_DIRECTORY = "new data directory"
LIMITS_MISMATCH = "other limits"
ROLLED_BACK = "rolled back"
"""The verdict of a node on itself: the receiver's evidence, or earlier evidence, shows that it has lost data."""
JOINING = "not admitted yet"
"""The verdict on a directory that will be admitted without further steps by an operator."""
VERDICTS = frozenset(
    {
        ACCEPTED,
        DIRECTORY_MISMATCH,
        NEW_DIRECTORY,
        NOT_A_MEMBER,
        LIMITS_MISMATCH,
        ROLLED_BACK,
        JOINING,
    }
)


@dataclass(frozen=True, slots=True)
class HandshakeIdentity:
    """The identity that a node presents in the handshake: directory id, limits digest and membership state.

    Nodes with different limits would apply the same log differently, so their digests must match.
    """

    directory: bytes = bytes(ID_BYTES)
    limits: bytes = bytes(DIGEST_BYTES)
    state: int = MEMBER


@dataclass(frozen=True, slots=True)
class HandshakeVerdict:
    """A node's decision to accept or refuse a peer in the handshake.

    `admit_index` is the log index that admitted the peer's directory, or 0 for a founder's directory.
    """

    code: str = ACCEPTED
    admit_index: int = 0


@dataclass(frozen=True, slots=True)
class RegisteredDirectory:
    """A registered data directory id and the log index that admitted it (0 if present since bootstrap)."""

    directory: str
    admit_index: int


class PeerRegistry:
    """One node's persistent record of the data directory id of every cluster member.

    A change to the stored fields is on disk before the call returns. A disk error raises `EngineFailure`.
    """

    def __init__(
        self,
        files: Directory,
        *,
        node: str,
        directory: str,
        members: Iterable[str],
        limits: bytes = bytes(DIGEST_BYTES),
    ) -> None:
        self.node = node
        self.directory = directory
        self.founding = False
        self.is_founded_by_command = False
        """Whether `begin_founding` began this node's bootstrap."""
        self.has_met_member = False
        """Whether a member of an existing cluster has introduced itself since this node started."""
        self.known: dict[str, RegisteredDirectory] = {}
        self.pending_replacements: dict[str, str] = {}
        """The new directory id of each node whose disk replacement is in the log but not yet applied."""
        self.refused: dict[str, str] = {}
        """The directory id with which each member was last refused, which an operator may admit."""
        self.newcomers: dict[str, str] = {}
        """The refused directories that never belonged to a running cluster, and so never voted or acknowledged."""
        self.founders = frozenset(members)
        """The cluster's initial members: from cluster.yml during bootstrap, and from the `peers` file afterwards."""
        self.voters = self.founders
        """The voters according to the log."""
        self.members = self.founders
        """The nodes that may connect to this node, and this node itself."""
        self._files = files
        self.limits_digest = limits
        """The digest of the initial limits that this node presents, and expects of its peers."""
        self.is_self_rolled_back = False
        """Whether this node's own directory is an older copy of itself (`rollback`)."""
        self._lost_entries: dict[str, str] = {}
        """The directory id of each peer that, with this node as leader, lacked entries that it had acknowledged."""
        self._votes_after_term: int | None = None
        self._restored_state_digest = ""
        self._known_without_handshake: set[str] = set()
        """The nodes whose directory this bootstrapping node knows only from others; see `_finish_bootstrap_if_complete`."""

    @classmethod
    def create_for_restore(
        cls, files: Directory, *, node: str, directory: str, members: Iterable[str], start: bytes
    ) -> None:
        """Write the `peers` file of a node restored from a backup; `start` is the digest of the restored state."""
        registry = cls(files, node=node, directory=directory, members=members)
        registry._restored_state_digest = start.hex()
        registry._begin_bootstrap()
        registry._save()

    @classmethod
    def open(
        cls,
        files: Directory,
        *,
        node: str,
        directory: str,
        members: Sequence[str],
        limits: bytes = bytes(DIGEST_BYTES),
        bootstrap: bool,
    ) -> PeerRegistry:
        """Load the peer registry from the data directory, or create it.

        A new node bootstraps a cluster if `bootstrap` is set, and otherwise waits to be admitted. Call this before
        creating the journal.

        Raises:
            EngineFailure: The file is damaged, too new or inaccessible.
        """
        registry = cls(files, node=node, directory=directory, members=members, limits=limits)
        try:
            names = files.list_files()
            if PEERS_FILE_NAME in names:
                registry._load()
                return registry
            # A journal without this file was written by an older version, and has lost nothing.
            has_journal = any(name.startswith("journal-") for name in names)
            if bootstrap or has_journal:
                registry._begin_bootstrap()
            registry._save()
        except OSError as error:
            raise EngineFailure(
                f"{files.path / PEERS_FILE_NAME} cannot be used: {error}"
            ) from error
        return registry

    def begin_founding(self) -> None:
        """Begin to bootstrap a new cluster on this running node; `is_without_cluster` must be true."""
        self.is_founded_by_command = True
        self._begin_bootstrap()
        self._save()

    # Queries.

    @property
    def is_without_cluster(self) -> bool:
        """Whether this node has a new data directory and has not yet met a member of an existing cluster."""
        return not self.known and not self.has_met_member

    @property
    def knows_all_voter_directories(self) -> bool:
        """Whether the data directory of every voter is known."""
        return self.voters <= self.known.keys()

    @property
    def _are_initial_members_final(self) -> bool:
        """Whether the set of initial members is final and no longer follows cluster.yml."""
        return self.is_self_admitted and not self.founding and self.founders <= self.known.keys()

    @property
    def is_self_admitted(self) -> bool:
        """Whether this node knows that its own data directory belongs to the cluster."""
        return self.node in self.known

    def list_directories(self) -> tuple[str, ...]:
        """Return the ids of this node's data directory and of all registered ones, sorted."""
        return tuple(sorted({self.directory, *(each.directory for each in self.known.values())}))

    @property
    def has_founded_cluster(self) -> bool:
        """Whether this node is an initial member that has finished the bootstrap."""
        own = self.known.get(self.node)
        return own is not None and own.admit_index == 0 and not self.founding

    def may_vote(self, term: int) -> bool:
        """Return whether this node may vote in `term` without repeating a vote of a lost disk."""
        own = self.known.get(self.node)
        if own is None or self.is_self_rolled_back or not self.knows_all_voter_directories:
            return False
        return own.admit_index == 0 or (
            self._votes_after_term is not None and term > self._votes_after_term
        )

    def can_count_ack(self, peer: str, index: int, commit_index: int) -> bool:
        """Return whether the peer's acknowledgement up to `index` counts towards a quorum."""
        known = self.known.get(peer)
        if known is None or peer in self.pending_replacements:
            return False
        return known.admit_index <= min(index, commit_index)

    def has_lost_entries(self, peer: str, directory: str) -> bool:
        """Return whether this directory of a peer was found to lack entries that it had acknowledged."""
        return self._lost_entries.get(peer) == directory

    def is_being_admitted(self, peer: str, theirs: HandshakeIdentity) -> bool:
        """Return whether the leader admits the directory that a member presents without a further command."""
        is_new_learner = peer not in self.voters and theirs.state != MEMBER
        return is_new_learner or self.pending_replacements.get(peer) == theirs.directory.hex()

    def boot_id(self, opened: int) -> int:
        """Return a boot number that is unique across all of this node's data directories.

        `opened` is how often the current directory was opened. An admitted directory counts from its admit index,
        which follows all entries of earlier directories. Otherwise:

            time 0  n1 completes operation (n1, boot 1, sequence 7)
            time 1  n1 loses its disk and starts on a new one, again as boot 1
            time 2  n1 replays the log and returns the old outcome to its new seventh request
        """
        own = self.known.get(self.node)
        return (0 if own is None else own.admit_index) * BOOT_NUMBERS_PER_LOG_INDEX + opened

    def admitted_directories(self) -> list[tuple[str, int, str]]:
        """Return (node, log index, directory id) for every data directory admitted after bootstrap."""
        return [
            (name, known.admit_index, known.directory)
            for name, known in sorted(self.known.items())
            if known.admit_index > 0
        ]

    # Handshake.

    def build_introduction(self) -> HandshakeIdentity:
        """Return this node's identity for the handshake."""
        state = FOUNDER if self.founding else MEMBER if self.is_self_admitted else NEWCOMER
        return HandshakeIdentity(
            bytes.fromhex(self.directory), self._expected_limits_digest(state), state
        )

    def check_peer(self, peer: str, theirs: HandshakeIdentity) -> HandshakeVerdict:
        """Decide whether to accept a peer's identity, and remember a refused directory id in memory."""
        self.has_met_member |= theirs.state == MEMBER
        known = self.known.get(peer)
        # A known directory that has lost its `peers` file bootstraps again, and has forgotten from which state it was restored.
        is_known = known is not None and known.directory == theirs.directory.hex()
        states = (theirs.state, MEMBER) if is_known else (theirs.state,)
        if theirs.limits not in map(self._expected_limits_digest, states):
            return HandshakeVerdict(LIMITS_MISMATCH)
        if peer not in self.members:
            return HandshakeVerdict(NOT_A_MEMBER)
        directory = theirs.directory.hex()
        if known is None:
            return self._check_unknown_peer(peer, theirs)
        is_withdrawn = peer in self.pending_replacements or self.has_lost_entries(peer, directory)
        if known.directory == directory and not is_withdrawn:
            return HandshakeVerdict(ACCEPTED, known.admit_index)
        if known.directory != directory:
            self._record_refusal(peer, theirs)
        return HandshakeVerdict(DIRECTORY_MISMATCH)

    def _record_refusal(self, peer: str, theirs: HandshakeIdentity) -> None:
        self.refused[peer] = theirs.directory.hex()
        self.newcomers.pop(peer, None)
        if theirs.state != MEMBER:
            self.newcomers[peer] = theirs.directory.hex()

    def _forget_refusal(self, peer: str, directory: str) -> None:
        for refused in (self.refused, self.newcomers):
            if refused.get(peer) == directory:
                del refused[peer]

    def _check_unknown_peer(self, peer: str, theirs: HandshakeIdentity) -> HandshakeVerdict:
        own = self.known.get(self.node)
        if self.founding and theirs.state != NEWCOMER:
            return HandshakeVerdict()
        is_admitted_late = not self.founding and (own is None or own.admit_index > 0)
        if is_admitted_late and theirs.state == MEMBER:
            return (
                HandshakeVerdict()
            )  # a node that joined later trusts the members that it has not seen yet
        self._record_refusal(peer, theirs)
        return HandshakeVerdict(NEW_DIRECTORY)

    def on_peer_accepted(
        self, peer: str, theirs: HandshakeIdentity, verdict: HandshakeVerdict
    ) -> None:
        """Record a mutually accepted handshake; `verdict` is the peer's decision about this node."""
        before = self._to_json_fields()
        own = self.known.get(self.node)
        if verdict.admit_index > (0 if own is None else own.admit_index):
            self._mark_own_directory_admitted(verdict.admit_index)
        if peer not in self.known:
            self.known[peer] = RegisteredDirectory(theirs.directory.hex(), 0)
        if self.founding:  # a founder was refused until it had begun too
            self._forget_refusal(peer, theirs.directory.hex())
        self.refused.pop(peer, None)  # the registered directory is not lost
        self._known_without_handshake.discard(peer)
        self._finish_bootstrap_if_complete()
        if self._to_json_fields() != before:
            self._save()

    # Updates from the log.

    def record_lost_entries(self, peer: str) -> None:
        """Refuse a peer's registered directory from now on, because it lacks entries that it acknowledged."""
        self._lost_entries[peer] = self.known[peer].directory
        self._save()

    def record_new_directory(self, name: str, index: int, directory: str) -> bool:
        """Record a committed admit entry for a node's new data directory, and return whether it was new.

        Raises:
            EngineFailure: The admit entry replaces this node's own directory.
        """
        known = self.known.get(name)
        if known is not None and index <= known.admit_index:
            return False
        if name == self.node:
            if directory != self.directory:
                raise EngineFailure(
                    f"node {name} was replaced: another data directory was admitted in the place of "
                    f"{self._files.path}; this one may be deleted"
                )
            self._mark_own_directory_admitted(index)
        else:
            self._record_reported_directory(name, RegisteredDirectory(directory, index))
        self._forget_refusal(name, directory)
        self._save()
        return True

    def record_initial_member_directory(self, name: str, directory: str) -> None:
        """Record an initial member's data directory id, unless one is already known."""
        if name not in self.known:
            self._record_reported_directory(name, RegisteredDirectory(directory, 0))
            self._save()

    def enable_voting_if_caught_up(self, commit_index: int, term: int) -> None:
        """Let this node vote from the next term on, once `commit_index` covers the entry that admits its data directory."""
        own = self.known.get(self.node)
        if (
            own is None
            or self._votes_after_term is not None
            or not 0 < own.admit_index <= commit_index
        ):
            return
        self._votes_after_term = term
        self._save()

    # Helpers.

    def _expected_limits_digest(self, state: int) -> bytes:
        """Return the limits digest that a node in `state` must present in the handshake.

        During bootstrap the digest also covers the restored state. A node that has finished bootstrap has already
        matched both.
        """
        if state != FOUNDER or not self._restored_state_digest:
            return self.limits_digest
        combined = self.limits_digest + bytes.fromhex(self._restored_state_digest)
        return hashlib.blake2b(combined, digest_size=DIGEST_BYTES).digest()

    def _record_reported_directory(self, name: str, reported: RegisteredDirectory) -> None:
        if self.founding and name not in self.known:
            self._known_without_handshake.add(name)
        self.known[name] = reported

    def _begin_bootstrap(self) -> None:
        self.founding = True
        self.known[self.node] = RegisteredDirectory(self.directory, 0)
        self._finish_bootstrap_if_complete()

    def _mark_own_directory_admitted(self, index: int) -> None:
        self.known[self.node] = RegisteredDirectory(self.directory, index)
        self.founding = False
        self._votes_after_term = None

    def _finish_bootstrap_if_complete(self) -> None:
        """End the bootstrap once every voter has accepted this node in a handshake.

        Directory ids that a peer reports do not count. Time 0: n4 and n5 start with `--bootstrap` beside a running cluster,
        and accept each other. Time 1: n4 is added, and tells n5 the members. If n5 now presented itself as a member, the
        leader would never admit it as a new node.
        """
        has_met_voters = self.voters.isdisjoint(self._known_without_handshake)
        if self.founding and self.knows_all_voter_directories and has_met_voters:
            self.founding = False

    def _to_json_fields(self) -> dict[str, Any]:
        fields: dict[str, Any] = {
            "format": FORMAT_VERSION,
            "founding": self.founding,
            "known": {
                name: [known.directory, known.admit_index]
                for name, known in sorted(self.known.items())
            },
            "votes_above": self._votes_after_term,
        }
        if self.founding and self._known_without_handshake:
            fields["unmet"] = sorted(self._known_without_handshake)
        if self.is_founded_by_command:
            fields["by_command"] = True
        if self._lost_entries:
            fields["lost_entries"] = dict(self._lost_entries)
        if self._are_initial_members_final:
            fields["founders"] = sorted(self.founders)
        return (
            fields | {"start": self._restored_state_digest}
            if self._restored_state_digest
            else fields
        )

    def list_rewritable_files(self) -> list[RewritableFile]:
        """Return the `peers` file for the background damage scan. Only its checksum is checked, as older releases' files differ."""
        file = RewritableFile.with_contents(self._files, PEERS_FILE_NAME, self._encode())
        return [file._replace(is_intact=lambda data: verify_peers_file(data) is not None)]

    def _encode(self) -> bytes:
        line = json.dumps(self._to_json_fields(), sort_keys=True).encode()
        return b"%s %08x\n" % (line, crc32c(line))

    def _save(self) -> None:
        try:
            replace_file(self._files, PEERS_FILE_NAME, self._encode())
        except OSError as error:
            raise EngineFailure(
                f"{self._files.path / PEERS_FILE_NAME} cannot be written: {error}"
            ) from error

    def _load(self) -> None:
        where = self._files.path / PEERS_FILE_NAME
        if (line := verify_peers_file(read_file(self._files, PEERS_FILE_NAME))) is None:
            raise EngineFailure(
                f"{where} has a wrong checksum, so this node cannot verify its peers. Restore the file "
                f"from a copy of this same directory. Or, {REPLACEMENT_ADVICE}"
            )
        fields = json.loads(line)
        if fields["format"] > FORMAT_VERSION:
            raise EngineFailure(
                f"{where} has format {fields['format']}, this program knows formats up to "
                f"{FORMAT_VERSION}; start the newer version of holdfast that wrote it"
            )
        self.founding = fields["founding"]
        self.is_founded_by_command = fields.get("by_command", False)
        self.known = {name: RegisteredDirectory(*known) for name, known in fields["known"].items()}
        self._votes_after_term = fields["votes_above"]
        self._restored_state_digest = fields.get("start", "")
        self._known_without_handshake = set(fields.get("unmet", ()))
        self._lost_entries = fields.get("lost_entries", {})
        if "founders" in fields:
            self.founders = self.voters = self.members = frozenset(fields["founders"])
            return
        # Older versions read the founders from cluster.yml at each start. A founder knows exactly the other founders,
        # so use those: a cluster.yml edited before the upgrade must not change the quorum permanently.
        if self.has_founded_cluster:
            self.founders = self.voters = self.members = frozenset(self.known)
        if self._are_initial_members_final:
            self._save()


def verify_peers_file(data: bytes) -> bytes | None:
    """Return the JSON of a `peers` file, or None if its checksum is wrong."""
    line, _, check = data.rstrip(b"\n").rpartition(b" ")
    return line if check == b"%08x" % crc32c(line) else None


def is_bootstrapped(path: Path) -> bool:
    """Return whether the data directory at `path` needs no bootstrap.

    The result is False if the directory is missing or still bootstrapping, and True if it belongs to a cluster or waits
    to be admitted. The file is read without a lock, by programs that are about to start all nodes.
    """
    try:
        line = (path / PEERS_FILE_NAME).read_bytes().rpartition(b" ")[0]
        return not json.loads(line)["founding"]
    except FileNotFoundError:
        return (path / "identity.json").exists()
    except ValueError, KeyError, OSError:
        return True  # the node itself says what is wrong with it


def explain_refusal(node: str, code: str) -> str:
    """Return the explanation and remedy to log when `node` is refused in a handshake."""
    match code:
        case "rolled back":
            return (
                f"the data directory of {node} was rolled back to an older copy, such as a VM snapshot, and may lack "
                f"acknowledged writes. If the up-to-date directory still exists, as after cloning a machine, run {node} only "
                f"on that one. Otherwise stop {node}, move the directory away, start it with an empty one, and run: "
                f"holdfast replace-node {node}"
            )
        case "not admitted yet":
            return (
                f"{node} is joining, and connects once the leader has admitted its data directory"
            )
        case "new data directory":
            return (
                f"the data directory of {node} is not admitted yet. A new node is admitted by `holdfast members add`, and "
                "a member that lost its directory by `holdfast replace-node`. If all nodes are empty and the cluster "
                "has ever run, put its data directories back, or run `holdfast restore` if they are lost. Only if it "
                "has never run, create it with `holdfast found`"
            )
        case "another data directory":
            return (
                f"the data directory of {node} is not the one that the cluster knows. Restore the original if it "
                f"still exists; if it is lost, run: holdfast replace-node {node}"
            )
        case "not a member":
            return (
                f"{node} does not belong to the cluster. To add it, run: holdfast members add {node}, while the "
                "node is running; if it was removed, stop it"
            )
        case "other limits":
            return (
                f"{node} runs with other machine limits, or was restored from another backup or with different options; the "
                "nodes that create a cluster need the same `limits` and `quotas`, and the same restore. A node that joins "
                "later takes the limits over by itself"
            )
    return "the peer gave no reason for refusing the connection"
