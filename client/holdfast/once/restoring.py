"""The call of a `once` function that a key in doubt stands for, rebuilt from its kept arguments and from the key itself.

Invariant: `recover` never gets a guessed value. An argument that is neither kept nor confirmed by the digest is a placeholder that
raises when it is used, because a lookup with a wrong value would report a charge as missing.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from holdfast.runtime.functions import signature_of

if TYPE_CHECKING:
    from holdfast.once.flow import OnceCall
    from holdfast.once.function import OnceFunction


class ArgumentsUnavailable(Exception):
    """A key's call cannot be rebuilt. The message gives the reason and a remedy."""


class RestoredCall(NamedTuple):
    """A rebuilt call. Only one that `is_complete` may run the body."""

    call: OnceCall
    is_complete: bool


class _NotKept:
    """The placeholder for an argument that was not kept."""

    def __init__(self, name: str) -> None:
        self._name = name

    def _refuse(self, *_: object) -> NoReturn:
        raise ArgumentsUnavailable(
            f"the argument {self._name!r} is needed, but was not kept; add it to keep=, and deliver the message again"
        )

    __getattr__ = __getitem__ = __bool__ = __iter__ = __len__ = __contains__ = _refuse
    __str__ = __format__ = __bytes__ = __int__ = __index__ = __float__ = _refuse
    __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = _refuse

    def __repr__(self) -> str:
        return f"<{self._name}, not kept>"


def restore_calls(
    function: OnceFunction, leading: tuple[Any, ...], key: str, kept: str | None
) -> list[RestoredCall]:
    """Return the calls to try for a key, each if the digest refuses the one before. None if the key is another function's.

    `leading` has the instance of a bound method.

    Raises:
        ArgumentsUnavailable: The key may be this function's, but its arguments are missing or no longer fit.
    """
    if not function.templates.may_have_rendered(key):
        return []
    try:
        calls = _build_calls(function, leading, key, kept)
    except (TypeError, ValueError, AttributeError) as error:
        raise ArgumentsUnavailable(str(error)) from error
    if calls[0].call.keys[0] == key:
        return calls
    if function.templates.parse_key(key) is None:
        return []
    raise ArgumentsUnavailable(
        f"the kept arguments give {function.name} another key; restore its template, or resolve the key"
    )


def _build_calls(
    function: OnceFunction, leading: tuple[Any, ...], key: str, kept: str | None
) -> list[RestoredCall]:
    parameters = signature_of(function.body).parameters
    keeper, text = function.keeper, kept or "{}"
    stored = keeper.decode(text)
    known = _read_arguments_in_key(function, key) | dict(zip(parameters, leading, strict=False))
    absent = [each for name, each in parameters.items() if name not in (*known, *stored)]
    required = [each.name for each in absent if _is_required(each)]
    if required and kept is None:
        raise ArgumentsUnavailable(
            f"the argument {required[0]!r} of {function.name} was not kept; set keep=True for later attempts, "
            "and deliver this message again or resolve the key"
        )
    # The original call may have passed these. Where it has kept one, its absence means the default.
    uncertain = [
        each.name
        for each in absent
        if (kept is None or each.name not in keeper.names) and function.may_identify(each.name)
    ]
    calls = []
    if not required and not (uncertain and function.accepts_any_digest):
        exact = function.prepare_lookup(*keeper.build_call(text, known), any_digest=False)
        calls.append(RestoredCall(exact, is_complete=True))
    if kept is not None or not calls:
        named = [name for name in (*required, *uncertain) if not _is_variadic(parameters[name])]
        if not set(uncertain).issubset(named) and not calls:
            raise ArgumentsUnavailable(
                f"the further arguments of {function.name} were not kept; add them to keep="
            )
        placeholders = {name: _NotKept(name) for name in named}
        args, kwargs = keeper.build_call(text, known | placeholders)
        if set(uncertain).issubset(named):
            unchecked = function.prepare_lookup(args, kwargs, any_digest=True)
            calls.append(RestoredCall(unchecked, is_complete=not placeholders))
    return calls


def _read_arguments_in_key(function: OnceFunction, key: str) -> dict[str, Any]:
    """Return the arguments that stand in a key and are annotated as `str` or `int`."""
    parameters = signature_of(function.body).parameters
    found: dict[str, Any] = {}
    for name, text in (function.templates.parse_key(key) or {}).items():
        annotation = parameters[name].annotation if name in parameters else None
        if annotation in (str, "str"):
            found[name] = text
        elif annotation in (int, "int") and text.removeprefix("-").isdecimal():
            found[name] = int(text)
    return found


def _is_variadic(parameter: inspect.Parameter) -> bool:
    return parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)


def _is_required(parameter: inspect.Parameter) -> bool:
    return parameter.default is inspect.Parameter.empty and not _is_variadic(parameter)
