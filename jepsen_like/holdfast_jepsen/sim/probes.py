"""Counts how often a simulated run reaches the rare situations on which safety depends.

A checker says nothing about code that was never executed. So `sim.reach` defines a probe, a counter with a condition, for each such
situation, and a batch of seeds that misses one has the verdict `unknown`. The idea is that of FoundationDB's code probes, but the
product's source contains none: each probe wraps one function of the product while a simulation runs.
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
    """A coverage counter for one rare situation, which is detected by wrapping one function of the product.

    The predicates `before` and `after` decide whether a call counts. They must have no side effects.
    """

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
    """Wrap the functions that `probes` name for the duration of the context, and yield a counter of the rare situations reached."""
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
