"""What happens to a call. Each function plays one call from its start to its end, and checks what the caller sees."""

import functools
from collections.abc import Callable
from dataclasses import dataclass

from .checks import check
from .shop import WAIT

SHORT_WAIT = 0.01
"""The `wait` that runs out. The rival holds the key until the call has ended, so the machine's speed does not matter."""


async def work_undisturbed(scene):
    await scene.start_working_call()
    scene.worker.send("resume")
    await scene.expect_outcome(True, has_worked=True)


async def let_wait_run_out(scene):
    async with scene.rival():
        scene.start_call()
        await scene.expect_outcome(scene.usage.when_refused, has_worked=False)
        await scene.expect_no_waiter()


async def interrupt_waiting(scene, command, outcome):
    async with scene.waiting_call():
        scene.worker.send(command)
        await scene.expect_outcome(outcome, has_worked=False)
        await scene.expect_no_waiter()


async def interrupt_holding(scene, command, outcome):
    await scene.start_working_call()
    scene.worker.send(command)
    await scene.expect_outcome(outcome, has_worked=True)
    scene.expect_doubt()


async def release_by_force(scene):
    """Give the key to a rival while the call works. Renewals are rare, so the client usually learns of it from its release."""
    await scene.start_working_call()
    await scene.force_release()
    async with scene.rival():
        scene.worker.send("resume")
        await scene.expect_outcome(scene.usage.when_lost, has_worked=True, is_lost=True)
    scene.expect_doubt()


async def disrupt_store(scene):
    """Disrupt the store while the call waits, and again while it releases. The lease outlasts both, so the call succeeds."""
    async with scene.waiting_call(), scene.store.disrupt():
        pass
    await scene.expect_step("begin")
    if scene.usage.takes_lock:
        async with scene.store.disrupt():
            scene.worker.send("resume")
            await scene.expect_step("end")
    else:
        scene.worker.send("resume")
    await scene.expect_outcome(True, has_worked=True)


async def lose_quorum(scene):
    """Take the quorum away. An observer is without it for longer than its `timeout`, so it must warn once and carry on."""
    if scene.usage.takes_lock:
        await disrupt_store(scene)
        return
    worker = scene.worker

    def list_warnings():
        return [text for text in worker.heard if text.startswith("WARNING holdfast")]

    async with scene.waiting_call(), scene.store.disrupt():
        await worker.read_until(lambda: list_warnings() or worker.outcomes, "warning of the outage")
        check(not worker.outcomes, f"the observer ended with {worker.outcomes}")
    await scene.expect_step("begin")
    worker.send("resume")
    await scene.expect_outcome(True, has_worked=True)
    warnings = list_warnings()
    check(len(warnings) == 1, f"the observer warned {len(warnings)} times", "\n".join(warnings))
    worker.heard.remove(warnings[0])


@dataclass(frozen=True)
class Event:
    play: Callable
    needs_lock: bool = False
    """Whether the event concerns a request for a lock, or a held lock."""
    interrupts: bool = False
    """Whether the host interrupts the call."""
    wait: float = WAIT
    repeats: int = 12
    """The number of calls in a series. It is lower if each call must wait for a timer of the client or the store."""
    allowed: tuple[str, ...] = ()
    """Patterns of the log records that the event may cause."""


def build_interruption(play, command, outcome, **traits):
    play = functools.partial(play, command=command, outcome=outcome)
    return Event(play, interrupts=True, **traits)


EVENTS = {
    "no_event": Event(work_undisturbed),
    "wait_runs_out": Event(let_wait_run_out, needs_lock=True, wait=SHORT_WAIT, repeats=6),
    "timeout_waiting": build_interruption(interrupt_waiting, "time_out", "timed out"),
    "cancel_waiting": build_interruption(interrupt_waiting, "cancel", "cancelled"),
    "timeout_holding": build_interruption(
        interrupt_holding, "time_out", "timed out", needs_lock=True
    ),
    "cancel_holding": build_interruption(interrupt_holding, "cancel", "cancelled", needs_lock=True),
    "short_outage": Event(
        disrupt_store, repeats=6, allowed=("WARNING holdfast: Redis pub/sub failed",)
    ),
    "quorum_loss": Event(lose_quorum, repeats=24),
    "forced_release": Event(
        release_by_force, needs_lock=True, allowed=("ERROR holdfast: lost the lock on",)
    ),
}
