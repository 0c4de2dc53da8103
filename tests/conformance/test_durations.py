"""Tests that the client's histograms have the time waited and the time held, on every store and in both styles."""

import asyncio
import enum

import pytest

import holdfast
from kit.timings import durations
from kit.waiting import until

from .conftest import KEEPING_RECORDS
from .sites import Handler, Stall, in_style

__all__ = ["durations"]
pytestmark = pytest.mark.slow


class Region(enum.Enum):
    """Its members give a key a twin."""

    EU = "eu"


def decorate(site, style, templates, body, stall=None, **options):
    client = site.workers[style]
    return Handler(client, style, client.locked(templates, **options)(in_style(style, body, stall)))


async def test_wait_and_hold_are_labelled_by_template(site, style, key, durations):
    def book(account, region):
        durations.elapse(2)

    templates = ["{account}", "{account}/{region}"]
    label = "{account}, {account}/{region}"
    assert await site.hf.acquire_lock(key)
    with pytest.raises(holdfast.NotAcquired):
        await decorate(site, style, templates, book)(key, "eu")
    with pytest.raises(holdfast.NotAcquired):
        await decorate(site, style, templates, book, wait=0.05)(key, "eu")
    await until(lambda: is_unwanted(site, key))
    booking = asyncio.create_task(decorate(site, style, templates, book, wait=20)(key, Region.EU))
    await site.until_waiting(key)
    durations.elapse(5)
    await site.hf.release_lock(key)
    await booking
    await decorate(site, style, templates, book)(key, "us")

    assert durations.read("acquire") == {
        ("(none)", "granted"): (1, 0),
        (label, "busy"): (1, 0),
        (label, "timeout"): (1, 0),
        (label, "granted"): (2, 5),
    }
    assert durations.read("hold") == {("(none)", "released"): (1, 5), (label, "released"): (2, 4)}


async def is_unwanted(site, key):
    return (await site.hf.read_lock(key)).queue_length == 0


async def test_forced_hold_is_lost_even_if_only_its_release_shows_that(site, style, key, durations):
    stall = Stall()
    holding = await stall.start(decorate(site, style, "{name}", lambda name: None, stall)(key))
    durations.elapse(3)
    await site.hf.force_release(key, reason="a test", operator="a test")
    stall.resume()
    with pytest.raises(holdfast.LockLost):
        await holding
    assert durations.read("hold") == {("{name}", "lost"): (1, 3)}


class TestHandlers:
    STORES = KEEPING_RECORDS

    async def test_call_is_timed_with_its_wait_and_hold(self, site, style, key, durations):
        def collect(payment, customer):
            durations.elapse(2)

        handler = site.once(style, collect, lock="{customer}")
        label = "{payment}, {customer}"
        assert await site.hf.acquire_lock(f"{key}/c")
        collecting = asyncio.create_task(handler(key, f"{key}/c"))
        await site.until_waiting(f"{key}/c")
        durations.elapse(5)
        await site.hf.release_lock(f"{key}/c")
        await collecting
        await handler(key, f"{key}/c")

        assert durations.read("once") == {
            (label, "executed"): (1, 7),
            (label, "already_done"): (1, 0),
        }
        assert durations.read("acquire") == {
            ("(none)", "granted"): (1, 0),
            (label, "granted"): (1, 5),
            (label, "already_done"): (1, 0),
        }
        assert durations.read("hold")[label, "released"] == (1, 2)
