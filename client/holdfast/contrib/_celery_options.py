"""The refusal of Celery tasks whose options for Holdfast would have no effect.

Celery turns every option of `@app.task` into an attribute, so it accepts any name, and neither `once_lock=` nor a `lock=`
without `base=` would take a lock. An application may have attributes of its own, though. So a name is refused only if it resembles
an option of Holdfast, and nothing shows that the application uses it.

These names are checked when Celery binds the task, and when a worker starts:

* `lock_` or `once_` before `timeout`, `blocking`, a misspelled option, or an option that the task lacks or spells differently;
* a key template under a name such as `locks` or `lock_key`;
* a distinctive option without its prefix, such as `max_hold`, `recover`, or `transaction` with a session.

A name counts as used if it is a method or property, if the task's function or one of its methods mentions it, or if a base class
that does not derive from Holdfast's declares it.
"""

from __future__ import annotations

import difflib
import dis
import inspect
import re
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final

from celery.exceptions import ImproperlyConfigured

from holdfast.locks.options import LockKeywords
from holdfast.once import OnceKeywords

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
_KEY_OPTIONS: Final = {"once": "OnceTask", "lock": "LockedTask"}
"""The options that name a key, each with the base class that it needs. `OnceTask` takes both."""
_TEMPLATE_FIELD: Final = re.compile(r"\{[^{}]+\}")
_OTHER_WORDS_FOR_LOCK: Final = frozenset({"lock_key", "lock_keys", "lock_name", "lock_template"})


def refuse_key_without_base(task: type) -> None:
    """Raise `ImproperlyConfigured` if `task`, which has no base of Holdfast, has a `once` or `lock` key that nothing reads."""
    for name, base in _KEY_OPTIONS.items():
        is_declared = any(name in vars(each) for each in task.__mro__[1:])
        if is_declared or not _list_strings(vars(task).get(name)):
            continue
        if not any(
            _reads_attribute(code, name) for each in task.__mro__ for code in _iterate_code(each)
        ):
            raise ImproperlyConfigured(
                f"the task {getattr(task, 'name', None)} has {name}=, but would run without a lock; pass base={base}. "
                f"If `{name}` is not meant for Holdfast, declare it in the task's base class"
            )


def refuse_misnamed_options(task: type, holdfast_base: type) -> None:
    """Raise `ImproperlyConfigured` if attributes of `task` are meant as options of `holdfast_base`, but have no effect."""
    options = [name for name in dir(holdfast_base) if name.startswith(_PREFIXES)]
    own_classes = [each for each in task.__mro__ if each not in holdfast_base.__mro__]
    used = {
        name
        for each in own_classes
        for code in _iterate_code(each)
        for name in _list_names_in(code)
    }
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
        raise ImproperlyConfigured(
            f"the task {getattr(task, 'name', None)} has options that {holdfast_base.__name__} does not know: "
            f"{'; '.join(mistakes)}. Declare an attribute of your own in a base class that derives only from celery.Task"
        )


def _find_remedy(name: str, value: object, options: Sequence[str]) -> str | None:
    """Return what to write instead of the attribute `name`, or None if it does not seem to be meant for Holdfast."""
    if _is_misnamed_lock(name, value):
        return "write lock"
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
        if _is_similar(word, known):
            return f"write {option}"
    return None


def _is_similar(word: str, known: str) -> bool:
    return difflib.SequenceMatcher(None, word, known).ratio() >= SIMILARITY_MIN or sorted(
        word
    ) == sorted(known)


def _is_misnamed_lock(name: str, value: object) -> bool:
    """Return whether a key template stands under a name such as `locks` or `lock_key`. `block` and `clock` are other words."""
    is_misspelled = name != "lock" and name.startswith("l") and _is_similar(name, "lock")
    is_like_lock = is_misspelled or name in _OTHER_WORDS_FOR_LOCK
    return is_like_lock and any(map(_TEMPLATE_FIELD.search, _list_strings(value)))


def _list_strings(value: Any) -> list[str]:
    # `isinstance` would evaluate a lazy object.
    parts = value if type(value) in (list, tuple) else [value]
    return [each for each in parts if issubclass(type(each), str)]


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


def _iterate_code(cls: type) -> Iterator[CodeType]:
    """Yield the code of the methods of `cls`, and of the functions in them. The task's body is the method `run`."""
    for name, value in vars(cls).items():
        member = getattr(cls, name) if name in ("run", "__call__") else value  # these have hooks
        # `isinstance` would evaluate a lazy object, such as another task.
        if type(member) in (staticmethod, classmethod):
            member = member.__func__
        elif type(member) is property:
            member = member.fget
        if type(member) is FunctionType:
            yield from _iterate_nested_code(member.__code__)
            yield from _iterate_nested_code(getattr(inspect.unwrap(member), "__code__", None))


def _iterate_nested_code(constant: object) -> Iterator[CodeType]:
    if isinstance(constant, CodeType):
        yield constant
        for each in constant.co_consts:
            yield from _iterate_nested_code(each)


def _list_names_in(code: CodeType) -> list[str]:
    """Return the attribute names and the strings, as in `getattr(self, "lock_timeout", None)`, that `code` mentions."""
    return [*code.co_names, *(each for each in code.co_consts if isinstance(each, str))]


def _reads_attribute(code: CodeType, name: str) -> bool:
    """Return whether `code` may read an attribute as a value, as in `self.lock`. A call such as `client.lock(...)` does not."""
    if name in code.co_consts:
        return True
    return name in code.co_names and any(
        each.opname == "LOAD_ATTR" and each.argrepr == name  # that of a method has a suffix
        for each in dis.get_instructions(code)
    )
