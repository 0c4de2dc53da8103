"""Imports an application's modules, and finds their `once` handlers and Celery tasks for `holdfast reconcile`."""

from __future__ import annotations

import functools
import importlib
import inspect
import os
import string
import sys
import traceback
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

from holdfast.cli import exit_codes
from holdfast.cli.output import fail, print_warning
from holdfast.once.function import CLIENT_ATTRIBUTE, ONCE_ATTRIBUTE, OnceFunction, unwrap_once
from holdfast.once.restoring import ArgumentsUnavailable, restore_calls
from holdfast.payments.function import PaymentFunction
from holdfast.runtime.functions import signature_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from types import ModuleType

    from holdfast.contrib.django import ProcessHooks

ENV_DJANGO_SETTINGS: Final = "DJANGO_SETTINGS_MODULE"


@dataclass(frozen=True, slots=True)
class FoundFunction:
    """A `once` handler, method or Celery task found in an application's module, together with its name in that module."""

    name: str
    decorated: Any
    once: OnceFunction

    @property
    def bound_to(self) -> tuple[object, ...]:
        """A tuple with the instance that the method is bound to, or an empty tuple for a plain function."""
        return (self.decorated.__self__,) if inspect.ismethod(self.decorated) else ()

    @property
    def needs_instance(self) -> bool:
        """Whether the function is an unbound method, which cannot be called without an instance."""
        first = next(iter(signature_of(self.once.body).parameters), None)
        return first == "self" and not self.bound_to


def load_django_hooks() -> ProcessHooks | None:
    """Return the hooks that set up Django and clean up its connections, or None if DJANGO_SETTINGS_MODULE is not set."""
    if not os.environ.get(ENV_DJANGO_SETTINGS):
        return None
    from holdfast.contrib.django import ProcessHooks

    return ProcessHooks()


def find_functions_by_client(targets: Sequence[str]) -> dict[Any, list[FoundFunction]]:
    """Import the `MODULE[:NAME]` targets. Return the `once` handlers that have `recover`, by client, or exit if there are none."""
    if (directory := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, directory)
    # All imports come first, because a later module may create the Celery app of a shared task.
    modules = [_import_module(each.partition(":")[0]) for each in targets]
    found: dict[tuple[int, ...], FoundFunction] = {}
    for target, module in zip(targets, modules, strict=True):
        usable = [_find_named(target, module)] if ":" in target else _find_in_module(module)
        if not usable:
            print_warning(f"{target} has no `once` handler with recover")
        for each in usable:
            found.setdefault((id(each.once), *map(id, each.bound_to)), each)
    if not found:
        _refuse("there is nothing to reconcile; name the modules that define the functions")
    by_client: dict[Any, list[FoundFunction]] = {}
    for each in found.values():
        try:
            client = getattr(each.decorated, CLIENT_ATTRIBUTE)
        except Exception as error:  # noqa: BLE001 - a task creates its client from the app's settings
            _refuse(f"{each.name} has no client: {error}")
        by_client.setdefault(client, []).append(each)
        _warn_if_calls_cannot_be_rebuilt(each)
        _warn_if_instances_share_keys(each)
    return by_client


def _refuse(message: str) -> NoReturn:
    fail(message, exit_codes.USAGE)


def _import_module(name: str) -> ModuleType:
    if name.endswith(".py") or not all(part.isidentifier() for part in name.split(".")):
        _refuse(f"{name!r} is not a module name; write it as in an import, such as shop.payments")
    try:
        # The top package may name Django's settings, as it does in a project with Celery.
        for each in (name.partition(".")[0], name):
            if (django := load_django_hooks()) is not None:
                django.set_up()
            module = importlib.import_module(each)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - whatever the application raises
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            _refuse(
                f"cannot import {name}: {error}; run this in the project's directory, or set PYTHONPATH"
            )
        is_django = type(error).__module__.startswith("django.")
        hint = f"\nCheck that {ENV_DJANGO_SETTINGS} names the settings." if is_django else ""
        _refuse(f"cannot import {name}:\n{traceback.format_exc().rstrip()}{hint}")
    return module


def _inspect_value(name: str, value: object) -> FoundFunction | None:
    decorated = unwrap_once(value) if callable(value) else None
    once = getattr(decorated, ONCE_ATTRIBUTE, None)
    return FoundFunction(name, decorated, once) if isinstance(once, OnceFunction) else None


def _find_named(target: str, module: ModuleType) -> FoundFunction:
    try:
        path = target.partition(":")[2].split(".")
        found = _inspect_value(target, functools.reduce(getattr, path, module))
    except Exception as error:  # noqa: BLE001 - a lazy task checks its options now
        _refuse(f"cannot load {target}: {type(error).__name__}: {error}")
    if found is None:
        _refuse(f"{target} is not a `once` handler; a decorator above it must use functools.wraps")
    if (reason := _find_reason_to_skip(found)) is not None:
        _refuse(f"{target} {reason}")
    return found


def _find_in_module(module: ModuleType) -> list[FoundFunction]:
    found = []
    for name, value in _iterate_members(module):
        try:
            each = _inspect_value(name, value)
        except RuntimeError:  # a proxy outside of its context, such as Flask's `request`
            continue
        except Exception as error:  # noqa: BLE001 - a lazy task checks its options now
            print_warning(f"{name} is skipped: {type(error).__name__}: {error}")
            continue
        if each is not None:
            found.append(each)
    usable = [each for each in found if _find_reason_to_skip(each) is None]
    for each in found:
        if all(each.once is not other.once for other in usable):
            print_warning(f"{each.name} is skipped: it {_find_reason_to_skip(each)}")
    return usable


def _iterate_members(module: ModuleType) -> Iterator[tuple[str, object]]:
    """Yield (name, value) for each global of `module` and each `once` method of those globals, without evaluating properties."""
    for name, value in list(vars(module).items()):
        yield f"{module.__name__}:{name}", value
        owner = value if issubclass(type(value), type) else type(value)
        members = {key: each for base in owner.__mro__[::-1] for key, each in vars(base).items()}
        for key, member in members.items():
            function = member.__func__ if type(member) in (staticmethod, classmethod) else member
            if inspect.isfunction(function) and hasattr(function, ONCE_ATTRIBUTE):
                yield f"{module.__name__}:{name}.{key}", getattr(value, key)


def _find_reason_to_skip(found: FoundFunction) -> str | None:
    if not found.once.has_recover:
        return "has no recover, so nothing can look up its work"
    if found.needs_instance:
        return "is a method; name it through an instance, as in MODULE:service.collect"
    return None


def _warn_if_instances_share_keys(found: FoundFunction) -> None:
    once = found.once
    is_told_apart = "{self" in once.key_template or once.is_compared("self")
    is_method = "self" in signature_of(once.body).parameters
    if isinstance(once, PaymentFunction) and is_method and not is_told_apart:
        print_warning(
            f"{found.name} also gets the keys of other instances, and would charge again if their provider account "
            "differs; in that case name the account in the key, as in {self.account}"
        )


def _warn_if_calls_cannot_be_rebuilt(found: FoundFunction) -> None:
    if found.once.is_keeping:
        return
    pieces = string.Formatter().parse(found.once.key_template)
    sample_key = "".join(text + ("" if path is None else "1") for text, path, _, _ in pieces)
    try:
        restore_calls([(found.once, found.bound_to)], sample_key, None)
    except ArgumentsUnavailable:
        print_warning(
            f"{found.name} keeps no arguments, and its key does not give them all, so its keys will stay in doubt; "
            "set keep=True (once_keep=True for a Celery task)"
        )
