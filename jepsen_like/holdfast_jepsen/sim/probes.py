"""Counts how often a run meets the rare situations on which safety depends.

A checker says nothing about code that never ran. So `sim.reach` lists these situations as probes, and a batch of seeds that misses
one has the verdict `unknown`. The idea is that of FoundationDB's code probes, but the product contains none: for the duration of a
run, a probe wraps one of its functions.
"""

from __future__ import annotations

import contextlib
import functools
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from unittest import mock

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


@dataclass(frozen=True, slots=True)
class Probe:
    """One rare situation, which is recognized at the calls of one function. Its conditions must change nothing."""

    situation: str
    """A short description, under which the situation is counted."""
    owner: Any
    """The class, or the module in which callers look the function up."""
    function: str
    before: Callable[..., object] | None = None
    """A condition on the arguments, evaluated before the call."""
    after: Callable[..., object] | None = None
    """A condition on the result, followed by the arguments, evaluated when the call has returned."""


@contextlib.contextmanager
def count_situations(probes: Iterable[Probe]) -> Iterator[Counter[str]]:
    """Install the probes for the duration of the context, and yield the number of times that each situation was met."""
    counts: Counter[str] = Counter()
    with contextlib.ExitStack() as stack:
        for probe in probes:
            wrapper = _wrap(vars(probe.owner)[probe.function], probe, counts)
            stack.enter_context(mock.patch.object(probe.owner, probe.function, wrapper))
        yield counts


def _wrap(function: Callable[..., Any], probe: Probe, counts: Counter[str]) -> Callable[..., Any]:
    situation, before, after = probe.situation, probe.before, probe.after

    @functools.wraps(function)
    def probed(*args: Any, **kwargs: Any) -> Any:
        applies = before is None or before(*args, **kwargs)
        if applies and after is None:
            counts[situation] += 1
        result = function(*args, **kwargs)
        if applies and after is not None and after(result, *args, **kwargs):
            counts[situation] += 1
        return result

    return probed
