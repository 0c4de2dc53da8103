"""The flow of one call of a `once` function, without I/O. The blocking and the asynchronous client both drive it.

Invariant: the body runs only under an attempt that the store has made durable. The store leaves the key in doubt however the
attempt ends, unless this flow reports a result or that there was no effect. So no failure here can cause a second run.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias

from holdfast.errors import (
    AlreadyDone,
    BadRequest,
    ResultNotReadable,
    ResultNotStorable,
    Unsuitable,
)
from holdfast.flows import Acquire, Call, Complete
from holdfast.once.serialization.results import CONVERSION_ERRORS

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.flows import Flow
    from holdfast.once.serialization.results import ResultCodec
    from holdfast.sessions.hold import Hold

Outcome: TypeAlias = Literal["executed", "recovered", "already_done"]
"""The source of a call's result: the body, `recover` or the store."""


class NotDone(enum.Enum):
    """The type of `NOT_DONE`, for the return annotation of a `recover` function."""

    NOT_DONE = enum.auto()


NOT_DONE: Final = NotDone.NOT_DONE
"""Returned by `recover` if the earlier attempt had no effect, so that the body runs again."""


class OnceDefinition(Protocol):
    """A `once` function with its checked options, as its flow sees it."""

    name: str
    retain_ms: int
    no_effect_errors: tuple[type[BaseException], ...]

    @property
    def codec(self) -> ResultCodec:
        """The codec of the function's results."""

    def build_recover_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Return the call of `recover` for the arguments of the body."""


def attempt_once(
    function: OnceDefinition,
    acquire: Acquire,
    body: Call,
    report: Callable[[Outcome], object],
) -> Flow:
    """Return the stored result of the first key of `acquire`, or get one from `recover` or the body and store it."""
    key = acquire.keys[0]
    try:
        hold: Hold = yield acquire
    except AlreadyDone as done:
        report("already_done")
        if done.closed.key != key:
            raise
        return _decode_result(function, key, done)
    except BadRequest as refusal:
        if refusal.field in ("attempt", "body"):
            raise Unsuitable(
                "once needs format level 5, and a node runs an older version; upgrade all nodes"
            ) from refusal
        raise
    result: object = NOT_DONE
    if hold.response.recovering is not None:
        result = yield function.build_recover_call(body.args, body.kwargs)
        # A slow `recover` may have outlived the lease, and another worker may have run the body since.
        hold.raise_if_lost()
        _check_recovered_result(function, key, result)
    report("executed" if result is NOT_DONE else "recovered")
    if result is NOT_DONE:
        try:
            result = yield body
        except function.no_effect_errors:
            hold.outcome = hold.outcome if hold.outcome == "unused" else "no_effect"
            raise
    hold.raise_if_lost()
    yield Complete(_encode_result(function, key, result), function.retain_ms)
    return result


def _check_recovered_result(function: OnceDefinition, key: str, found: object) -> None:
    if not found and function.codec.encode_json_if_lossless(found) is None:
        raise TypeError(
            f"recover returned {found!r}, which {function.name} cannot return, so {key!r} stays in doubt; "
            "return holdfast.NOT_DONE if the work did not happen"
        )


def _encode_result(function: OnceDefinition, key: str, result: object) -> str:
    try:
        return function.codec.encode(result)
    except CONVERSION_ERRORS as error:
        raise ResultNotStorable(
            f"the result of {function.name} cannot be stored, so {key!r} is in doubt: {error}; "
            "return a small value of plain data or of an annotated dataclass"
        ) from error


def _decode_result(function: OnceDefinition, key: str, done: AlreadyDone) -> Any:
    try:
        return function.codec.decode(done.result)
    except CONVERSION_ERRORS as error:
        raise ResultNotReadable(
            f"{key!r} is done, but its result does not fit the return annotation of {function.name}: {error}; "
            f"correct it with `holdfast resolve --token {done.closed.token} --result`",
            closed=done.closed,
        ) from error
