"""Checks that `find` does not take the payment of one order for that of another, which would then never be charged.

The other order is invented from the handler's arguments. It keeps what real orders share, such as the customer and the amount.
Every other value changes, because any of them may be an id by which a correct `find` looks the payment up.
"""

from __future__ import annotations

import copy
import dataclasses
import re
import uuid
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.payments.outcomes import Outcome
from holdfast.testing.checker.awaiting import resolve
from holdfast.testing.checker.findings import UnsafeHandler
from holdfast.testing.checker.story import Story

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.testing.checker.handler import Arguments, Handler
    from holdfast.testing.checker.shop import Shop
    from holdfast.testing.checker.worker import Worker

_SHARED_NAME: Final = re.compile(
    r"amount|price|total|cents|currency|(?:\b|_)(?:value|sum|method|card|mandate|email|account|shop|tenant|merchant"
    r"|customer|client|user|payer|buyer|shopper(?:_?reference)?)(?:_?id)?\b",
    re.IGNORECASE,
)
_NEXT_DIGITS: Final = str.maketrans("0123456789", "1234567891")
_FIXED_WIDTH_MIN: Final = 16
"""An id of this length is taken to have a fixed width, so that it is no prefix of another id."""


async def check_neighbours(worker: Worker, shop: Shop) -> UnsafeHandler | None:
    """Return a failure if `find` reports a payment for an order after only another order has been paid."""
    handler = worker.handler
    own = handler.build_arguments()
    unrelated, longer = (_invent_order(handler, own, each) for each in (_change_id, _extend_id))

    async def play(paid: Arguments, asked: Arguments) -> UnsafeHandler | None:
        await (story := Story(worker, shop)).begin()
        paid_key, asked_key = handler.find_key(paid), handler.find_key(asked)
        if paid_key == asked_key or await story.probe("settle", asked) is not None:
            return None
        await story.probe("call", paid)
        stages = list(shop.later) if paid is own else []  # `later` may know only the user's order
        while not isinstance(found := await story.probe("settle", asked), Outcome):
            if not stages:
                return None
            await resolve(stages.pop(0)())
        requests = story.delivery.requests
        await story.probe("settle", paid)
        if asked is unrelated and requests != story.delivery.requests:
            return None  # `find` has passed the id on, and the fake has ignored it
        return UnsafeHandler(
            f"{handler.function.name} finds the payment of another order, so one order is never charged. "
            "Send the order's id with the payment, and let find compare the whole id.",
            (
                f"The handler is called for {paid_key!r}.",
                f"find returns {found!r} for {asked_key!r}.",
            ),
        )

    if failure := await play(own, unrelated):
        return failure
    failure = await play(own, longer) or await play(longer, own)
    # A fake that knows only one order confuses unrelated ids too.
    return None if failure is None or await play(unrelated, own) else failure


def _invent_order(handler: Handler, own: Arguments, change: Callable[[Any], object]) -> Arguments:
    """Return the arguments of another order, whose key differs only in the last placeholder that names no shared value."""
    paths = handler.function.templates.paths
    changed = ([each for each in paths if not _SHARED_NAME.search(each)] or paths)[-1:]

    def vary(value: Any, path: str) -> Any:
        is_changed = any(f"{each}.".startswith(f"{path}.") for each in changed)
        if not is_changed and (path in paths or _SHARED_NAME.search(path)):
            return value
        if type(value) in (str, int, uuid.UUID):
            return change(value)
        if type(value) is dict:
            return {name: vary(each, f"{path}.{name}") for name, each in value.items()}
        return _replace_fields(value, lambda name: vary(getattr(value, name), f"{path}.{name}"))

    args = tuple(map(vary, own[0], handler.parameter_names, strict=False))
    return args + own[0][len(args) :], {name: vary(each, name) for name, each in own[1].items()}


def _replace_fields(value: Any, read: Callable[[str], object]) -> Any:
    """Return a copy of a named tuple, dataclass or model whose fields come from `read`. Return any other value as it is."""
    kind = type(value)
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.replace(value, **{it: read(it) for it in value.__struct_fields__})
    names: Any = getattr(kind, "model_fields", None) or getattr(kind, "__match_args__", ())
    if dataclasses.is_dataclass(kind):
        names = [each.name for each in dataclasses.fields(kind) if hasattr(value, each.name)]
    if names and isinstance(value, tuple):
        return kind(*map(read, names))
    twin = copy.copy(value) if names else value
    for name in names:
        object.__setattr__(twin, name, read(name))
    return twin


def _change_id(value: str | int | uuid.UUID) -> object:
    if isinstance(value, str):
        return value.translate(_NEXT_DIGITS) if re.search("[0-9]", value) else value[::-1]
    return value + 1 if isinstance(value, int) else uuid.uuid5(value, "other")


def _extend_id(value: str | int | uuid.UUID) -> object:
    return type(value)(f"{value}0") if len(str(value)) < _FIXED_WIDTH_MIN else _change_id(value)
