"""Validates the options of the `payment` decorator, and builds the calls to the user's `find` and `book` callbacks."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
import sys
from itertools import takewhile
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypedDict, Unpack, get_args

from holdfast.locks.acquiring.flows import Call
from holdfast.locks.options import is_number
from holdfast.once.function import DAY, OnceFunction
from holdfast.once.serialization.results import ResultCodec
from holdfast.once.stuck_log import StuckLog
from holdfast.payments.arguments import ArgumentSnapshot
from holdfast.payments.flow import PaymentCall
from holdfast.payments.outcomes import Outcome
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.functions import is_coroutine_or_generator, signature_of
from holdfast.runtime.logs import log
from holdfast.wire import NEW_CLUSTER_HINT

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from holdfast.locks.options import CallbackWrapper
    from holdfast.once.flow import OnceCall
    from holdfast.payments.progress import Decision


PROCESSING_MAX_SECONDS: Final = 21 * DAY
"""Default limit on processing. A SEPA debit, the slowest usual method, is decided within 14 business days."""

RESEND_FOR_MAX_SECONDS: Final = 7 * DAY
"""No known provider honours an idempotency key for longer. A higher value is usually in the wrong unit, like `timedelta(23)`."""

_OUTCOME: Final = object()
"""Stands for the outcome among the arguments of `book`, while they are checked."""


class PaymentKeywords(TypedDict, total=False):
    """The optional keyword arguments of `payment`. See `AsyncClient.payment`."""

    processing_max: Duration
    no_effect: type[BaseException] | Sequence[type[BaseException]]
    lock: str | Sequence[str] | None
    payload: str | Sequence[str] | None
    renamed: Mapping[str, str]
    transaction: object
    wait: Duration | None


class PaymentFunction(OnceFunction):
    """A payment handler together with its validated `payment` options. It is not tied to a client."""

    call_type: ClassVar[type[OnceCall]] = PaymentCall

    def __init__(
        self,
        function: Callable[..., Any],
        key: str,
        wrap_callback: CallbackWrapper | None = None,
        /,
        *,
        find: Callable[..., object] | None,
        book: Callable[..., object],
        resend_for: Duration,
        **keywords: Unpack[PaymentKeywords],
    ) -> None:
        """Check the function and its options. Raise `TypeError` or `ValueError` if they are unusable."""
        if unknown := keywords.keys() - PaymentKeywords.__annotations__.keys():
            names = ", ".join(("find", "book", "resend_for", *PaymentKeywords.__annotations__))
            raise TypeError(f"payment has no option {min(unknown)!r}; its options are {names}")
        options: Any = dict(keywords)
        limit = options.pop("processing_max", PROCESSING_MAX_SECONDS)
        self.processing_max: float = _parse_duration("processing_max", limit)
        self.resend_for: float = _parse_duration("resend_for", resend_for)
        if self.resend_for > RESEND_FOR_MAX_SECONDS:
            raise ValueError(
                f"resend_for is {self.resend_for / DAY:g} days, and the limit is {RESEND_FOR_MAX_SECONDS // DAY}: a request "
                "charges again once the provider has forgotten its idempotency key, which most do within a day; "
                "write a time such as resend_for=timedelta(hours=5)"
            )
        self.begins_with_lookup: bool = self.resend_for == 0 and find is not None
        """Whether a call takes a new key as a lookup, so that a crash in `find` leaves no doubt. That costs one more commit."""
        super().__init__(function, key, wrap_callback, keep=True, **options)
        if self.templates.prefix == key and keywords.get("payload") is not None:
            raise ValueError(
                f"the key {key!r} of {self.name} has no placeholder, so different payments would get one outcome; "
                'write it like "payments/{payment}/collect"'
            )
        self.keeper.alternative = "look it up inside the handler"
        self.keeper.infers_classes = True
        self.stuck_log: StuckLog = StuckLog()
        self.can_find: bool = find is not None
        self._options_for = functools.partial(self._options_for, verify=self.can_find, payment=True)
        # Even without `find`, `reconcile` can book outcomes and report in-doubt keys.
        self.has_recover = True
        self._signature = signature_of(function)
        if find is not None:
            self._build_find = self._prepare_callback("find", find)
        self._build_book = self._prepare_callback("book", book, _OUTCOME)
        if "celery" in sys.modules:  # a task may return the outcome
            register_outcomes()

    @functools.cached_property
    def codec(self) -> ResultCodec:
        """A generic JSON codec. The handler's return annotation is ignored, because payment outcomes have a fixed stored format."""
        return ResultCodec(Any, {})

    def warn_of_unverified_attempt(self, key: str, period: int) -> None:
        """Warn that a payment is sent without `find`, although the store may have lost its result. Warn once per `period`."""
        if period not in self._warned_periods:
            self._warned_periods.append(period)
            log.warning(
                "%s has find=None during a verification period, so it may charge %r and other finished keys again. "
                "The store is a new cluster, or may have lost records: %s",
                self.name,
                key,
                NEW_CLUSTER_HINT,
            )

    def take_snapshot(self, call: Call, arguments: Mapping[str, Any]) -> ArgumentSnapshot:
        """Return a snapshot of the handler's `call`, whose arguments are also given by name in `arguments`."""
        stored, unstored = list[object](), list[object]()
        for name, value in arguments.items():
            is_stored = name in self.keeper.names and not self._is_unstored_default(name, value)
            (stored if is_stored else unstored).append(value)
        return ArgumentSnapshot(call, stored, unstored)

    def _is_unstored_default(self, name: str, value: object) -> bool:
        is_default = value is self._signature.parameters[name].default
        return is_default and not self.keeper.can_keep_default(name)

    def build_recover_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Build a `Call` that invokes the user's `find` callback with the handler's arguments, including default values."""
        return self._intercept(self._build_find(self._bind(args, kwargs)), "lookup")

    def build_book_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], outcome: Decision
    ) -> Call:
        """Build a `Call` that invokes `book` with the handler's arguments, including default values, followed by `outcome`."""
        return self._intercept(self._build_book(self._bind(args, kwargs), outcome), "book", outcome)

    def _bind(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> inspect.BoundArguments:
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound

    def _prepare_callback(
        self, option: str, callback: Callable[..., Any], *outcome: object
    ) -> Callable[..., Call]:
        """Validate the `find` or `book` callback before any money moves, and return a function that builds its calls."""
        if not callable(callback):
            raise TypeError(f"{option} must be a function, not {callback!r}")
        if is_coroutine_or_generator(callback):
            if inspect.isgeneratorfunction(callback) or inspect.isasyncgenfunction(callback):
                raise TypeError(
                    f"{option} is a generator, so its body would not run; remove the yield"
                )
            if not inspect.iscoroutinefunction(self.body):
                raise TypeError(
                    f"{self.name} is a blocking function, so its {option} must be one too"
                )
        own, signature = self._signature, signature_of(callback)
        bound = own.bind_partial()
        bound.apply_defaults()
        bound.arguments = {each: bound.arguments.get(each, each) for each in own.parameters}
        build = functools.partial(_build_call, callback, _match_names(signature, own))
        call = build(bound, *outcome)
        wanted = f"the arguments of {self.name}{own}" + ", and then the outcome" * len(outcome)
        try:
            signature.bind(*call.args, **call.kwargs)
        except TypeError as error:
            raise TypeError(f"{option} must accept {wanted}: {error}") from None
        single = takewhile(lambda it: it.kind != it.VAR_POSITIONAL, signature.parameters.values())
        others = [each.name for each in single]
        for name, other, _ in zip(own.parameters, others, call.args, strict=False):
            if name != other and (other in own.parameters or other == "outcome"):
                raise TypeError(f"{option} would get {name!r} as {other!r}; give it {wanted}")
        return build


@functools.cache
def register_outcomes() -> None:
    """Register the payment outcome classes with Celery's JSON codec. Decoded as a plain dict, a decline would be truthy."""
    from kombu.utils.json import register_type

    for kind in get_args(Outcome):
        marker = f"holdfast.{kind.__name__}"
        register_type(kind, marker, dataclasses.asdict, functools.partial(_build_outcome, kind))


def _build_outcome(kind: type, fields: dict[str, Any]) -> Any:
    if "check_after" in fields:  # its unit is known
        return kind(fields["check_after"])
    return kind(**fields)


def _parse_duration(option: str, given: Duration) -> float:
    seconds = to_seconds(given)
    if not (is_number(seconds) and 0 <= seconds < math.inf):
        raise ValueError(
            f"{option} must be a timedelta or a finite number of seconds, 0 or more, not {given!r}"
        )
    return seconds


def _build_call(
    callback: Callable[..., Any],
    names: list[str] | None,
    bound: inspect.BoundArguments,
    *outcome: object,
) -> Call:
    """Build a call of `find` or `book`. Arguments go by name where possible, so that parameter order cannot swap them."""
    if names is not None and len(names) == len(outcome):
        return Call(callback, (), {**bound.arguments, **dict(zip(names, outcome, strict=True))})
    return Call(callback, (*bound.args, *outcome), bound.kwargs)


def _match_names(callback: inspect.Signature, handler: inspect.Signature) -> list[str] | None:
    """Return the required parameters of `callback` that `handler` lacks, or None if not all arguments can be passed by keyword."""
    by_name = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    own, given = callback.parameters, handler.parameters
    if given.keys() - own.keys() or any(each.kind not in by_name for each in own.values()):
        return None
    return [
        name
        for name, each in own.items()
        if name not in given and (each.default is each.empty or name == "outcome")
    ]
