"""Counts what a process keeps, and finds what grows with the number of calls."""

import asyncio
import functools
import gc
import os
import sys
import threading
from collections import Counter

import holdfast

CACHED_FUNCTION = type(functools.cache(print))


def count_resources():
    """Count what must be freed without the help of the garbage collector."""
    grant_types = (holdfast.Grant, holdfast.AsyncGrant, holdfast.BlockingGrant)
    return {
        "descriptors": len(os.listdir("/dev/fd")),  # noqa: PTH208 - only their number matters
        "threads": threading.active_count(),
        "grants": sum(type(each) in grant_types for each in gc.get_objects()),
    }


def count_objects():
    """Collect the garbage, and count the other objects by type. Leave out bounded caches and what they refer to directly."""
    clear_bounded_function_caches()
    gc.collect()
    objects = gc.get_objects()
    cached = [each for each in objects if is_in_bounded_cache(each)]
    cached += list_task_records(each for each in cached if type(each) is asyncio.TimerHandle)
    ignored = {id(each) for each in cached + gc.get_referents(*cached)}
    names = (type(each).__name__ for each in objects if id(each) not in ignored)
    return Counter(
        name for name in names if not name.startswith("hamt")
    )  # the parts of a `Context`


def clear_bounded_function_caches():
    """Empty each `lru_cache` of the client that has a `maxsize`, such as that of the SQL which every new event loop compiles."""
    modules = [each for name, each in sys.modules.copy().items() if name.startswith("holdfast.")]
    for module in modules:
        for value in vars(module).values():
            if type(value) is CACHED_FUNCTION and value.cache_info().maxsize is not None:
                value.cache_clear()


def is_in_bounded_cache(instance):
    """Return whether `instance` is kept up to a limit that is far above the calls of a test."""
    if type(instance) is asyncio.TimerHandle:
        return instance.cancelled()  # an event loop drops these a hundred at a time
    return type(instance).__name__ == "AcquireRecord"  # a context lists its latest acquires


def list_task_records(timers):
    """Return the record of its task's transactions that each cancelled timer keeps alive, through its copy of the context."""
    return [
        value
        for timer in timers
        for variable, value in timer.get_context().items()
        if variable.name == "holdfast_begun_transactions"
    ]


def find_growth(before, after, calls):
    """Return the increase of each count that has risen by one for every second call, or more.

    A smaller increase is no leak: a pool may start another thread, and the last calls may still be in memory.
    """
    increases = {name: count - before.get(name, 0) for name, count in after.items()}
    return {name: increase for name, increase in increases.items() if increase >= calls / 2}
