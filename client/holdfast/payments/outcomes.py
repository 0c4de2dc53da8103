"""The outcomes that a payment handler returns. Even a decline is returned, so an exception always means "outcome unknown"."""

from __future__ import annotations

import enum
import sys
from dataclasses import dataclass
from typing import Any, Final, NoReturn, final

from holdfast.errors import CHECK_AFTER_SECONDS
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.wire import CHECK_AFTER_MS_MAX, MS_PER_SECOND

REFERENCE_BYTES_MAX: Final = 255
REASON_BYTES_MAX: Final = 200
"""With these limits on references and reasons, a payment's whole state fits in the note that is stored with its key."""

_CONTROLS_TO_SPACES: Final = dict.fromkeys(range(ord(" ")), " ")


class _OutcomeBase:
    """The base class of the outcomes. It makes `if outcome` and `outcome == Paid` raise `TypeError`."""

    # These are no fields, so that whatever prints, compares or serializes a dataclass leaves them out.
    __slots__ = ("_action", "_handled_error")

    def __eq__(self, other: object) -> bool:
        if isinstance(other, type) and issubclass(other, _OutcomeBase):
            raise TypeError(
                f"an outcome never equals the class {other.__name__}; write `isinstance(outcome, holdfast.{other.__name__})`"
            )
        if type(other) is not type(self):
            return NotImplemented
        return _read_field(self) == _read_field(other)

    def __hash__(self) -> int:
        return hash(_read_field(self))

    def __bool__(self) -> NoReturn:
        raise TypeError(
            f"{self!r} is neither true nor false, because a payment may also be processing; "
            "write `isinstance(outcome, holdfast.Paid)` or use `match`, and test a lookup with `is None`"
        )


@final
@dataclass(frozen=True, slots=True, eq=False)
class Paid(_OutcomeBase):
    """The provider has moved the money.

    Attributes:
        reference: The provider's id of the payment: printable text of at most 255 bytes.

    Raises:
        TypeError: `reference` is not a string.
        ValueError: `reference` is empty, too long or not printable.
    """

    reference: str

    def __post_init__(self) -> None:
        text = _require_text("Paid", "the provider's id of the payment", self.reference)
        if not (text.strip() and text.isprintable() and len(text.encode()) <= REFERENCE_BYTES_MAX):
            raise ValueError(
                f"the reference of Paid must be printable text of 1 to {REFERENCE_BYTES_MAX} bytes, not {text[:80]!r}; "
                "pass the provider's id of the payment"
            )
        object.__setattr__(self, "reference", text)


@final
@dataclass(frozen=True, slots=True, eq=False)
class Declined(_OutcomeBase):
    """The provider has refused the payment. The payment is not resent, but may still become `Paid`, say after authentication.

    Do not create it in the `except` block of a timeout, a connection error or a 5xx: the call raises that error instead. If the
    provider really declines in that way, create it after the block.

    Attributes:
        reason: The provider's code or message, as one line of at most 200 bytes. `not_found` if the provider got no request.

    Raises:
        TypeError: `reason` is not a string.
    """

    reason: str

    def __post_init__(self) -> None:
        object.__setattr__(self, "reason", _shorten_reason("Declined", self.reason))
        object.__setattr__(self, "_handled_error", sys.exception())


@final
@dataclass(frozen=True, slots=True, eq=False, init=False)
class Processing(_OutcomeBase):
    """The provider has accepted the payment, and will decide later. Holdfast does not send the payment again.

    Args:
        check_after: How long `reconcile` waits before asking the provider again; one hour by default. Converted to seconds.
            The first lookup also waits for the reconciler's `older_than`, which is a minute by default.
        action: What the caller needs to continue the payment, such as a checkout URL or a client secret.

    Raises:
        TypeError: `check_after` is not a duration.
        ValueError: `check_after` is negative, or longer than a year.
    """

    check_after: Duration = CHECK_AFTER_SECONDS

    def __init__(self, check_after: Duration = CHECK_AFTER_SECONDS, *, action: Any = None) -> None:
        seconds = to_seconds(check_after)
        if isinstance(seconds, bool) or not isinstance(seconds, int | float):
            raise TypeError(
                f"Processing takes the time until the next lookup, not a {type(seconds).__name__}; "
                "pass a timedelta or nothing, and pass a checkout URL or client secret as action="
            )
        if not 0 <= seconds <= CHECK_AFTER_MS_MAX / MS_PER_SECOND:
            raise ValueError(f"check_after must be 0 seconds to a year, not {check_after!r}")
        object.__setattr__(self, "check_after", seconds)
        object.__setattr__(self, "_action", action)

    @property
    def action(self) -> Any:
        """The `action` that the handler or `find` has given in this call, or None. It is never stored, printed or compared."""
        return getattr(self, "_action", None)


@final
@dataclass(frozen=True, slots=True, eq=False)
class Reversed(_OutcomeBase):
    """The money has moved and has been taken back, as when a debit bounces.

    Attributes:
        reason: The provider's code or message, as one line of at most 200 bytes.

    Raises:
        TypeError: `reason` is not a string.
    """

    reason: str = "reversed"

    def __post_init__(self) -> None:
        object.__setattr__(self, "reason", _shorten_reason("Reversed", self.reason))


Outcome = Paid | Declined | Processing | Reversed
"""What a provider says of a payment. The usual order is `Processing`, `Declined`, `Paid`, `Reversed`."""


class Unknown(enum.Enum):
    """The type of `UNKNOWN`, for the return annotation of a `find` function."""

    UNKNOWN = enum.auto()

    def __repr__(self) -> str:
        return "holdfast.UNKNOWN"


UNKNOWN: Final = Unknown.UNKNOWN
"""Returned by `find` if a request may have gone out, and `find` cannot tell what became of it."""


def take_handled_error(outcome: Outcome) -> Exception | None:
    """Return the exception that was being handled when a `Declined` outcome was created, and clear it from `outcome`."""
    error = getattr(outcome, "_handled_error", None)
    object.__setattr__(outcome, "_handled_error", None)
    return error if isinstance(error, Exception) else None


def _read_field(outcome: Any) -> object:
    (name,) = outcome.__match_args__
    return getattr(outcome, name)


def _require_text(outcome: str, wanted: str, given: object) -> str:
    if not isinstance(given, str):
        raise TypeError(f"{outcome} takes {wanted} as a string, not a {type(given).__name__}")
    return "".join(given)  # a plain string, also for an enum member


def _shorten_reason(outcome: str, given: object) -> str:
    text = _require_text(outcome, "the provider's reason", given)
    text = text.translate(_CONTROLS_TO_SPACES)
    return text.encode(errors="replace")[:REASON_BYTES_MAX].decode(errors="ignore")
