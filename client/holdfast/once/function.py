"""A `once` function: the checks of its options at decoration, and of its arguments before each call."""

from __future__ import annotations

import functools
import inspect
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final, TypedDict, Unpack

from holdfast import tracing
from holdfast.async_grant import retention_to_ms
from holdfast.errors import Unsuitable
from holdfast.flows import Acquire, Call
from holdfast.key_templates import KeyTemplates, canonical_key_text
from holdfast.once.flow import attempt_once
from holdfast.once.serialization.annotations import classes_in_defining_scopes, return_type
from holdfast.once.serialization.digest import ArgumentHasher
from holdfast.once.serialization.results import ResultCodec
from holdfast.options import AttemptOptions, lock_options, option_values
from holdfast.runtime.functions import function_name, is_coroutine_or_generator, signature_of
from holdfast.stores.capabilities import SupportedOperations

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from holdfast.flows import Flow
    from holdfast.grant import Grant
    from holdfast.options import CallbackWrapper
    from holdfast.settings import Settings

DAY: Final = 86_400
"""One day in seconds, for `retain`."""

RETAIN_SECONDS: Final = 30 * DAY
"""Default retention of results. It is the maximum, because a duplicate that arrives later runs the body again."""

WAIT_SECONDS: Final = 30.0
"""Default wait for a concurrent call: long enough for a provider call, or for the lease of a crashed worker to expire."""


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
        self,
        function: Callable[..., Any],
        key: str,
        wrap_callback: CallbackWrapper | None = None,
        /,
        **keywords: Unpack[OnceKeywords],
    ) -> None:
        """Check the function and its options. Raise `TypeError` or `ValueError` if they are unusable."""
        if unknown := keywords.keys() - OnceKeywords.__annotations__.keys():
            raise TypeError(
                f"once has no option {min(unknown)!r}; its options are {', '.join(OnceKeywords.__annotations__)}"
            )
        options: Any = {"wait": WAIT_SECONDS, **keywords}
        further = options.pop("lock", None) or ()
        self._function = function
        self.name: str = function_name(function)
        self._keys = KeyTemplates(function, key, canonical_key_text)
        # Rendered as by `locked`, so that both decorators exclude each other.
        self._lock_keys = KeyTemplates(function, further) if further else None
        self._digest = ArgumentHasher(function, options.pop("payload", None))
        self.retain_ms: int = retention_to_ms(options.pop("retain", RETAIN_SECONDS))
        self.no_effect_errors: tuple[type[BaseException], ...] = _parse_no_effect_exceptions(
            options.pop("no_effect", ())
        )
        self._recover: Callable[..., Any] | None = options.pop("recover", None)
        values = option_values(lock_options(options, wrap_callback))
        values.append(self._recover is not None)
        self._options_for: Callable[[str], AttemptOptions] = functools.partial(
            AttemptOptions, *values
        )
        self._scope = classes_in_defining_scopes(function)
        if is_coroutine_or_generator(function) and not inspect.iscoroutinefunction(function):
            raise TypeError(
                f"{self.name} is a generator, so its body would run outside the lock; return a list instead"
            )
        if self._recover is not None:
            _validate_recover_callback(function, self._recover)

    def begin_call(
        self, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> AbstractContextManager[Flow]:
        """Return the flow of one call, as a block in which to run it. A traced call has its span there.

        Everything that can fail because of the arguments or annotations fails here, before the attempt begins.
        """
        arguments = self._keys.bind_arguments(args, kwargs)
        keys = tuple(self._keys.render_keys(arguments))
        if self._lock_keys is not None:
            keys = tuple(dict.fromkeys((*keys, *self._lock_keys.render_keys(arguments))))
        acquire = Acquire(keys, self._options_for(self._digest(arguments)))
        _ = self.codec
        body = Call(self._function, args, kwargs)
        if (recorder := tracing.recorder) is None:
            return nullcontext(attempt_once(self, acquire, body, _ignore_outcome))
        return recorder.trace_once(functools.partial(attempt_once, self, acquire, body), keys)

    @functools.cached_property
    def codec(self) -> ResultCodec:
        """Build the codec at the first call, because the annotation may name a class that is defined after the function."""
        try:
            return ResultCodec(return_type(self._function, self._scope), self._scope)
        except NameError as error:
            raise TypeError(
                f"the return annotation of {self.name} cannot be resolved: {error}; import the name at run time"
            ) from error
        except TypeError as error:
            raise TypeError(
                f"the return annotation of {self.name} is not supported: {error}; return plain data or a dataclass"
            ) from error

    def build_recover_call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Call:
        """Return the call of `recover` with the arguments that the body would get, including its defaults."""
        if self._recover is None:
            raise RuntimeError(
                f"the store granted a key in doubt to {self.name}, which has no recover"
            )
        bound = signature_of(self._function).bind(*args, **kwargs)
        bound.apply_defaults()
        return Call(self._recover, *_build_recover_call_arguments(self._recover, bound))


def _ignore_outcome(_: str) -> None:
    pass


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
