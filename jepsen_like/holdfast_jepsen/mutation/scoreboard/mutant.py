"""`Mutant`, the one form in which the scoreboard defines and installs a deliberate bug."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any
from unittest import mock

from holdfast_jepsen.sim.options import RunOptions

if TYPE_CHECKING:
    from collections.abc import Iterator


class Mutant:
    """A named, deliberate bug that simulated runs must detect, or else a named test.

    Attributes:
        weakens: The guarantee, the fix to pysyncobj, or the area that the bug affects.
        patches: The (owner, attribute, value) of each replacement that makes up the bug.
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
        """Apply the patches for the duration of a `with` block. Raise `AttributeError` if one no longer fits the product."""
        with contextlib.ExitStack() as stack:
            for patch in self.patches:
                stack.enter_context(mock.patch.object(*patch))
            yield

    def run_options(self) -> RunOptions:
        """Return new options for a run that has the bug, and is likely to expose it."""
        return RunOptions(
            around=self.applied if self.patches else contextlib.nullcontext, **self.options
        )
