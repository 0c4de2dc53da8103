"""Reproduces Celery's `pydantic=True` conversion of arguments and results, for lock keys, argument hashes and `once_recover`.

Celery wraps the function of such a task: the wrapper turns the dicts of a message into models, and a returned model into a dict.
The lock is taken outside of that wrapper, and `once_recover` runs in its place, so both need the same conversions.

Invariant: keys and hashes use a whole argument exactly as it was sent. Only dotted names such as `order.id` read the model.
"""

from __future__ import annotations

import functools
import inspect
import string
import typing
from types import CellType, FunctionType, MethodType, NoneType, UnionType
from typing import TYPE_CHECKING, Any

from holdfast.locks.keys.key_templates import ConvertedArgument
from holdfast.once.serialization.annotations import evaluate_function_hint, return_type
from holdfast.once.serialization.pydantic_models import is_model
from holdfast.runtime.functions import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    _Args = tuple[Any, ...]
    _Kwargs = dict[str, Any]
    _Names = str | Sequence[str] | None


class TaskModels:
    """The converter between a task's message data and its pydantic models. Without `pydantic=True`, it changes nothing."""

    def __init__(
        self, run: Callable[..., Any], templates: Iterable[_Names], payload: _Names = None
    ) -> None:
        """Find Celery's pydantic wrapper around `run`, and the argument attributes that `templates` and `payload` refer to."""
        self._run = run
        found = inspect.unwrap(run, stop=_is_pydantic_wrapper)
        self._wrapper: Any = found if _is_pydantic_wrapper(found) else None
        self._key_paths = [
            path
            for group in templates
            for template in _as_list(group)
            for _, path, _, _ in string.Formatter().parse(template)
            if path is not None
        ]
        paths = (*self._key_paths, *_as_list(payload))
        self._dotted_names = {path.partition(".")[0] for path in paths if "." in path}

    def prepare_arguments(self, args: _Args, kwargs: _Kwargs) -> tuple[_Args, _Kwargs]:
        """Attach a pydantic model to each argument that is read by a dotted name such as `order.id`. Raise if validation fails."""
        if self._wrapper is None or not self._dotted_names:
            return args, kwargs
        sent = signature_of(self._run).bind(*args, **kwargs)
        unconverted = {
            name
            for name in self._dotted_names & sent.arguments.keys()
            if not is_model(type(sent.arguments[name]))
        }
        models = self._validate(args, kwargs) if unconverted else {}
        for path in self._key_paths:
            name, *attributes = path.split(".")
            if name in unconverted:
                _refuse_generated_default(models.get(name), attributes, path)
        for name in models.keys() & unconverted:
            sent.arguments[name] = ConvertedArgument(sent.arguments[name], models[name])
        return sent.args, sent.kwargs

    def declare_result(self, body: Any) -> None:
        """Declare that `body` returns its pydantic model already serialized, so that `once` accepts the model's field types."""
        if self._wrapper is None:
            return
        try:
            annotation = return_type(self._run, {})
        except NameError, TypeError:  # Celery does not know the model either, and dumps nothing
            return
        if _names_model(annotation):
            dumped = typing.TypeVar("dumped", bound=annotation)  # type: ignore[valid-type]  # made at run time
            body.__signature__ = signature_of(self._run).replace(return_annotation=dumped)

    def adapt_recover(self, recover: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `recover` so that its arguments and result are converted to and from pydantic models, as for the task's body."""
        if self._wrapper is None:
            return recover

        @functools.wraps(recover)
        def adapted(*args: Any, **kwargs: Any) -> Any:
            positional = list(signature_of(self._run).parameters)[: len(args)]
            own = signature_of(recover).parameters
            parameters = dict(own) | dict(zip(positional, own.values(), strict=False))
            wanted = {
                name
                for name in (*positional, *kwargs)
                if self._takes_model(recover, parameters.get(name), name)
            }
            models = self._validate(args, kwargs) if wanted else {}
            chosen = {name: models[name] for name in wanted & models.keys()}
            leading = [chosen.get(name, each) for name, each in zip(positional, args, strict=False)]
            named = {name: chosen.get(name, each) for name, each in kwargs.items()}
            result = recover(*leading, *args[len(leading) :], **named)
            return self.dump_result(result, args, kwargs)

        return adapted

    def dump_result(self, result: Any, args: _Args, kwargs: _Kwargs) -> Any:
        """Serialize `result` as Celery would if it is a pydantic model. Return any other value unchanged."""
        if self._wrapper is None or not is_model(type(result)):
            return result
        return self._call_wrapper(lambda *_, **__: result, args, kwargs)

    def _takes_model(
        self, recover: Callable[..., Any], parameter: inspect.Parameter | None, name: str
    ) -> bool:
        """Return whether `recover` expects argument `name` as a pydantic model. If unannotated, a use like `order.id` means yes."""
        hint: Any = Any
        if parameter is not None and parameter.annotation is not parameter.empty:
            try:
                hint = evaluate_function_hint(parameter.annotation, recover, {})
            except NameError:  # a local class, or an import that only type checkers see
                hint = Any
        return name in self._dotted_names if hint in (Any, object) else _names_model(hint)

    def _validate(self, args: _Args, kwargs: _Kwargs) -> dict[str, Any]:
        """Run Celery's pydantic validation on the task's arguments, and return the resulting models by parameter name."""
        signature = signature_of(self._run)
        skipped = int(isinstance(self._wrapper, MethodType))
        converted: inspect.BoundArguments = self._call_wrapper(
            lambda *given, **named: signature.bind(*given[skipped:], **named), args, kwargs
        )
        return {name: each for name, each in converted.arguments.items() if is_model(type(each))}

    def _call_wrapper(self, function: Callable[..., Any], args: _Args, kwargs: _Kwargs) -> Any:
        """Call `function` through a copy of Celery's pydantic wrapper, so that it gets the same conversions as the task's body.

        Celery keeps `pydantic_strict`, `pydantic_context` and `pydantic_dump_kwargs` nowhere but in the wrapper's closure.
        """
        wrapper: Any = getattr(self._wrapper, "__func__", self._wrapper)
        cells = tuple(
            CellType(function) if cell.cell_contents is wrapper.__wrapped__ else cell
            for cell in wrapper.__closure__
        )
        if all(new is old for new, old in zip(cells, wrapper.__closure__, strict=True)):
            raise TypeError(  # the copy would run the body without its lock
                "this version of Celery converts models in an unknown way; remove pydantic=True and validate in the task"
            )
        twin: Callable[..., Any] = FunctionType(
            wrapper.__code__, wrapper.__globals__, closure=cells
        )
        if isinstance(self._wrapper, MethodType):
            twin = MethodType(twin, self._wrapper.__self__)
        # A validator may change its input, which the digest and the body still need.
        return twin(*map(_copy_data, args), **_copy_data(kwargs))


def _is_pydantic_wrapper(function: Any) -> bool:
    code = getattr(function, "__code__", None)
    return (
        code is not None
        and code.co_qualname.startswith("pydantic_wrapper.")
        and function.__globals__["__name__"].startswith("celery.")
    )


def _names_model(hint: Any) -> bool:
    """Return whether `hint` is a pydantic model or an optional one. Celery converts only arguments with such annotations."""
    is_union = typing.get_origin(hint) in (typing.Union, UnionType)
    options = [it for it in (typing.get_args(hint) if is_union else (hint,)) if it is not NoneType]
    return len(options) == 1 and is_model(options[0])


def _as_list(names: _Names) -> list[str]:
    return [names] if isinstance(names, str) else list(names or ())


def _copy_data(value: Any) -> Any:
    """Copy the dicts and lists in `value` recursively. Share all other objects, which may be uncopyable, such as connections."""
    if type(value) is dict:
        return {key: _copy_data(each) for key, each in value.items()}
    return list(map(_copy_data, value)) if type(value) is list else value


def _refuse_generated_default(value: Any, attributes: list[str], path: str) -> None:
    """Raise `ValueError` if a key template reads a pydantic field filled by a default factory, which may differ per delivery."""
    for attribute in attributes:
        if isinstance(value, dict):
            value = value.get(attribute)
            continue
        if not is_model(type(value)):
            return
        info = type(value).model_fields.get(attribute)
        is_generated = info is not None and info.default_factory is not None
        if is_generated and attribute not in value.model_fields_set:
            raise ValueError(
                f"{path} is not in the message, and its default_factory may give each delivery another key: send the field"
            )
        value = getattr(value, attribute)
