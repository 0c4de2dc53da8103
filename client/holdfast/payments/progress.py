"""The recorded state of one payment, its transitions, and its stored forms (docs/reference/once-protocol.md).

Invariants:
* The outcome only moves forward, so a stale answer from the provider cannot undo a newer one.
* An outcome is in `unbooked` from before `book` gets it until the key is done. A failed `book` may have committed, so a later
  outcome queues behind it and never replaces it.
* Only a booked `Paid` is stored as a result. The other outcomes are stored as errors, which no client takes for success.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias, cast

from holdfast import wire
from holdfast.payments.outcomes import Declined, Paid, Reversed

Decision: TypeAlias = Declined | Paid | Reversed
"""An outcome other than `Processing`."""

_IN_ORDER: Final = (Declined, Paid, Reversed)
_BY_NAME: Final = {each.__name__: each for each in _IN_ORDER}
_TAG: Final = "$holdfast"
_NOTE_TAG: Final = "$payment"
_NOTE_PREFIX: Final = f'{{"{_TAG}":["{_NOTE_TAG}",'
_NO_REFERENCE: Final = "unknown"


@dataclass(frozen=True, slots=True)
class Progress:
    """The recorded state of a payment.

    Attributes:
        outcome: The most advanced outcome so far, or None while the payment is unknown or processing.
        unbooked: The outcomes that must still be passed to `book`, in order.
        second_reference: The id of a second charge that the provider has reported. An operator must then resolve the key.
        reversed_reference: The reference under which a reversed payment was paid, if that was recorded.
        foreign_result: The result with which `once` or an operator has finished the key. It may not be a reference at all.
    """

    outcome: Decision | None = None
    unbooked: tuple[Decision, ...] = ()
    second_reference: str | None = None
    reversed_reference: str | None = None
    foreign_result: str | None = None

    @property
    def _reference(self) -> str | None:
        """The provider's reference of the payment, if it is known."""
        is_own = isinstance(self.outcome, Paid) and self.foreign_result is None
        return cast("Paid", self.outcome).reference if is_own else self.reversed_reference

    def advance(self, found: Decision, *, has_whole_history: bool) -> Progress:
        """Return the state after the provider has reported `found`.

        `has_whole_history` is false if earlier state may be lost or expired. The payment may then have been booked already.
        """
        known = self.outcome
        if isinstance(found, Paid) and self._reference not in (None, found.reference):
            return replace(self, second_reference=self.second_reference or found.reference)
        if known is not None and _IN_ORDER.index(type(found)) <= _IN_ORDER.index(type(known)):
            return self
        booked_as = found
        if isinstance(found, Reversed) and has_whole_history and not isinstance(known, Paid):
            booked_as = Declined(found.reason)
        return Progress(found, (*self.unbooked, booked_as), self.second_reference, self._reference)

    def encode_note(self) -> str:
        """Encode this state as the JSON note that is stored with a key until the payment is finished."""
        content: dict[str, object] = {
            "outcome": _to_pair(cast("Decision", self.outcome)),
            "unbooked": [_to_pair(each) for each in self.unbooked],
        }
        if self.second_reference is not None:
            content["second_reference"] = self.second_reference
        if self.reversed_reference is not None:
            content["reference"] = self.reversed_reference
        return _to_json({_TAG: [_NOTE_TAG, content]})

    def encode_result(self) -> str:
        """Encode the outcome as the result that is stored when the key is finished."""
        if self.foreign_result is not None:
            return self.foreign_result
        name, text = _to_pair(cast("Decision", self.outcome))
        if isinstance(self.outcome, Paid):
            return _to_json({_TAG: text})
        details = {"message": text}
        if self.reversed_reference is not None:
            details["reference"] = self.reversed_reference
        return _to_json({_TAG: ["$error", name, details]})


def decode_note(note: str | None) -> Progress:
    """Decode a payment's state from the `note` stored with its key. If a done key was reopened, `note` is the former result.

    Raises:
        ValueError: The note is damaged, or from a later release.
    """
    if not note:
        return Progress()
    if not wire.normalize_prefix(note).startswith((_NOTE_PREFIX, wire.RESOLVED_NOTE_PREFIX)):
        return _decode_finished(note)
    try:
        content = json.loads(note)[_TAG][1]
        if isinstance(content, str):  # from an operator
            return replace(_decode_finished(content), unbooked=(decode_result(content),))
        outcome, *unbooked = (
            _BY_NAME[name](text) for name, text in (content["outcome"], *content["unbooked"])
        )
        references = content.get("second_reference"), content.get("reference")
        return Progress(outcome, tuple(unbooked), *references)
    except (LookupError, TypeError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error


def _decode_finished(result: str) -> Progress:
    progress = Progress(decode_result(result))
    match _parse_result(result):
        case ["$error", "Reversed", {"reference": str(reference)}]:
            progress = replace(progress, reversed_reference=reference)
    is_own = progress.encode_result() == result
    return progress if is_own else replace(progress, foreign_result=result)


def decode_result(result: str) -> Decision:
    """Decode a stored `result` as a payment outcome. A plain `once` or operator result is `Paid`; a stored error is `Declined`."""
    value = _parse_result(result)
    if (name := wire.read_error_name(result)) is not None:
        kind = Reversed if name == Reversed.__name__ else Declined
        match value:
            case [_, "Declined" | "Reversed", {"message": str(message)}]:
                return kind(message)
        return kind(name)
    with contextlib.suppress(ValueError):
        return Paid(value if isinstance(value, str) else result)
    return Paid(_NO_REFERENCE)


def _parse_result(result: str) -> Any:
    try:
        value = json.loads(result)
    except (ValueError, RecursionError):  # an operator may store any text
        return result
    return value[_TAG] if isinstance(value, dict) and value.keys() == {_TAG} else value


def _to_pair(outcome: Decision) -> tuple[str, str]:
    text = outcome.reference if isinstance(outcome, Paid) else outcome.reason
    return type(outcome).__name__, text


_to_json: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
