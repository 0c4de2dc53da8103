"""`once`: run a function at most once for each key, and give its result to every duplicate call.

Invariant: the body runs only under an attempt that the store has made durable. The store leaves the key in doubt however the
attempt ends, unless this module reports a result or that there was no effect. So no failure here can cause a second run.
"""

from __future__ import annotations

import enum
import functools
import inspect
from contextlib import nullcontext
from dataclasses import fields
from typing import TYPE_CHECKING, Any, Final, Protocol, TypedDict, Unpack

from holdfast import tracing
from holdfast.async_grant import retention_to_ms, send_completion
from holdfast.decorator import GrantScope, running_grant
from holdfast.errors import (
    AlreadyDone,
    BadRequest,
    ResultNotReadable,
    ResultNotStorable,
    Unsuitable,
)
from holdfast.key_templates import KeyTemplates, canonical_key_text
from holdfast.lock import Lock
from holdfast.once.serialization.annotations import classes_in_defining_scopes, return_type
from holdfast.once.serialization.digest import ArgumentHasher
from holdfast.once.serialization.results import CONVERSION_ERRORS, ResultCodec
from holdfast.options import AttemptOptions, lock_options
from holdfast.runtime.context import call_with_value
from holdfast.runtime.functions import function_name, is_coroutine_or_generator, signature_of
from holdfast.stores.capabilities import SupportedOperations

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from holdfast.blocking.grant import BlockingGrant
    from holdfast.decorator import RepeatableExit
    from holdfast.grant import Grant
    from holdfast.lock import Acquirer
    from holdfast.options import LockOptions
    from holdfast.settings import Settings

DAY: Final = 86_400
"""One day in seconds, for `retain`."""

RETAIN_SECONDS: Final = 30 * DAY
"""Default retention of results. It is the maximum, because a duplicate that arrives later runs the body again."""

WAIT_SECONDS: Final = 30.0
"""Default wait for a concurrent call: long enough for a provider call, or for the lease of a crashed worker to expire."""


class NotDone(enum.Enum):
    """The type of `NOT_DONE`, for the return annotation of a `recover` function."""

    NOT_DONE = enum.auto()


NOT_DONE: Final = NotDone.NOT_DONE
"""Returned by `recover` if the earlier attempt had no effect, so that the body runs again."""


class OnceKeywords(TypedDict, total=False):
    """The options of `once`. See `AsyncClient.once`."""

    retain: float
    lock: str | Sequence[str] | None
    recover: Callable[..., object] | None
    no_effect: type[BaseException] | Sequence[type[BaseException]]
    payload: str | Sequence[str] | None
    wait: float | None
    ttl: float | None
    max_hold: float | None
    progress_within: float | None
    context: str | None
    on_at_risk: Callable[[Grant, float], object] | None
    on_lost: Callable[[Grant], object] | None


class BlockingLocks(Protocol):
    """The part of the blocking client that `once` uses."""

    def _lock_from_options(
        self, keys: tuple[str, ...], options: LockOptions
    ) -> RepeatableExit[BlockingGrant]: ...


def check_store_and_key(settings: Settings, key: object) -> None:
    """Raise `Unsuitable` if the client's store cannot keep attempts, and `TypeError` if `key` is not one template."""
    if not isinstance(key, str):
        raise TypeError(
            'once takes one key template, as in @hf.once("payments/{payment}"); pass further keys as lock='
        )
    store = settings.store
    if store is not None and store.capabilities.calls is SupportedOperations.LOCKS:
        raise Unsuitable(
            f"once is not supported by the {store.capabilities.store} store, which cannot keep attempts and results; "
            "use a cluster, PostgreSQL or SQLite"
        )


class OnceFunction:
    """A function with the checked options of `once`, independent of a client."""

    def __init__(
        self, function: Callable[..., Any], key: str, **keywords: Unpack[OnceKeywords]
    ) -> None:
        """Check the function and its options. Raise `TypeError` or `ValueError` if they are unusable."""
        if unknown := keywords.keys() - OnceKeywords.__annotations__.keys():
            raise TypeError(
                f"once has no option {min(unknown)!r}; its options are {', '.join(OnceKeywords.__annotations__)}"
            )
        options: Any = {"wait": WAIT_SECONDS, **keywords}
        further = options.pop("lock", None) or ()
        self._function = function
        self._name = function_name(function)
        self._keys = KeyTemplates(function, key, canonical_key_text)
        # Rendered as by `locked`, so that both decorators exclude each other.
        self._lock_keys = KeyTemplates(function, further) if further else None
        self._digest = ArgumentHasher(function, options.pop("payload", None))
        self._retain_ms = retention_to_ms(options.pop("retain", RETAIN_SECONDS))
        self._no_effect_errors = _parse_no_effect_exceptions(options.pop("no_effect", ()))
        self._recover: Callable[..., Any] | None = options.pop("recover", None)
        self._lock_keywords = options
        self._async_options = self._make_options_factory(lock_options(options))
        self._scope = classes_in_defining_scopes(function)
        if is_coroutine_or_generator(function) and not inspect.iscoroutinefunction(function):
            raise TypeError(
                f"{self._name} is a generator, so its body would run outside the lock; return a list instead"
            )
        if self._recover is not None:
            _validate_recover_callback(function, self._recover)

    def call(self, client: BlockingLocks, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Make one call of a blocking function."""
        keys, digest, codec = self._prepare_call(args, kwargs)
        lock = client._lock_from_options(keys, self._blocking_options_factory(digest))
        grant = None
        try:
            with _trace_call(keys) as span, lock as grant:
                result = call_with_value(
                    running_grant, grant, self._recover_or_run, grant, span, args, kwargs
                )
                grant._raise_if_lost()  # a forked child has no event loop that could raise it
                text = self._encode_result(codec, grant, result)
                grant._runner.driver.complete(grant, text, self._retain_ms, None)
                return result
        except BaseException as error:
            lock._exit_if_entered(error)
            if grant is None and isinstance(error, AlreadyDone | BadRequest):  # not from the body
                return self._stored_result_or_raise(codec, keys[0], error)
            raise

    def _recover_or_run(
        self, grant: Grant, span: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Return the result of an earlier attempt in doubt if there is one, or else of the blocking body."""
        result: object = NOT_DONE
        if grant._recovering is not None:
            result = self._check_recover_result(grant, self._call_recover(args, kwargs))
        _set_span_outcome(span, result)
        if result is not NOT_DONE:
            return result
        try:
            return self._function(*args, **kwargs)
        except self._no_effect_errors:
            grant._outcome = "no_effect"
            raise

    async def call_async(
        self, client: Acquirer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Make one call of a coroutine function."""
        keys, digest, codec = self._prepare_call(args, kwargs)
        lock: Lock[Grant] = Lock(client, keys, self._async_options(digest))
        grant = None
        try:
            with _trace_call(keys) as span:
                async with lock as grant:
                    with GrantScope(grant):
                        result = NOT_DONE
                        if grant._recovering is not None:
                            found = self._call_recover(args, kwargs)
                            found = await found if inspect.isawaitable(found) else found
                            result = self._check_recover_result(grant, found)
                        _set_span_outcome(span, result)
                        if result is NOT_DONE:
                            try:
                                result = await self._function(*args, **kwargs)
                            except self._no_effect_errors:
                                grant._outcome = "no_effect"
                                raise
                    await send_completion(
                        grant, self._encode_result(codec, grant, result), self._retain_ms
                    )
                    return result
        except (AlreadyDone, BadRequest) as refusal:
            if grant is not None:  # raised by the body
                raise
            return self._stored_result_or_raise(codec, keys[0], refusal)

    def _prepare_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[str, ...], str, ResultCodec]:
        """Do everything that can fail because of the arguments or annotations, before the attempt begins."""
        arguments = self._keys.bind_arguments(args, kwargs)
        keys = tuple(self._keys.render_keys(arguments))
        if self._lock_keys is not None:
            keys = tuple(dict.fromkeys((*keys, *self._lock_keys.render_keys(arguments))))
        return keys, self._digest(arguments), self._codec

    @functools.cached_property
    def _codec(self) -> ResultCodec:
        """Build the codec at the first call, because the annotation may name a class that is defined after the function."""
        try:
            return ResultCodec(return_type(self._function, self._scope), self._scope)
        except NameError as error:
            raise TypeError(
                f"the return annotation of {self._name} cannot be resolved: {error}; import the name at run time"
            ) from error
        except TypeError as error:
            raise TypeError(
                f"the return annotation of {self._name} is not supported: {error}; return plain data or a dataclass"
            ) from error

    @functools.cached_property
    def _blocking_options_factory(self) -> Callable[[str], AttemptOptions]:
        from holdfast.blocking.callbacks import ThreadedCallback  # that package imports this module

        return self._make_options_factory(lock_options(self._lock_keywords, run=ThreadedCallback))

    def _make_options_factory(self, options: LockOptions) -> Callable[[str], AttemptOptions]:
        """Return a function that adds the digest of a call to `options`."""
        values = [getattr(options, each.name) for each in fields(options)]
        values.append(self._recover is not None)
        return functools.partial(AttemptOptions, *values)

    def _call_recover(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call `recover` with the arguments that the body would get, including its defaults."""
        if self._recover is None:
            raise RuntimeError(
                f"the store granted a key in doubt to {self._name}, which has no recover"
            )
        bound = signature_of(self._function).bind(*args, **kwargs)
        bound.apply_defaults()
        args, kwargs = _build_recover_call_arguments(self._recover, bound)
        return self._recover(*args, **kwargs)

    def _check_recover_result(self, grant: Grant, found: Any) -> Any:
        # A slow `recover` may have outlived the lease, and another worker may have run the body since.
        grant._raise_if_lost()
        if not found and self._codec.encode_json_if_lossless(found) is None:
            raise TypeError(
                f"recover returned {found!r}, which {self._name} cannot return, so {grant.key!r} stays in doubt; "
                "return holdfast.NOT_DONE if the work did not happen"
            )
        return found

    def _encode_result(self, codec: ResultCodec, grant: Grant, result: object) -> str:
        try:
            return codec.encode(result)
        except CONVERSION_ERRORS as error:
            raise ResultNotStorable(
                f"the result of {self._name} cannot be stored, so {grant.key!r} is in doubt: {error}; "
                "return a small value of plain data or of an annotated dataclass"
            ) from error

    def _stored_result_or_raise(
        self, codec: ResultCodec, key: str, refusal: AlreadyDone | BadRequest
    ) -> Any:
        """Return the result that a refused acquire carries for `key`, or raise the refusal."""
        if isinstance(refusal, BadRequest) and refusal.field in ("attempt", "body"):
            raise Unsuitable(
                "once needs format level 5, and a node runs an older version; upgrade all nodes"
            ) from refusal
        if not isinstance(refusal, AlreadyDone) or refusal.closed.key != key:
            raise refusal
        try:
            return codec.decode(refusal.result)
        except CONVERSION_ERRORS as error:
            raise ResultNotReadable(
                f"{key!r} is done, but its result does not fit the return annotation of {self._name}: {error}; "
                f"correct it with `holdfast resolve --token {refusal.closed.token} --result`",
                closed=refusal.closed,
            ) from error


_UNTRACED: Final = nullcontext()


def _trace_call(keys: tuple[str, ...]) -> AbstractContextManager[Any]:
    recorder = tracing.recorder
    return _UNTRACED if recorder is None else recorder.record_span("holdfast.once", keys)


def _set_span_outcome(span: Any, recovered: object) -> None:
    if span is not None:
        span.set_attribute("holdfast.outcome", "executed" if recovered is NOT_DONE else "recovered")


def _parse_no_effect_exceptions(given: Any) -> tuple[type[BaseException], ...]:
    classes = tuple(given) if isinstance(given, tuple | list | set | frozenset) else (given,)
    for each in classes:
        if not (isinstance(each, type) and issubclass(each, Exception)):
            raise TypeError(f"no_effect takes subclasses of Exception, not {each!r}")
    return classes


def _validate_recover_callback(function: Callable[..., Any], recover: Callable[..., Any]) -> None:
    """Reject an unusable `recover` at decoration, instead of after the first crash."""
    name = function_name(function)
    if not callable(recover):
        raise TypeError(f"recover must be a function, not {recover!r}")
    if is_coroutine_or_generator(recover) and not inspect.iscoroutinefunction(function):
        raise TypeError(f"{name} is a blocking function, so its recover must be one too")
    signature = signature_of(function)
    bound = signature.bind_partial()
    bound.apply_defaults()
    bound.arguments = {each: bound.arguments.get(each) for each in signature.parameters}
    args, kwargs = _build_recover_call_arguments(recover, bound)
    for own, other, _ in zip(
        signature.parameters, signature_of(recover).parameters, args, strict=False
    ):
        if own != other and other in signature.parameters:
            raise TypeError(
                f"recover would get {own!r} as {other!r}; give it the parameters of {name}"
            )
    try:
        signature_of(recover).bind(*args, **kwargs)
    except TypeError as error:
        raise TypeError(
            f"recover must accept the arguments of {name}{signature}: {error}"
        ) from None


def _build_recover_call_arguments(
    recover: Callable[..., Any], bound: inspect.BoundArguments
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Pass arguments by name where `recover` allows it, so that the order of its parameters cannot swap two of them."""
    signature = signature_of(recover)
    parameters = (*bound.signature.parameters.values(), *signature.parameters.values())
    if any(each.kind is each.VAR_POSITIONAL for each in parameters):
        return bound.args, bound.kwargs
    named = dict(zip(bound.signature.parameters, bound.args, strict=False)) | bound.kwargs
    try:
        signature.bind(**named)
    except TypeError:  # its parameters have other names
        return bound.args, bound.kwargs
    return (), named
