"""A pytest plugin that runs the tests under the mutant named by the environment variable `HOLDFAST_MUTANT`, if it is set.

Only a failed assertion, or an exception that the mutant lists, kills the mutant. Any other error means that the test is broken.
"""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING, Any

import pytest

from holdfast_jepsen.mutation.scoreboard.unit_tested_mutants import (
    MUTANT_VARIABLE,
    UNIT_TESTED_MUTANTS,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

ASSERTIONS = (AssertionError, pytest.fail.Exception)
BROKEN_STATUS = 70
"""The exit status if a test raises an unexpected exception. pytest's own statuses are 0 to 5."""
name = os.environ.get(MUTANT_VARIABLE)
mutant = {each.name: each for each in UNIT_TESTED_MUTANTS}[name] if name else None
patches = contextlib.ExitStack()  # keep the reference: garbage collection would undo the patches
broken: list[str] = []


def pytest_load_initial_conftests() -> None:
    """Apply the mutant. A misfit is a usage error, because any other exception would exit with the status of a failed test."""
    if mutant is not None:
        try:
            patches.enter_context(mutant.applied())
        except LookupError as error:
            raise pytest.UsageError(f"{name} no longer fits the product: {error}") from error


def is_kill(error: BaseException, errors: Sequence[str] = ()) -> bool:
    """Return whether a test's exception kills the mutant: an assertion, a type named in `errors`, or a group of only those."""
    if isinstance(error, BaseExceptionGroup):
        return all(is_kill(each, errors) for each in error.exceptions)
    return isinstance(error, ASSERTIONS) or type(error).__name__ in errors


def pytest_exception_interact(call: pytest.CallInfo[Any]) -> None:
    """Record a test that failed with an exception that does not count as killing the mutant."""
    errors = mutant.errors if mutant else ()
    if call.excinfo is not None and not is_kill(call.excinfo.value, errors):
        broken.append(repr(call.excinfo.value))


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Set pytest's exit status to `BROKEN_STATUS` if any test failed with an unexpected exception."""
    if broken:
        session.exitstatus = BROKEN_STATUS
