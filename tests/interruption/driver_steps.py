"""A helper that disturbs a blocking call at each step that its thread takes inside the client's driver."""

from __future__ import annotations

import gc
import itertools
import sys
from contextlib import suppress

DRIVER_CALLS = ("BlockingDriver.acquire", "BlockingDriver._release", "BlockingDriver.complete")


def at_every_step(call, disturb):
    """Run `call(step)` for each step inside the driver at which a signal handler can run, and yield after each run."""
    for step in itertools.count():
        steps_left, depth = step, 0

        def on_event(frame, event, _):
            nonlocal steps_left, depth
            is_boundary = frame.f_code.co_qualname in DRIVER_CALLS and event in ("call", "return")
            if is_boundary:
                depth += 1 if event == "call" else -1
            elif depth and event in ("call", "c_return"):
                steps_left -= 1
                if steps_left == -1:
                    disturb(step)  # noqa: B023 - called within this iteration

        gc.disable()  # a finalizer would swallow an interrupt
        sys.setprofile(on_event)
        try:
            with suppress(KeyboardInterrupt):
                call(step)
        finally:
            sys.setprofile(None)
            gc.enable()
        if steps_left >= 0:
            assert step > 30
            return
        yield step
