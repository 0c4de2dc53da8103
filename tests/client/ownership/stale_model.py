"""The model of `stale_programs.py`: whose lock is live, and which workers the client must recognize.

Safety needs no recognition: only the release of its own worker ends the live lock, and only that worker gets its fence.
Recognition decides what the live lock's worker may demand. The model lists the evidence that must suffice.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .actors import EXECUTORS, Carrier, Host
from .properties import Exemption
from .stale_programs import Action, KeyObject

if TYPE_CHECKING:
    from collections import Counter

    from .actors import Route
    from .stale_programs import Style


@dataclass(eq=False)
class Worker:
    name: str
    style: Style
    key: str
    """The worker's own key object."""
    grants: list[Any] = field(default_factory=list)
    """The grants that it has not released, oldest first."""
    acquires: int = 0
    may_have_released: bool = False
    """Whether an ambiguous release has come since it began."""
    has_ended: bool = False
    has_ended_knowably: bool = False
    """Whether the client can tell that its lost locks will never be released."""

    @property
    def acquires_itself(self) -> bool:
        """Whether its own task or thread calls `acquire_lock`, rather than a wrapper."""
        return not self.style.acquire.is_wrapped

    @property
    def is_plain(self) -> bool:
        return self.style.acquire.is_direct and self.style.release.is_direct


class StaleModel:
    def __init__(self, host: Host, reached: Counter[object]) -> None:
        self._host = host
        self._reached = reached
        self.workers: list[Worker] = []
        self.live: Any = None
        """The grant that the store holds."""
        self.is_live_released = False
        """Whether its worker has released the live lock, which an exemption keeps held."""
        self.is_release_ignored = False
        self._unnoticed: list[Any] = []
        self._last_pool_calls: dict[Carrier, Worker] = {}

    def has_live_lock(self, worker: Worker) -> bool:
        return any(grant is self.live for grant in worker.grants)

    def list_stale_workers(self) -> list[Worker]:
        """Return the workers whose lost locks the client may still count."""
        return [
            worker
            for worker in self.workers
            if not worker.has_ended_knowably
            and any(grant is not self.live for grant in worker.grants)
        ]

    def list_candidates(self, action: Action) -> list[Worker]:
        """Return the workers for which `action` is possible."""
        workers = [worker for worker in self.workers if not worker.has_ended]
        stale = [worker for worker in workers if worker.grants and not self.has_live_lock(worker)]
        match action:
            case Action.RELEASE_AGAIN:
                # The manual asks for one release after each True. Only a direct caller is protected from a further one.
                return [worker for worker in workers if worker.is_plain and not worker.grants]
            case Action.RETRY:
                return [worker for worker in stale if worker.is_plain]
            case Action.END:
                return stale
        return [worker for worker in workers if worker.grants]

    @property
    def has_unnoticed_loss(self) -> bool:
        return bool(self._unnoticed)

    # -- evidence

    def _is_known_by_task(self, worker: Worker, route: Route) -> bool:
        return self._host is not Host.THREADS and worker.acquires_itself and not route.is_wrapped

    def _is_known_by_context(self, worker: Worker, route: Route) -> bool:
        acquire = worker.style.acquire
        is_in_own_context = acquire.is_direct or acquire.carrier is Carrier.SYNC_TO_ASYNC
        return is_in_own_context and route.carrier not in EXECUTORS

    def _is_known(self, worker: Worker, route: Route) -> bool:
        return self._is_known_by_task(worker, route) or self._is_known_by_context(worker, route)

    def must_get_grant(self, worker: Worker, route: Route) -> bool:
        """Return whether `grant_of` must give the worker the live grant."""
        return self.has_live_lock(worker) and self._is_known(worker, route)

    def _is_ignored_by_pool_thread(self, worker: Worker) -> bool:
        style = worker.style
        last_caller = self._last_pool_calls.get(style.release.carrier, worker)
        return last_caller is not worker and style.key_object is not KeyObject.OWN

    # -- events

    def acquire(self, worker: Worker, grant: Any) -> None:
        """Record an `acquire_lock`, which was refused if `grant` is None."""
        worker.acquires += 1
        if worker.style.acquire.carrier in EXECUTORS:
            self._last_pool_calls[worker.style.acquire.carrier] = worker
        if grant is None:
            return
        stale_workers = self.list_stale_workers()
        self._reached["a successor beside an unnoticed loss"] += self.has_unnoticed_loss
        self._reached["a successor beside two stale workers"] += len(stale_workers) > 1
        self._reached[Exemption.OWN_SUCCESSOR] += worker in stale_workers
        worker.grants.append(grant)
        self.live = grant

    def lose(self) -> None:
        self._unnoticed.append(self.live)
        self.forget_live_lock()

    def notice_losses(self) -> None:
        self._unnoticed.clear()

    def forget_live_lock(self) -> None:
        self.live = None
        self.is_live_released = False
        self.is_release_ignored = False

    def end(self, worker: Worker) -> None:
        worker.has_ended = True
        is_noticed = not any(lost is grant for lost in self._unnoticed for grant in worker.grants)
        if worker.may_have_released:
            self._reached[Exemption.END_AFTER_AMBIGUOUS_RELEASE] += 1
        else:
            worker.has_ended_knowably = worker.acquires_itself and is_noticed

    def release(self, worker: Worker) -> bool:
        """Record that a worker releases its newest lock. Return whether the key must be free afterwards."""
        style = worker.style
        is_live = self.has_live_lock(worker)
        worker.grants.pop()
        is_by_key = not style.releases_by_grant
        has_own_key_object = style.key_object is KeyObject.OWN and worker.acquires == 1
        if is_by_key and not has_own_key_object and not self._is_known(worker, style.release):
            for each in self.workers:
                each.may_have_released = True
        if not is_live:
            self._reached["a stale worker releases beside a live lock"] += self.live is not None
            is_last = self.is_live_released and not self.list_stale_workers()
            self._reached["the last stale worker frees a released successor"] += is_last
            if is_last and is_by_key and self._is_ignored_by_pool_thread(worker):
                self.is_release_ignored = True
            return is_last and not self.is_release_ignored
        self.is_live_released = True
        is_ignored = self._is_ignored_by_pool_thread(worker)
        if style.release.carrier in EXECUTORS and style.acquire.changes_thread:
            self._last_pool_calls[style.release.carrier] = worker
        if not is_by_key or self._is_known(worker, style.release):
            self._reached["a successor is known by its task or context"] += is_by_key and bool(
                self.list_stale_workers()
            )
            return True
        if has_own_key_object:
            self._reached["a successor is known by its key object"] += bool(
                self.list_stale_workers()
            )
            return True
        if is_ignored:
            self._reached[Exemption.KEY_AFTER_OTHER_CALL] += 1
            self.is_release_ignored = True
            return False
        if self.list_stale_workers():
            self._reached[Exemption.AMBIGUOUS_SUCCESSOR] += 1
            return False
        self._reached["a stale worker's end lets its successor release"] += any(
            each.has_ended_knowably for each in self.workers
        )
        return True
