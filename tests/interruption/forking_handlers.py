"""A helper that forks in the middle of a blocking acquire, as a signal handler can, and lets the child return into the call."""

from __future__ import annotations

import os
import signal
import sys

import holdfast

CHILD_SECONDS_MAX = 30


def fork_during_acquire(hf, key, function):
    """Fork when an acquire first calls `function`. Assert that the child, which runs first, is refused, and the parent is not."""
    parent = os.getpid()
    statuses = []

    def on_event(frame, event, argument):
        name = argument.__name__ if event == "c_call" else frame.f_code.co_name
        if name != function:
            return
        sys.setprofile(None)
        child = os.fork()
        if child == 0:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(CHILD_SECONDS_MAX)
        else:
            statuses.append(os.waitpid(child, 0)[1])

    is_refused = False
    sys.setprofile(on_event)
    try:
        hf.acquire_lock(key)
    except holdfast.ClientClosed:
        is_refused = True
    finally:
        sys.setprofile(None)
        if os.getpid() != parent:
            os._exit(0 if is_refused else 1)
    assert statuses == [0]
    assert hf.release_lock(key)
