"""The cluster's initial limits, with which every node replays the log from its first entry.

The Raft engine stores them and takes them over from other nodes (`raft/membership/limits_agreement.py`), but treats them as
opaque bytes. This module encodes them and puts them into effect.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from holdfast.table.limits.definitions import Limits, hash_limits

if TYPE_CHECKING:
    from collections.abc import Callable


def encode_limits(limits: Limits) -> bytes:
    """Encode every limit as JSON, so that a later change of a default does not alter the result of decoding."""
    return msgspec.json.encode(limits)


@dataclass(frozen=True, slots=True)
class InitialLimitsHost:
    """The lock table's implementation of `limits_agreement.LimitsHost`; `on_chosen` receives the limits to replay with."""

    from_file: Limits
    on_chosen: Callable[[Limits], None]

    @property
    def configured(self) -> bytes:
        """The encoded initial limits according to this node's cluster.yml."""
        return encode_limits(self.from_file)

    def compute_digest(self, encoded: bytes) -> bytes | None:
        """Return the digest of encoded limits, or None if they are unreadable.

        Unknown limits of a later version are ignored. If they matter, the digest differs from that version's.
        """
        try:
            return hash_limits(msgspec.json.decode(encoded, type=Limits))
        except msgspec.MsgspecError, UnicodeDecodeError:
            return None

    def use(self, encoded: bytes) -> None:
        """Decode the cluster's initial limits and pass them to `on_chosen`, so that the node replays its log with them."""
        self.on_chosen(msgspec.json.decode(encoded, type=Limits))
