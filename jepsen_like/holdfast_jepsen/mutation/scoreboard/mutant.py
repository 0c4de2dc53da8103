"""`Mutant`, the one form in which the scoreboard defines and installs a deliberate bug."""

from __future__ import annotations

import contextlib
import functools
import inspect
import textwrap
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

from holdfast_jepsen.sim.options import RunOptions

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class Edit(NamedTuple):
    """A mistake inside a function: the one occurrence of `correct` in its source becomes `mistake`."""

    correct: str
    mistake: str


@functools.cache
def edit_function(function: Callable[..., Any], edit: Edit) -> Any:
    """Return an edited copy of a function that does not use `super()`. Raise `LookupError` if the edit no longer fits."""
    source = textwrap.dedent(inspect.getsource(function))
    if (count := source.count(edit.correct)) != 1:
        raise LookupError(f"{function.__qualname__} has {edit.correct!r} {count} times, not once")
    defined: dict[str, Any] = {}
    exec(source.replace(*edit), function.__globals__, defined)  # noqa: S102 - the product's source
    return defined[function.__name__]


class Mutant:
    """A named, deliberate bug that simulated runs must detect, or else a named test.

    Attributes:
        weakens: The guarantee, the fix to pysyncobj, or the area that the bug affects.
        patches: The (owner, attribute, value) of each replacement that makes up the bug. The value may be an `Edit`.
        test: The id of the test that must fail, for a bug that simulated runs rarely expose.
        errors: The names of the exceptions with which that test may fail, beside a failed assertion.
        options: The fields of `RunOptions` for the runs that expose the bug.
    """

    def __init__(
        self,
        name: str,
        description: str,
        *patches: tuple[Any, str, Any],
        weakens: str,
        test: str = "",
        errors: tuple[str, ...] = (),
        **options: Any,
    ) -> None:
        self.name, self.description, self.weakens = name, description, weakens
        self.patches, self.options = patches, options
        self.test, self.errors = test, errors

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Apply the patches for the duration of a `with` block."""
        with contextlib.ExitStack() as stack:
            for owner, name, change in self.patches:
                original = inspect.unwrap(vars(owner)[name])
                value = edit_function(original, change) if isinstance(change, Edit) else change
                stack.enter_context(mock.patch.object(owner, name, value))
            yield

    def run_options(self) -> RunOptions:
        """Return new options for a run that has the bug, and is likely to expose it."""
        return RunOptions(
            around=self.applied if self.patches else contextlib.nullcontext, **self.options
        )
