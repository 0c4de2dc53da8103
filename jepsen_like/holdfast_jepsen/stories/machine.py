"""The rules of a story, and the checks that it must pass.

Nodes and clients run the product's code with its shipped periods, including HTTP and the transport between nodes. Only the leases
are short. Each rule starts something and lets `step_ms` pass, and the simulator's online checkers judge every event. `teardown`
heals the cluster, requires that every call returns and every event arrives, and runs the checkers of the history.

Every rule works in every state, and takes no time if it has nothing to do, so that shrinking can delete any needless line.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import sys
from typing import TYPE_CHECKING, Any, Final

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from holdfast_jepsen.history.violations import format_violation, sort_by_time
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim import sizes
from holdfast_jepsen.sim.checker.progress import ProgressChecker
from holdfast_jepsen.sim.cluster import Cluster
from holdfast_jepsen.sim.net.http_stack import simulated_sockets
from holdfast_jepsen.sim.node.scrub import simulated_scrub
from holdfast_jepsen.sim.node.server import NodeSettings
from holdfast_jepsen.sim.node.stream_engine import StreamEngine
from holdfast_jepsen.sim.options import RunOptions
from holdfast_jepsen.sim.run import silence_logs
from holdfast_jepsen.sim.verdict import FinalCheck, check_cluster
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.stories.worker import StoryWorker
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import ledger
from holdfast_jepsen.workload.once import PAYMENT
from holdfast_jepsen.workload.once.worker import shorten_payment_waits
from holdfast_jepsen.workload.parameters import WorkloadParameters

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast_jepsen.history.payments import Order
    from holdfast_jepsen.sim.node.server import Server

STEP_MS: Final = st.sampled_from((10, 10, 1))
"""The time that passes after each step. A healthy cluster answers within the first; after the second, a request is in flight."""
RECOVERY_TIMEOUT: Final = 20 * SECOND
"""The time after the last fault in which calls must return and events must arrive. It covers a wait, a timeout and an election."""
TTL_MS: Final = 1_000
MIX: Final = WorkloadParameters(
    PAYMENT, clients=0, keys=("a", "b"), ttl_ms=(TTL_MS, TTL_MS), waits_ms=(3_000,), shared=0.5
)
"""The keys are also the customers of the payments, so locks and payments contend."""
WORKER_NAMES: Final = ("ann", "bob", "eve")
WORKERS: Final = st.sampled_from(WORKER_NAMES)
NODE_ROLES: Final = ("leader", "follower", "all nodes")
TARGETS: Final = st.sampled_from(
    (*3 * ("holder",), "leader", "follower", *NODE_ROLES, *WORKER_NAMES)
)
"""What a fault may hit, with repeats as weights. "holder" is the first worker that holds a lock."""
FAULTS_MAX: Final = 2
"""The number of faults at one time in a generated story. With more, most stories would happen on a cluster without a quorum."""
OUTAGE_SECONDS: Final = 7
"""A duration beyond the clients' timeouts and the limit of `sim.checker.progress`."""
SECONDS: Final = st.sampled_from((0.3, 0.9, 2, OUTAGE_SECONDS))
"""The shorter durations lie around those of an election and a lease."""


class StoryFailed(AssertionError):
    """Raised when a story breaks a guarantee, or when a checker cannot judge it."""


def _raise_earliest(violations: list[str]) -> None:
    if violations:
        raise StoryFailed(format_violation(sort_by_time(violations)[0]))


def _stop_on_failure(step: Callable[..., None]) -> Callable[..., None]:
    """End the simulation if `step` raises, because a pasted story then never reaches its `teardown`."""

    @functools.wraps(step)
    def run(self: Story, *args: object, **named: object) -> None:
        try:
            step(self, *args, **named)
        except BaseException:
            self._stop()
            raise

    return run


def _story_rule(**strategies: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare a Hypothesis rule whose failure ends the simulation."""
    declare: Any = rule(**strategies)
    return lambda step: declare(_stop_on_failure(step))


class Story(RuleBasedStateMachine):
    """A simulated cluster with three workers. The same calls always have the same result.

    Args:
        mutant: The run options of a scoreboard mutant. Only its bug is used, and neither its faults nor its workload.
    """

    def __init__(self, mutant: RunOptions | None = None) -> None:
        super().__init__()
        self._mutant = mutant or RunOptions()
        self._stack = contextlib.ExitStack()
        self._is_running = False
        self._unhealed = 0
        """The number of partitions and crashes of nodes since the last `heal`."""
        self._workers: dict[str, StoryWorker] = {}
        self._worker_starts = 0
        self._orders: dict[int, Order] = {}
        self._progress: ProgressChecker | None = None

    @initialize(nodes=st.sampled_from((3, 3, 3, 5)), seed=st.integers(0, 99), step_ms=STEP_MS)
    @_stop_on_failure
    def start(self, nodes: int, seed: int, step_ms: int = 10) -> None:
        """Start the nodes and wait for a leader. The seed decides latencies, clock drift and the provider's answers."""
        self._step_ms = step_ms
        enter, mutant = self._stack.enter_context, self._mutant
        if gc.isenabled():  # finalizers at arbitrary moments would change the story
            gc.disable()
            self._stack.callback(gc.enable)
        patches = simulated_scrub(1), simulated_sockets(), shorten_payment_waits(MIX)
        for patch in (silence_logs(), mutant.around(), *patches):
            enter(patch)
        settings = mutant.settings(NodeSettings(StreamEngine, compact_after=30, compact_keep=5))
        self._world, self._rng = enter(contextlib.closing(World())), Rng(seed, "story")
        self.cluster = cluster = Cluster(
            self._world,
            seed,
            size=nodes,
            settings=settings,
            mix=MIX,
            carry=None,
            client_class=mutant.client_class,
            on_sockets=True,
        )
        services = ledger.create_ledger_services(ledger.FENCED, (), self._rng, ttl_ms=TTL_MS)
        assert services is not None
        assert cluster.payments is not None
        self._ledger = cluster.gateway.ledger_services = services
        self._payments = cluster.payments
        cluster.invariants.model_checker = sizes.create_model_checker(settings.limits, 1)
        cluster.start()
        self._is_running = True
        self._run_while(lambda: ["there is no leader"] if cluster.leader is None else [])

    @_story_rule(
        worker=WORKERS,
        keys=st.sampled_from(("a", "a", "b", "a b")),
        mode=st.sampled_from(("exclusive", "exclusive", "shared")),
        wait=st.sampled_from((0, 5, 5)),
    )
    def acquire(self, worker: str, keys: str, mode: str = "exclusive", wait: int = 0) -> None:
        """Let a worker request a lock on the space-separated keys, and wait for it for up to `wait` seconds."""
        self._find_worker(worker).acquire(tuple(keys.split()), mode, wait * 1000)
        self._advance()

    @precondition(lambda self: any(each.hold_count for each in self._workers.values()))
    @_story_rule(worker=st.sampled_from(("holder", "holder", *WORKER_NAMES)))
    def release(self, worker: str) -> None:
        """Let a worker release its locks."""
        for process in self._find_workers(worker):
            if "lock" in process.open_calls:
                process.release()
                self._advance()

    @precondition(lambda self: any(each.fences for each in self._workers.values()))
    @_story_rule()
    def write(self) -> None:
        """Let every worker write to the ledger with its last fences, even if it has lost or released their locks."""
        for process in self._workers.values():
            if process.fences:
                process.write()
                self._advance()

    @_story_rule(worker=WORKERS)
    def watch(self, worker: str) -> None:
        """Let a worker watch all keys. From the first watch on, events and answers are also due during a fault."""
        if (process := self._find_worker(worker)).events is not None:
            return
        process.watch()
        if self._progress is None:
            self._progress = ProgressChecker(self.cluster)
            self._progress.start()
        self._advance()

    @_story_rule(worker=WORKERS, order=st.integers(1, 2))
    def pay(self, worker: str, order: int) -> None:
        """Deliver an order to a worker's `payment` handler. A repeated number is a duplicate message."""
        if order not in self._orders:
            self._orders[order] = self._payments.backend.queue.create_collect()
        self._find_worker(worker).pay(self._payments.backend, self._orders[order])
        self._advance()

    def _has_room_for_a_fault(self) -> bool:
        paused = sum(each.is_paused and not each.is_dead for each in self._world.actors)
        return bool(self._workers) and self._unhealed + paused < FAULTS_MAX

    @precondition(_has_room_for_a_fault)
    @_story_rule(who=TARGETS, drop=st.sampled_from(("all", "incoming", "outgoing")))
    def partition(self, who: str, drop: str = "all") -> None:
        """Cut nodes or a worker's process off from the other nodes until `heal`. Between nodes, `drop` may select one direction."""
        cluster = self.cluster
        self._unhealed += 1
        for worker in self._find_workers(who):
            cluster.gateway.cut.update((worker.client.name, node) for node in cluster.names)
        for server in self._find_servers(who):
            for peer in (name for name in cluster.names if name != server.name):
                out, back = (server.name, peer), (peer, server.name)
                for link in {"all": (out, back), "incoming": (back,), "outgoing": (out,)}[drop]:
                    cluster.network.block(*link)
        self._advance()

    @precondition(_has_room_for_a_fault)
    @_story_rule(who=TARGETS, power_cut=st.booleans())
    def crash(self, who: str, power_cut: bool = False) -> None:
        """Kill nodes until `heal`, or a worker until its next step. A power cut also loses some of a node's unsynced writes."""
        for worker in self._find_workers(who):
            worker.client.crash()
        self._workers = {name: it for name, it in self._workers.items() if not it.client.is_dead}
        for server in self._find_servers(who):
            self._unhealed += 1
            if power_cut:
                server.lose_power(self._rng)
            else:
                server.kill()
        self._advance()

    @precondition(_has_room_for_a_fault)
    @_story_rule(who=TARGETS, seconds=SECONDS)
    def pause(self, who: str, seconds: float) -> None:
        """Freeze nodes or a worker for `seconds`, while the story goes on."""
        for worker in self._find_workers(who):
            worker.client.actor.pause(int(seconds * SECOND))
        for server in self._find_servers(who):
            server.pause(int(seconds * SECOND))
        self._advance()

    @precondition(lambda self: self._unhealed > 0)
    @_story_rule()
    def heal(self) -> None:
        """End all partitions, and restart the crashed nodes."""
        if self._unhealed:
            self.cluster.heal()
            self._unhealed = 0
            self._advance()

    @precondition(lambda self: bool(self._workers))
    @_story_rule(seconds=SECONDS)
    def wait(self, seconds: float) -> None:
        """Let time pass."""
        self._advance(seconds)

    @_stop_on_failure
    def teardown(self) -> None:
        """Heal any remaining fault after `OUTAGE_SECONDS`, let all work end, and check the whole history.

        Raises:
            StoryFailed: The story has broken a guarantee. Each rule raises it too, as soon as an online checker finds one.
        """
        # Hypothesis abandons a story with an exception that, like Ctrl-C, is no `Exception`.
        if self._is_running and isinstance(sys.exception(), Exception | None):
            self._finish_calls()
            if self._orders:
                self._payments.finish(self.cluster.clients[0])
            self.cluster.watchers[0].catch_up()
            _raise_earliest(self._stop())
        self._stop()

    def _finish_calls(self) -> None:
        cluster, world = self.cluster, self._world
        if self._unhealed:
            self._advance(OUTAGE_SECONDS)
            cluster.heal()
        world.run(max(world.now, *(each.pause_ends_at for each in world.actors)))
        if self._progress is not None:
            self._progress.stop_calls()
        for worker in self._workers.values():
            worker.release()
        self._run_while(
            lambda: [
                f"a {call} call of {name} has not returned"
                for name, worker in self._workers.items()
                for call in worker.open_calls
            ]
        )
        self._run_while(self._compare_events)
        if self._progress is not None:
            self._progress.check_last_events()
            self._progress.stop()
        final = FinalCheck(cluster)
        self._run_while(lambda: [] if final.has_passed else [final.failure_message])

    def _compare_events(self) -> list[str]:
        self.cluster.watchers[0].catch_up()
        logged = [(it.revision, it.kind, it.token) for it in self.cluster.watch_events.values()]
        return [
            f"the watch of {name} has got {worker.events} instead of {logged}"
            for name, worker in self._workers.items()
            if worker.events not in (None, logged)
        ]

    def _run_while(self, find_problems: Callable[[], list[str]]) -> None:
        end = self._world.now + RECOVERY_TIMEOUT
        while problems := find_problems():
            if self._world.now >= end:
                raise StoryFailed(
                    f"after {RECOVERY_TIMEOUT // SECOND} s without a fault, {problems[0]}"
                )
            self._advance(0.05)

    def _advance(self, seconds: float = 0) -> None:
        """Let `seconds` and one step pass, and raise the first violation that an online checker has found."""
        self._world.run(self._world.now + int(seconds * SECOND) + self._step_ms * MILLISECOND)
        _raise_earliest(self.cluster.invariants.violations + self.cluster.history.client_violations)

    def _stop(self) -> list[str]:
        """End the simulation, undo its patches, and return the violations and doubts of the checkers."""
        was_running, self._is_running = self._is_running, False
        with self._stack:
            violations, doubts, _ = check_cluster(self.cluster) if was_running else ([], [], ())
        return violations + doubts

    def _find_worker(self, name: str) -> StoryWorker:
        if name not in WORKER_NAMES:
            raise ValueError(
                f"{name!r} is unknown; workers are {WORKER_NAMES}, and nodes {NODE_ROLES}"
            )
        if name not in self._workers:
            self._worker_starts += 1
            self._workers[name] = StoryWorker(
                self.cluster, self._ledger, f"{name}{self._worker_starts}"
            )
        return self._workers[name]

    def _find_workers(self, who: str) -> list[StoryWorker]:
        if who == "holder":
            return [each for each in self._workers.values() if each.hold_count][:1]
        return [] if who in NODE_ROLES else [self._find_worker(who)]

    def _find_servers(self, who: str) -> list[Server]:
        """Return the running nodes that `who` names now. A worker's name selects none."""
        running = [each for each in self.cluster.servers if each.actor is not None]
        if who in ("leader", "follower"):
            leader = self.cluster.leader
            return [each for each in running if (each is leader) == (who == "leader")][:1]
        return running if who == "all nodes" else []
