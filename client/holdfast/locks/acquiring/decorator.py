"""The logic of the `locked` decorator, shared by the blocking and asynchronous clients."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Any, Literal

from holdfast.errors import InDoubt, NotAcquired
from holdfast.locks import tracing
from holdfast.locks.acquiring.flows import Acquire
from holdfast.locks.grant import running_grant
from holdfast.locks.keys.templated_keys import attach_template
from holdfast.locks.options import SkippableOptions, lock_options, option_values
from holdfast.runtime.blocks import guarded_contextmanager
from holdfast.runtime.durations import to_seconds
from holdfast.runtime.functions import unwrap_bound_method
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Generator, Sequence

    from holdfast.locks.acquiring.flows import Call, Flow
    from holdfast.locks.keys.key_templates import KeyTemplates
    from holdfast.locks.keys.templated_keys import TemplateSource
    from holdfast.locks.options import CallbackWrapper, LockKeywords, LockOptions


type OnHeld = Literal["raise", "skip", "wait"]


def warn_if_in_doubt(error: NotAcquired) -> None:
    """Log a warning if an acquire failed because the key is in doubt. Use this where the exception never reaches the caller."""
    if isinstance(error, InDoubt):
        log.warning("the key stays blocked until it is resolved: %s", error)


def locked_options(
    keywords: LockKeywords, on_held: OnHeld, wrap_callback: CallbackWrapper | None = None
) -> LockOptions:
    """Validate the keyword arguments of `locked`, and return its `LockOptions`. `on_held="wait"` waits without a time limit."""
    if on_held not in ("raise", "skip", "wait"):
        raise ValueError(f"on_held must be 'raise', 'skip' or 'wait', not {on_held!r}")
    if on_held == "wait":
        if to_seconds(keywords.get("wait", 0.0)) not in (0.0, None):
            raise ValueError(
                "on_held='wait' waits without a time limit; to set one, use 'raise' or 'skip' with `wait`"
            )
        keywords = {**keywords, "wait": None}
    options = lock_options(keywords, wrap_callback)
    return SkippableOptions(*option_values(options)) if on_held == "skip" else options


def parse_locked_templates(
    function: Callable[..., object], templates: str | Sequence[str]
) -> KeyTemplates:
    """Return the key templates of a `locked` function, whose placeholders may also come from its `**kwargs`."""
    from holdfast.locks.keys.key_templates import KeyTemplates

    return KeyTemplates(unwrap_bound_method(function), templates, reads_kwargs=True)


class LockedFunction:
    """The keys and the options of a `locked` function."""

    def __init__(self, keys_for: KeyTemplates, options: LockOptions) -> None:
        self._keys_for = keys_for
        self._options = options
        self.template_source: TemplateSource = keys_for.source

    def bind(
        self, args: tuple[object, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[str, ...], LockOptions]:
        """Return the keys and the options of one call's lock."""
        templates = self._keys_for
        keys = templates.render_with_twins(templates.bind_arguments(args, kwargs))
        if tracing.recorder is not None:
            keys = attach_template(keys, self.template_source)
        return keys, self._options

    def call(self, body: Call) -> Flow:
        """Yield the steps that run the function under its lock. Return the function's result, or None if the call is skipped."""
        try:
            yield Acquire(*self.bind(body.args, body.kwargs))
        except NotAcquired as error:
            if type(self._options) is not SkippableOptions:
                raise
            warn_if_in_doubt(error)
            return None
        return (yield body)


def lock_context_manager(
    function: Callable[..., Any],
    locked: LockedFunction,
    make_lock: Callable[[tuple[str, ...], LockOptions], Any],
) -> Callable[..., Any]:
    """Wrap a `contextmanager` function, so that its own code and the caller's block run under the lock."""

    @functools.wraps(function)
    def run(*args: object, **kwargs: object) -> Generator[object]:
        outer = running_grant.get()
        with make_lock(*locked.bind(args, kwargs)) as grant:
            try:
                running_grant.set(grant)
                with function(*args, **kwargs) as value:
                    yield value
            finally:  # not `reset`, as a framework may leave a block in another context
                running_grant.set(outer)

    return guarded_contextmanager(run)


def lock_async_context_manager(
    function: Callable[..., Any],
    locked: LockedFunction,
    make_lock: Callable[[tuple[str, ...], LockOptions], Any],
) -> Callable[..., Any]:
    """Wrap an `asynccontextmanager` function, so that its own code and the caller's block run under the lock."""

    @functools.wraps(function)
    async def run(*args: object, **kwargs: object) -> AsyncIterator[object]:
        outer = running_grant.get()
        async with make_lock(*locked.bind(args, kwargs)) as grant:
            try:
                running_grant.set(grant)
                async with function(*args, **kwargs) as value:
                    yield value
            finally:
                running_grant.set(outer)

    return contextlib.asynccontextmanager(run)
