"""The `locked` decorator, and the key templates that it shares with `once`.

Templates are checked at decoration, so a misspelled argument fails at import. A value is refused if it would give different
things one key (None, an empty string), or one thing a different key in each process (an object that prints its address).
"""

from __future__ import annotations

import contextvars
import functools
import inspect
import logging
import operator
import re
import string
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final, Literal, ParamSpec, Protocol, TypeAlias, TypeVar

from holdfast.errors import InDoubt, NotAcquired
from holdfast.keys import invalid_key_reason
from holdfast.runtime.context import call_with_value

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Sequence
    from contextlib import AbstractAsyncContextManager

    from holdfast.grant import Grant

log: logging.Logger = logging.getLogger("holdfast")

P = ParamSpec("P")
R = TypeVar("R")
G_co = TypeVar("G_co", bound="Grant", covariant=True)

OnHeld: TypeAlias = Literal["raise", "skip", "wait"]

_FIELD: Final = re.compile(r"[A-Za-z_]\w*(\.[A-Za-z]\w*)*")

running_grant: Final[contextvars.ContextVar[Grant | None]] = contextvars.ContextVar(
    "holdfast grant", default=None
)


class RepeatableExit(Protocol[G_co]):
    """A blocking lock whose block can be left again if an interrupt prevented `__exit__` from running."""

    def __enter__(self) -> G_co: ...

    def __exit__(self, exc_type: object, exc: BaseException | None, tb: object, /) -> None: ...

    def _exit_if_entered(self, error: BaseException | None) -> None: ...


class GrantScope:
    """Makes a grant the result of `current_grant` inside a `with` block of a coroutine.

    A class, because `contextlib.contextmanager` assigns to the body's exception, which may be frozen.
    """

    def __init__(self, grant: Grant) -> None:
        self._grant = grant

    def __enter__(self) -> None:
        self._token = running_grant.set(self._grant)

    def __exit__(self, *_: object) -> None:
        running_grant.reset(self._token)


def current_grant() -> Grant:
    """Return the grant of the innermost running `once` or `locked` function.

    Returns:
        The grant, with its fencing token.

    Raises:
        LookupError: No such function is running.
    """
    grant = running_grant.get()
    if grant is None:
        raise LookupError(
            "current_grant() must be called inside a function decorated with `locked` or `once`"
        )
    return grant


def warn_if_in_doubt(error: NotAcquired) -> None:
    """Log a warning if a refusal that the caller will not see concerns a key in doubt."""
    if isinstance(error, InDoubt):
        log.warning("%s: the key stays blocked until it is resolved", error)


def on_held_timeout(on_held: OnHeld, wait: float | None) -> float | None:
    """Return the wait time in seconds that the `on_held` option implies, or None for no limit."""
    if on_held not in ("raise", "skip", "wait"):
        raise ValueError(f"on_held must be 'raise', 'skip' or 'wait', not {on_held!r}")
    if on_held != "wait":
        return wait
    if wait not in (0.0, None):
        raise ValueError(
            "on_held='wait' waits without a time limit; to set one, use 'raise' or 'skip' with `wait`"
        )
    return None


def wrap_coroutine_in_lock(
    function: Callable[P, Awaitable[R]],
    templates: str | Sequence[str],
    lock_for: Callable[[list[str]], AbstractAsyncContextManager[Grant]],
    on_held: OnHeld,
) -> Callable[P, Coroutine[Any, Any, R | None]]:
    """Wrap a coroutine function so that each call runs under a lock."""
    if not inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{function_name(function)} is not an `async def`; use a client from holdfast.connect_sync"
        )
    keys_for = KeyTemplates(function, templates)

    @functools.wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
        async with AsyncExitStack() as stack:
            try:
                grant = await stack.enter_async_context(lock_for(keys_for(args, kwargs)))
            except NotAcquired as error:  # of this lock, not from the body
                if on_held == "skip":
                    warn_if_in_doubt(error)
                    return None
                raise
            with GrantScope(grant):
                return await function(*args, **kwargs)

    return run


def wrap_function_in_lock(
    function: Callable[P, R],
    templates: str | Sequence[str],
    lock_for: Callable[[list[str]], RepeatableExit[Grant]],
    on_held: OnHeld,
) -> Callable[P, R | None]:
    """Wrap a blocking function so that each call runs under a lock."""
    if is_coroutine_or_generator(function):
        raise TypeError(
            f"{function_name(function)} is a coroutine or a generator: its body would run after the lock was released"
        )
    keys_for = KeyTemplates(function, templates)

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
        lock = lock_for(keys_for(args, kwargs))
        grant = None
        try:
            with lock as grant:
                return call_with_value(running_grant, grant, function, *args, **kwargs)
        except BaseException as error:
            lock._exit_if_entered(error)
            if grant is None and on_held == "skip" and isinstance(error, NotAcquired):
                warn_if_in_doubt(error)
                return None
            raise

    return run


def is_coroutine_or_generator(function: Callable[..., object]) -> bool:
    """Return whether calling `function` only creates a coroutine or a generator."""
    return (
        inspect.iscoroutinefunction(function)
        or inspect.isgeneratorfunction(function)
        or inspect.isasyncgenfunction(function)
    )


class KeyTemplates:
    """Templates such as `"customers/{customer}"` that build lock keys from the arguments of a function."""

    def __init__(
        self,
        function: Callable[..., object],
        templates: str | Sequence[str],
        to_text: Callable[[Any], str] = str,
    ) -> None:
        self._to_text = to_text
        self._name = function_name(function)
        self._signature = inspect.signature(function)
        parameters = self._signature.parameters
        is_simple = all(each.kind is each.POSITIONAL_OR_KEYWORD for each in parameters.values())
        self._simple_names = parameters.keys() if is_simple else None
        self._templates = [
            self._parse_template(each)
            for each in ([templates] if isinstance(templates, str) else templates)
        ]
        if not self._templates:
            raise ValueError("no template was given; pass at least one key template")

    def __call__(self, args: tuple[object, ...], kwargs: dict[str, Any]) -> list[str]:
        """Return the lock keys for one call, or raise `ValueError` if an argument cannot be part of a key."""
        return self.render_keys(self.bind_arguments(args, kwargs))

    def bind_arguments(self, args: tuple[object, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return all arguments of a call by name, including defaults."""
        names = self._simple_names
        if names is not None and len(args) + len(kwargs) == len(names):
            arguments = dict(zip(names, args, strict=False), **kwargs)
            if arguments.keys() == names:
                return arguments
        bound = self._signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments

    def render_keys(self, arguments: dict[str, Any]) -> list[str]:
        """Return one key for each template."""
        keys = []
        for template in self._templates:
            key = ""
            for text, path in template:
                key += text if path is None else text + self._render_placeholder(path, arguments)
            keys.append(key)
        return keys

    def _parse_template(self, template: str) -> list[tuple[str, str | None]]:
        """Split a template into pairs of literal text and the placeholder that follows it."""
        pieces: list[tuple[str, str | None]] = []
        for text, path, spec, conversion in string.Formatter().parse(template):
            if path is None:
                pieces.append((text, None))
                continue
            if spec or conversion:
                raise ValueError(
                    f"{template!r}: values are rendered by str(), without !r and :formats"
                )
            if not _FIELD.fullmatch(path):
                raise ValueError(
                    f"{template!r}: {{{path}}} must be an argument's name, optionally followed by dotted attributes"
                )
            self._check_placeholder_name(template, path.partition(".")[0])
            pieces.append((text, path))
        return pieces

    def _check_placeholder_name(self, template: str, name: str) -> None:
        parameter = self._signature.parameters.get(name)
        if parameter is None:
            known = ", ".join(self._signature.parameters) or "none"
            raise ValueError(
                f"{template!r}: {self._name} has no argument {name!r} (it has: {known})"
            )
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            raise ValueError(f"{template!r}: {name!r} of {self._name} is a collection of arguments")

    def _render_placeholder(self, path: str, arguments: dict[str, Any]) -> str:
        name, _, attributes = path.partition(".")
        value = operator.attrgetter(attributes)(arguments[name]) if attributes else arguments[name]
        if type(value) is str and value and invalid_key_reason(value) is None:
            return value
        kind: Any = type(value)
        if value is None:
            raise ValueError(f"{path} is None: every such call would share one lock")
        if kind in (bytes, bytearray, memoryview):
            raise ValueError(
                f"{path} is bytes, which would be another lock than the same text: decode it first"
            )
        if kind.__str__ is object.__str__ and kind.__repr__ is object.__repr__:
            raise ValueError(
                f"{path} is a {kind.__name__} that has no str() of its own: it would be rendered as its address in memory"
            )
        text = self._to_text(value)
        if not text:
            raise ValueError(f"{path} is empty: every such call would share one lock")
        if (why_not := invalid_key_reason(text)) is not None:
            raise ValueError(f"{path} {why_not}")
        return text


def function_name(function: Callable[..., object]) -> str:
    """Return the name of `function` for messages."""
    return getattr(function, "__qualname__", type(function).__name__)
