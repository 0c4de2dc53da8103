"""Patches the methods of a user's fake provider to report each call, and finds the exceptions that the provider can raise.

Methods are patched on their classes, so instances that `reset` creates are covered too. Closing `patches` undoes every patch.
"""

from __future__ import annotations

import enum
import functools
import inspect
import re
import sys
from types import FunctionType, ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

from holdfast.once.function import ONCE_ATTRIBUTE
from holdfast.once.provider_errors import is_undecided_class
from holdfast.runtime.mistakes import warn_at_caller

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from contextlib import ExitStack

type Interceptor = Callable[[str, functools.partial[Any]], Any]
"""Gets the name of a call and a function that makes it, and returns the call's result."""

DEPTH_MAX: Final = 5
"""How many attributes deep a method may be. `client.v1.checkout.sessions.create` needs four."""

_REFUSAL_NAME: Final = re.compile(
    "Unavailable|Refused|Pool|Proxy|SSL|TLS|Connect(?!ion(?!Timeout))"
)
"""The names of errors that may prove that one request had no effect. They say nothing about an earlier one."""

_HTTP_CLIENTS: Final = ("requests", "httpx", "aiohttp")
"""The HTTP libraries whose errors are injected too, if the module of the handler or of the provider imports the library."""

_ERROR_MODULES: Final = ("error", "errors", "exceptions")

_DATA_CLASSES: Final = (BaseException, enum.Enum)


class Watcher:
    """Patches the public methods of an object or module, and of its nested attributes, to pass each call to an interceptor."""

    def __init__(self, patches: ExitStack, intercept: Interceptor) -> None:
        self._patches = patches
        self._intercept = intercept
        self._patched: set[tuple[int, str]] = set()
        self._classes: set[int] = set()
        self._wrappers: set[object] = set()

    def watch(self, subject: object, path: str, depth: int = DEPTH_MAX) -> None:
        """Intercept the methods of `subject` and its current attributes. A computed attribute is patched when it is read."""
        kind = subject if isinstance(subject, type) else type(subject)
        if isinstance(subject, mock.NonCallableMock):
            if callable(subject):  # each mock has a class of its own
                self._patch_method(kind, "__call__", path, depth)
            members = _read_child_mocks(subject, kind)
        else:
            members = _read_own_attributes(subject, kind)
            class_attributes = self._patch_class(kind, path, depth)
            for name, value in class_attributes.items():
                members.setdefault(name, value)
        if isinstance(subject, ModuleType) and "__getattr__" in members:
            self._patch_method(subject, "__getattr__", f"{path}.__getattr__", depth)
        for name, value in members.items():
            if name.startswith("_") or not _belongs_to(value, subject):
                continue
            if not inspect.isroutine(value):
                self._watch_member(value, f"{path}.{name}", depth)
            elif value not in self._wrappers:
                self._replace(subject, name, self._wrap(value, f"{path}.{name}"))

    def _patch_class(self, kind: type, path: str, depth: int) -> dict[str, Any]:
        """Patch the public methods and properties that `kind` defines or inherits. Return its other attributes, by name."""
        attributes: dict[str, Any] = {}
        for owner in filter(_is_foreign, kind.__mro__):
            for name, value in list(vars(owner).items()):
                if not name.startswith("_") or name == "__getattr__":
                    self._patch_method(kind, name, f"{path}.{name}", depth)
                is_descriptor = hasattr(type(value), "__get__")
                if not is_descriptor and not inspect.isroutine(value):
                    attributes.setdefault(name, value)
        return attributes

    def _watch_member(self, value: object, path: str, depth: int) -> None:
        kind = value if isinstance(value, type) else type(value)
        is_container = isinstance(value, SimpleNamespace | ModuleType | mock.NonCallableMock)
        if value is kind and id(kind) in self._classes:
            return
        if depth and (is_container or _is_foreign(kind)) and not issubclass(kind, _DATA_CLASSES):
            self._classes.add(id(kind))
            self.watch(value, path, depth - 1)

    def _patch_method(self, kind: Any, name: str, path: str, depth: int) -> None:
        if (id(kind), name) in self._patched:
            return
        member: Any = inspect.getattr_static(kind, name)

        def read(*given: Any) -> object:
            is_dynamic = name == "__getattr__"
            value = member(*given) if is_dynamic else member.__get__(*given)
            attribute = given[-1] if is_dynamic else name
            if not attribute.startswith("_") and _belongs_to(value, kind):
                self._watch_member(value, path.removesuffix(name) + attribute, depth)
            return value

        if name == "__getattr__":
            self._replace(kind, name, read)
        elif isinstance(member, property):
            self._replace(kind, name, member.getter(read))
        elif isinstance(member, functools.cached_property):
            self._replace(kind, name, lazy := functools.cached_property(read))
            lazy.__set_name__(kind, name)
        elif isinstance(member, classmethod | staticmethod):
            self._replace(kind, name, type(member)(self._wrap(member.__func__, path)))
        elif isinstance(member, FunctionType) and not hasattr(member, ONCE_ATTRIBUTE):
            self._replace(kind, name, self._wrap(member, path))

    def _replace(self, owner: object, name: str, value: object) -> None:
        self._patched.add((id(owner), name))
        self._patches.enter_context(mock.patch.object(owner, name, value))

    def _wrap(self, function: Callable[..., Any], path: str) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return self._intercept(path, functools.partial(function, *args, **kwargs))

        @functools.wraps(function)
        async def call_async(*args: Any, **kwargs: Any) -> Any:
            return await call(*args, **kwargs)

        wrapper = call_async if inspect.iscoroutinefunction(function) else call
        self._wrappers.add(wrapper)
        return wrapper


def _read_child_mocks(parent: mock.NonCallableMock, kind: type) -> dict[str, Any]:
    """Return the attributes of a mock that are mocks themselves, and do not come from its class `kind`."""
    names = set(dir(parent)) - set(dir(kind))
    attributes = {name: getattr(parent, name) for name in names}
    return {name: value for name, value in attributes.items() if hasattr(value, "mock_calls")}


def _read_own_attributes(subject: object, kind: type) -> dict[str, Any]:
    """Return the instance attributes and the slots of `subject`, which is the class `kind` or an instance of it."""
    attributes: dict[str, Any] = {}
    if subject is not kind:
        attributes.update(getattr(subject, "__dict__", ()))
    for name in vars(kind).get("__slots__", ()):
        attributes[name] = getattr(subject, name, None)
    return attributes


def _package_of(subject: object) -> str:
    name = subject.__name__ if isinstance(subject, ModuleType) else subject.__module__
    return str(name).partition(".")[0]


def _is_foreign(kind: type) -> bool:
    """Return whether a class belongs to neither the standard library nor Holdfast."""
    package = _package_of(kind)
    return package not in sys.stdlib_module_names and package != "holdfast"


def _belongs_to(value: object, owner: object) -> bool:
    """Return whether the attribute `value` is part of `owner`. Imported names and `once` handlers are not."""
    if isinstance(value, ModuleType):
        return isinstance(owner, ModuleType) and value.__name__.startswith(f"{owner.__name__}.")
    if inspect.isroutine(value) or isinstance(value, type):
        is_imported = isinstance(owner, ModuleType) and _package_of(value) != _package_of(owner)
        return not (is_imported or hasattr(value, ONCE_ATTRIBUTE))
    return True


def find_sdks(functions: Iterable[object], body: object) -> set[str]:
    """Return the packages of `functions` that are no plain fakes: they are installed, or have a module of errors."""
    modules = {_package_of(each): each for each in map(inspect.getmodule, functions) if each}
    return {
        package
        for package, module in modules.items()
        if package not in (_package_of(body), *sys.stdlib_module_names)
        and (
            "-packages" in str(getattr(module, "__file__", ""))
            or any(f"{package}.{it}" in sys.modules for it in _ERROR_MODULES)
        )
    }


def warn_of_undiscovered_errors(sdks: set[str], unknown: Iterable[Exception]) -> None:
    """Warn of each package in `sdks` that has defined none of the `unknown` errors."""
    for sdk in sorted(
        sdks - {_package_of(kind) for each in unknown for kind in type(each).__mro__}
    ):
        warn_at_caller(
            f"check_handler cannot tell which errors of {sdk} leave a payment's outcome unknown, so it would miss a handler "
            "that takes one for a decline; pass what the SDK raises for a timeout and for a 5xx response as errors=[...]"
        )


def find_errors(
    subjects: Iterable[object], sdks: set[str]
) -> tuple[list[Exception], list[Exception]]:
    """Search `sdks` and the packages of `subjects` for exceptions. Return the unknown-outcome and the refused-request errors."""
    modules = _list_related_modules(subjects)
    unknown = []
    refusals = []
    for kind in _list_error_classes(modules, sdks):
        is_undecided = is_undecided_class(kind)
        is_limit = re.search("RateLimit|TooManyRequests", kind.__name__)
        if is_limit or (is_undecided and _REFUSAL_NAME.search(kind.__name__)):
            refusals.append(_build_error(kind))
        elif is_undecided:
            unknown.append(_build_error(kind))
    return unknown, refusals


def _list_related_modules(subjects: Iterable[object]) -> list[ModuleType]:
    """Return the modules that define `subjects`, their packages, and the HTTP libraries that any of those has imported."""
    modules = [inspect.getmodule(it) or inspect.getmodule(type(it)) for it in subjects]
    modules += [sys.modules.get(_package_of(each)) for each in modules if each is not None]
    modules += [vars(each).get(it) for each in modules if each is not None for it in _HTTP_CLIENTS]
    return [each for each in modules if isinstance(each, ModuleType)]


def _list_error_classes(modules: list[ModuleType], sdks: set[str]) -> list[type[Exception]]:
    """Return the exception classes that one of `modules` exports or one of `sdks` defines, in the order of their names.

    This visits all subclasses of `Exception`, because `vars` of a module would miss what it exports lazily, as stripe does.
    """
    classes: dict[type[Exception], None] = {}
    waiting = [Exception]
    while waiting:
        kind = waiting.pop()
        waiting += kind.__subclasses__()
        is_exported = _is_foreign(kind) and any(_exports(each, kind) for each in modules)
        if is_exported or _package_of(kind) in sdks:
            classes[kind] = None
    return sorted(classes, key=lambda each: each.__name__)


def _exports(module: ModuleType, kind: type) -> bool:
    if _package_of(kind) == _package_of(module):
        return getattr(module, kind.__name__, None) is kind
    return vars(module).get(kind.__name__) is kind


def _build_error(kind: type[Exception]) -> Exception:
    try:
        return kind("injected by check_handler")
    except TypeError, AttributeError:  # its constructor needs more than a message
        plain = {"__str__": Exception.__str__, "__repr__": Exception.__repr__}
        printable: type[Exception] = type(kind.__name__, (kind,), plain)
        return printable.__new__(printable)
