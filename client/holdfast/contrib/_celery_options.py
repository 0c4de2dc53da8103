"""The warning about misnamed options of a Celery task.

Celery turns every option of `@app.task` into an attribute, so it accepts any name, and `once_lock=` silently takes no lock. An
application may have attributes of its own, though. So a name is reported only if it resembles an option of Holdfast, and nothing
shows that the application uses it.
"""

from __future__ import annotations

import difflib
import inspect
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final

from holdfast.once import OnceKeywords
from holdfast.options import LockKeywords
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

SIMILARITY_MIN: Final = 0.8
"""How similar a word must be to an option, as `difflib` measures it, to count as a misspelling."""

_PREFIXES: Final = ("lock_", "once_")
_ONCE_OPTIONS: Final = frozenset(OnceKeywords.__annotations__)
_LOCK_OPTIONS: Final = frozenset(LockKeywords.__annotations__)
_OPTIONS_OF_OTHER_LOCKS: Final = {
    "timeout": "write lock_max_hold for how long the lock may be held, or lock_wait for how long to wait for it",
    "blocking": "write lock_wait",
    "blocking_timeout": "write lock_wait",
    "wait_timeout": "write lock_wait",
}
_DISTINCTIVE_OPTIONS: Final = frozenset(
    {"max_hold", "no_effect", "on_at_risk", "on_unclean", "progress_within", "recover"}
)
"""The options that are evidently Holdfast's even without a prefix, unlike `wait` or `limit`."""


def warn_of_misnamed_options(task: type, holdfast_base: type) -> None:
    """Log one warning that lists the attributes of `task` which are meant as options of `holdfast_base`, but have no effect."""
    options = [name for name in dir(holdfast_base) if name.startswith(_PREFIXES)]
    own_classes = [each for each in task.__mro__ if each not in holdfast_base.__mro__]
    used = {name for each in own_classes for name in _iterate_used_names(each)}
    # A base class that knows nothing of Holdfast declares attributes for itself.
    used.update(
        name for each in own_classes if not issubclass(each, holdfast_base) for name in vars(each)
    )
    given = {name: value for each in own_classes[::-1] for name, value in vars(each).items()}
    mistakes = [
        f"{name} ({remedy})"
        for name, value in given.items()
        if name not in used and name not in options and not _is_method(name, value)
        if (remedy := _find_remedy(name, value, options)) is not None
    ]
    if mistakes:
        message = "the task %s has options that %s ignores: %s"
        log.warning(
            message, getattr(task, "name", None), holdfast_base.__name__, "; ".join(mistakes)
        )


def _find_remedy(name: str, value: object, options: Sequence[str]) -> str | None:
    """Return what to write instead of the attribute `name`, or None if it does not seem to be meant for Holdfast."""
    option_by_word = {_remove_prefix(each): each for each in options}
    word = _remove_prefix(name)
    if word == name and not _is_distinctive(name, value):
        return None
    if name == "once_lock":
        return "write lock"
    if word in option_by_word:
        return f"write {option_by_word[word]}"
    if word in _OPTIONS_OF_OTHER_LOCKS:
        return _OPTIONS_OF_OTHER_LOCKS[word]
    if word in ("limit", "mode", "shared"):
        return (
            "a task's lock is exclusive; call client_of(app).semaphore or .shared inside the task"
        )
    if word in _LOCK_OPTIONS:
        return f"a task has no such option; pass {word}= to client_of(app).lock inside the task"
    if word in _ONCE_OPTIONS:
        return f"use base=OnceTask with once_{word}"
    if word == "when_held":
        return "a OnceTask whose key is held is always requeued"
    for known, option in option_by_word.items():
        is_similar = difflib.SequenceMatcher(None, word, known).ratio() >= SIMILARITY_MIN
        if is_similar or sorted(word) == sorted(known):
            return f"write {option}"
    return None


def _remove_prefix(name: str) -> str:
    return name.partition("_")[2] if name.startswith(_PREFIXES) else name


def _is_distinctive(name: str, value: object) -> bool:
    if name == "transaction":
        return type(value).__module__.startswith("sqlalchemy.")
    return name in _DISTINCTIVE_OPTIONS


def _is_method(name: str, value: Any) -> bool:
    """Return whether `value` is a method or property that a class body defines, as opposed to a function given as an option."""
    if type(value) is not FunctionType:
        return hasattr(type(value), "__get__")
    scope, _, own_name = value.__qualname__.rpartition(".")
    return own_name == name and scope != "" and not scope.endswith("<locals>")


def _iterate_used_names(cls: type) -> Iterator[str]:
    """Yield the attribute names and the strings that the methods of `cls` mention. The task's body is the method `run`."""
    for name, value in vars(cls).items():
        member = getattr(cls, name) if name in ("run", "__call__") else value  # these have hooks
        # `isinstance` would evaluate a lazy object, such as another task.
        if type(member) in (staticmethod, classmethod):
            member = member.__func__
        elif type(member) is property:
            member = member.fget
        if type(member) is FunctionType:
            yield from _iterate_names_in(member.__code__)
            yield from _iterate_names_in(getattr(inspect.unwrap(member), "__code__", None))


def _iterate_names_in(constant: object) -> Iterator[str]:
    if isinstance(constant, str):
        yield constant  # as in `getattr(self, "lock_timeout", None)`
    elif isinstance(constant, CodeType):
        yield from constant.co_names
        for each in constant.co_consts:
            yield from _iterate_names_in(each)
