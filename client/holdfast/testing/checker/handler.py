"""The handler under test: what kind it is, and the arguments with which the user calls it."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from holdfast.errors import ClientClosed
from holdfast.once.function import CLIENT_ATTRIBUTE, ONCE_ATTRIBUTE, OnceFunction, unwrap_once
from holdfast.payments.function import PaymentFunction
from holdfast.runtime.functions import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable

type Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Handler:
    """A `payment` or `once` handler, with the user's function `call`, which gives it its arguments."""

    def __init__(self, decorated: Any, call: Callable[[Any], object]) -> None:
        inner = unwrap_once(decorated)
        function = getattr(inner, ONCE_ATTRIBUTE, None)
        if not isinstance(function, OnceFunction):
            raise TypeError(
                f"{decorated!r} is no `payment` or `once` handler; pass the decorated function itself"
            )
        self._call = call
        self.decorated: Any = decorated
        self.function: OnceFunction = function
        self.client: Any = getattr(inner, CLIENT_ATTRIBUTE)
        """The user's real client."""
        self.is_async: bool = inspect.iscoroutinefunction(function.body)
        self.is_payment: bool = isinstance(function, PaymentFunction)
        self.can_look: bool = function.can_find
        self.lookup_name: str = "find" if self.is_payment else "recover"
        self.leading: tuple[Any, ...] = (inner.__self__,) if inspect.ismethod(inner) else ()
        """The instance of a bound method, which precedes the arguments of each call."""
        names = list(signature_of(function.body).parameters)
        self.parameter_names: list[str] = names[len(self.leading) :]

    def build_arguments(self) -> Arguments:
        """Return the arguments that the user's `call` function passes to the handler. Close any simulated client first."""
        calls: list[Arguments] = []
        remedy = "write call=lambda handler: handler(order)"
        try:
            inspect.signature(self._call).bind(None)
        except TypeError as error:
            raise TypeError(f"call must be a function with one parameter; {remedy}") from error
        try:
            result = self._call(lambda *args, **kwargs: calls.append((args, kwargs)))
        except ClientClosed as error:
            raise TypeError(f"call has used the real handler; {remedy}") from error
        if inspect.iscoroutine(result):
            result.close()
        if len(calls) != 1:
            raise TypeError(f"call must be a plain function that calls its argument once; {remedy}")
        return calls[0]

    def bind(self, arguments: Arguments) -> dict[str, Any]:
        """Map `arguments`, and the instance of a bound method, to the handler's parameter names."""
        args, kwargs = arguments
        return self.function.bind_arguments((*self.leading, *args), kwargs)

    def find_key(self, arguments: Arguments) -> str:
        """Return the lock key that the handler uses when it is called with `arguments`."""
        return next(iter(self.function.templates.render_keys(self.bind(arguments))))
