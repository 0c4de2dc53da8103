"""What a node sends to its snapshot subprocess. The installed program may be newer than the running node, so keep it readable."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from holdfast_coordinator.raft.snapshot.attachments import Manifest

JOB_VERSION = 3
"""The version of the job format. The snapshot program refuses any other."""


class Capture(msgspec.Struct):
    """A node's state after one log entry.

    Attributes:
        payload: The new snapshot's members and state.
        manifest: The attachments of the previous snapshot.
        update: What the host adds to those attachments, or None if the snapshot has none.
    """

    payload: bytes
    manifest: Manifest
    update: Any


@dataclass(frozen=True, slots=True)
class SnapshotJob:
    """A node's request to its snapshot subprocess; `parameters` are passed on to the host's code."""

    data_dir: str
    directory_id: str
    cluster: str
    base: int
    """The log index of the previous snapshot, or 0 if there is none."""
    index: int
    """The index of the last entry that the snapshot covers."""
    term: int
    """The term of that entry."""
    output: str
    """The name of the temporary file to write the snapshot to."""
    parameters: dict[str, Any]
    version: int = JOB_VERSION
    """The job format version of the requesting node."""

    def to_json(self) -> str:
        """Serialize the job as one line of JSON."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, line: str) -> SnapshotJob:
        """Parse a job from JSON, raising `ValueError` or `TypeError` if it is invalid or of another version."""
        fields = json.loads(line)
        if (version := fields.get("version")) != JOB_VERSION:
            raise ValueError(
                f"snapshot job version {version} is not supported: the running node is of another release than the "
                "installed program; reinstall that release or restart the node"
            )
        return cls(**fields)
