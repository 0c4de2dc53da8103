"""The model of callers and of the guard, which both kinds of programs use.

A caller is a task, or else a thread's job. A pool's job also counts as the earlier jobs whose context it has inherited.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from .actors import Carrier

if TYPE_CHECKING:
    from collections.abc import Iterable

    from .actors import Route


@dataclass(eq=False)
class Caller:
    lacks: set[object] = field(default_factory=set)
    """The keys and lock objects for which its last acquire has failed, and the keys whose lock it has itself released."""


class Origin(NamedTuple):
    """The callers of one call."""

    own: tuple[Caller, ...]
    """Two, if a job runs a method that a task has looked up."""
    earlier: tuple[Caller, ...] = ()
    """The jobs whose context it has inherited, newest first."""

    def has_made(self, acquire: Origin) -> bool:
        return any(caller in acquire.own for caller in self.own + self.earlier)

    def is_kept_from(self, acquire: Origin, names: Iterable[object]) -> bool:
        """Return whether the guard keeps this call from the lock of `acquire`, which it calls by `names`."""
        for caller in self.own + self.earlier:
            if caller in acquire.own:
                return False
            if not caller.lacks.isdisjoint(names):
                return True
        return False

    def note_acquire(self, names: Iterable[object], *, is_granted: bool) -> None:
        for caller in self.own:
            (caller.lacks.difference_update if is_granted else caller.lacks.update)(names)

    def note_release(self, acquire: Origin, keys: Iterable[str]) -> None:
        """Record that this call has released the `acquire_lock` of `acquire`."""
        if self.has_made(acquire):
            for caller in self.own + acquire.own:
                caller.lacks.update(keys)


class Callers:
    """The callers of one program."""

    def __init__(self) -> None:
        self._actors: dict[str, Caller] = defaultdict(Caller)
        self._jobs_in_context: dict[str, tuple[Caller, ...]] = defaultdict(tuple)

    def begin_call(self, actor: str, route: Route) -> Origin:
        """Return the origin of a call that `actor` makes through `route`."""
        itself = self._actors[actor]
        if not route.changes_thread:
            return Origin((Caller() if route.is_wrapped and route.starts_task else itself,))
        job, earlier = Caller(), self._jobs_in_context[actor]
        if route.carrier is Carrier.SYNC_TO_ASYNC:  # it carries the job's context back
            self._jobs_in_context[actor] = (job, *earlier)
        elif route.carrier is not Carrier.TO_THREAD:  # another thread, or none of the context
            earlier = ()
        return Origin((job,) if route.is_wrapped else (job, itself), earlier)
