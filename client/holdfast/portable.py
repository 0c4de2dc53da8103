"""The form in which the record of a key moves between stores: in an export, in a request, and in the log.

It has no token and no point in time, because those belong to one store.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec

from holdfast import wire

Count = Annotated[int, msgspec.Meta(ge=0, le=wire.INTEGER_MAX)]

RECORDS_PER_IMPORT_MAX: Final = 500
"""The most records in one import request. The request must also fit `wire.BODY_BYTES_MAX`."""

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
    """What is known of a key that is in doubt or pending. The fields are those of `Closure` and `Doubt`, in milliseconds.

    `first_age_ms` is the time since a payment's first attempt began.
    """

    ended: Literal["released", "expired", "forced"]
    age_ms: Count = 0
    owner: str | None = None
    context: str | None = None
    ended_wall_ms: Count | None = None
    error: str | None = None
    arguments: str | None = None
    check_after_ms: Count | None = None
    later_attempts: Count = 0
    later_age_ms: Count | None = None
    later_wall_ms: Count | None = None
    later_error: str | None = None
    first_age_ms: Count | None = None
    note: str | None = None

    @property
    def is_of_payment(self) -> bool:
        """Whether the doubt sets a field that format level 9 has added."""
        return self.first_age_ms is not None or self.note is not None


class PortableRecord(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """All that a store knows of the work of one key. It has a result or a doubt, or else only a generation.

    Attributes:
        key: The key.
        digest: The digest of the arguments, if `once` has used the key.
        result: The result, if the key is done.
        retain_ms: How long that result is still kept.
        doubt: The doubt, if the key is in doubt or pending, or if an attempt was running.
        generation: The number from which a new provider idempotency key derives, if an operator has asked for one.
    """

    key: str
    digest: str | None = None
    result: str | None = None
    retain_ms: Count | None = None
    doubt: PortableDoubt | None = None
    generation: Count | None = None
