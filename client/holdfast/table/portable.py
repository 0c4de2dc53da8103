"""The store-independent formats of a key's `once` record and of the state of a move, used in files, requests and the Raft log.

A portable record has no fencing token and no deadline, because both are meaningful only in the store that set them.

This module is not in `protocol/`, because the lock table needs it too, and `protocol/` imports the lock table.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from holdfast import wire
from holdfast.wire import document

Count = Annotated[int, msgspec.Meta(ge=0, le=wire.INTEGER_MAX)]

RECORDS_PER_PAGE_MAX: Final = 5_000
RECORDS_PER_IMPORT_MAX: Final = 500
"""The most records in one import request. The request must also fit `wire.BODY_BYTES_MAX`."""

HIGH_FLOOR_ADVICE: Final = (
    "an import takes no fence floor above 2^52. Between clusters, use `holdfast backup` and `holdfast restore` instead. For "
    "other stores, raise the new store's fences first, and use `holdfast move`: see "
    "docs/operations/moving-records.md, 'A fence floor that is too high'"
)
"""The reason and the remedy for a floor above `wire.IMPORTED_FLOOR_MAX`, which both the export and the import give."""

ImportOutcome = Literal[
    "added", "updated", "unchanged", "already_done",
    "held", "other_arguments", "other_result", "other_attempt", "other_idempotency_key",
]  # fmt: skip
"""What an import did with a record. After the last five, which are conflicts, the key is as it was."""

IMPORT_CONFLICTS: Final[dict[ImportOutcome, str]] = {
    "held": "the key is in use; repeat the import",
    "other_arguments": "the key was used with other arguments",
    "other_result": "the key is done with another result",
    "other_attempt": "the key is in doubt after an attempt of its own, which may have had an effect too",
    "other_idempotency_key": "an operator has given the key another idempotency key",
}
"""The outcomes that are conflicts, each with its reason."""


class PortableDoubt(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """A key that is in doubt or pending. Each field means the same as in `Closure` or `Doubt`."""

    ended: Literal["released", "expired", "forced"]
    age_ms: Count = 0
    owner: wire.Owner | None = None
    context: wire.Context | None = None
    ended_wall_ms: Count | None = None
    error: wire.ErrorClass = None
    arguments: Annotated[str, document(maxLength=wire.ARGUMENTS_BYTES_MAX)] | None = None
    check_after_ms: Annotated[Count, document(maximum=wire.CHECK_AFTER_MS_MAX)] | None = None
    later_attempts: Count = 0
    later_age_ms: Count | None = None
    later_wall_ms: Count | None = None
    later_error: wire.ErrorClass = None
    first_age_ms: Count | None = None
    """The time since a payment's first attempt began."""
    note: Annotated[str, document(maxLength=wire.NOTE_BYTES_MAX)] | None = None
    """The `doubt_note` of a grant. A note that is not empty needs `check_after_ms`."""

    @property
    def is_of_payment(self) -> bool:
        """Whether this record sets `first_age_ms` or `note`. Only a payment has them."""
        return self.first_age_ms is not None or self.note is not None


class PortableRecord(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """The exported state of one key: a result (`result` and `retain_ms`), an unknown outcome (`doubt`), or only a `generation`."""

    key: wire.Key
    digest: Annotated[str, document(minLength=1, maxLength=wire.DIGEST_BYTES_MAX)] | None = None
    """The digest of the arguments, if `once` has used the key."""
    result: Annotated[str, document(maxLength=wire.RESULT_BYTES_MAX)] | None = None
    retain_ms: Annotated[Count, document(minimum=1, maximum=wire.RETAIN_MS_MAX)] | None = None
    """The remaining retention time."""
    doubt: PortableDoubt | None = None
    """Present if the key is in doubt or pending, or if an attempt was running."""
    generation: Annotated[Count, document(minimum=1, maximum=wire.IMPORTED_FLOOR_MAX)] | None = None
    """The number from which a new idempotency key derives, as in a grant."""


MOVE_ID_PATTERN: Final = "^[a-z0-9]{1,64}$"
MOVE_ADDRESS_BYTES_MAX: Final = 500

MoveId = Annotated[str, document(pattern=MOVE_ID_PATTERN)]
MoveStage = Literal["leaving", "left", "reserved", "receiving", "arrived", "called_off"]


class MoveState(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The part of a store in its latest move. At most one of the two stores of a move grants."""

    id: MoveId
    """The random id of the move, which is the same in both stores."""
    stage: MoveStage
    """The source is `leaving`, then `left`. The target is `reserved`, `receiving`, then `arrived`. Either may be `called_off`."""
    other: Annotated[wire.Printable, document(maxLength=MOVE_ADDRESS_BYTES_MAX)]
    """The address of the other store. Every refused caller sees it, so it must not contain a secret."""
    operator: wire.Operator

    @property
    def is_sealed(self) -> bool:
        """Whether the store grants nothing, which is so at every stage but `arrived` and `called_off`."""
        return self.stage not in ("arrived", "called_off")


def describe_seal(state: MoveState) -> str:
    """Say why a sealed store grants nothing, and what to do.

    The lock table stores this text with a refused acquire, so rewording it needs a new format level.
    """
    if state.stage == "leaving":
        return (
            f"this store is sealed, because its locks and records are moving to {state.other}. "
            "Connect the workers to that store, which grants once `holdfast move` has finished"
        )
    if state.stage == "left":
        return (
            f"this store is sealed, because its locks and records have moved to {state.other}. "
            "Connect the workers to that store"
        )
    return (
        f"this store is sealed, because the move from {state.other} is not verified yet. "
        "It grants once `holdfast move` has finished"
    )
