"""Tests that correct programs get mutual exclusion, leave no key held, and cause no warning or log record.

Every program gets the same traffic, twice:

    time 0  the first call gets the key, and pauses in its work
    time 1  duplicates arrive one by one, and are refused or wait
    time 2  the work resumes, and all calls end
"""

import asyncio
import contextlib
import gc
import inspect
import logging
import secrets
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from kit.waiting import WITHIN_SECONDS, until

from . import async_programs, blocking_programs, web_programs  # noqa: F401 - they register programs
from .catalog import PROGRAMS
from .checks import check_heard, check_in_doubt, check_key_is_free
from .shop import Shop

pytestmark = pytest.mark.sampled("address")


@pytest.fixture(
    params=[
        "memory",
        pytest.param("sqlite", marks=pytest.mark.release),
        pytest.param("cluster_endpoints", marks=pytest.mark.needs("node_processes")),
    ]
)
def address(request, tmp_path):
    local = {"memory": f"memory://{tmp_path.name}", "sqlite": f"sqlite:///{tmp_path}/locks.db"}
    return local.get(request.param) or request.getfixturevalue(request.param)


def start_call(handler, pool):
    """Run an `async def` as a task, and any other function on the pool."""
    if inspect.iscoroutinefunction(handler):
        return asyncio.create_task(handler())
    return asyncio.wrap_future(pool.submit(handler))


async def send_traffic(shop, handler, pool, duplicates, count):
    """Call `handler`, and `count` more times while the first call works. Return the results."""
    shop.may_end, shop.steps = Future(), []
    calls = [start_call(handler, pool)]

    def has_arrived():
        if duplicates == "refused" or calls[-1].done():
            return calls[-1].done()
        return shop.hf.read_lock(shop.key()).queue_length == len(calls) - 1

    try:
        await until(lambda: shop.steps or calls[0].done())
        for _ in range(count):
            calls.append(start_call(handler, pool))
            await until(lambda: len(shop.steps) > 1 or has_arrived())
    finally:
        shop.may_end.set_result(None)
        results = await asyncio.wait_for(asyncio.gather(*calls), WITHIN_SECONDS)
    return results


async def run_with_duplicates(program, address):
    shop = Shop(address, secrets.token_hex(6), key_kind=program.key_kind)
    async with contextlib.aclosing(shop.client):
        with shop.hf, shop.stack, ThreadPoolExecutor(4) as pool:
            handler = program.build(shop)
            for is_first, count in ((True, 2), (False, 3)):
                results = await send_traffic(shop, handler, pool, program.duplicates, count)
                runs = {"refused": 1, "wait": 1 + count, "share": is_first}[program.duplicates]
                assert results == [True] + [program.duplicates != "refused"] * count
                assert shop.steps == ["begin", "end"] * runs
                check_key_is_free(shop.hf.read_lock(shop.key()))
            check_in_doubt(shop.hf.all_closures(shop.key()), expected=[])


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.name)
async def test_correct_program_excludes_duplicates_and_hears_nothing(
    address, program, caplog, recwarn
):
    gc.collect()  # the garbage of earlier tests
    gc.freeze()  # late in a run, each further collection would take seconds
    caplog.clear()
    recwarn.clear()
    await run_with_duplicates(program, address)
    gc.collect()
    logged = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    check_heard(logged + [str(each.message) for each in recwarn])
