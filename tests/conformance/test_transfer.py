"""Tests of the export and import of records, on every store that supports `once`."""

from __future__ import annotations

import asyncio
import secrets

import pytest
from msgspec.structs import replace

import holdfast
from holdfast.stores.memory.counter_file import CounterFile
from holdfast.table.portable import PortableDoubt, PortableRecord
from kit.providers import OnceProvider

from .sites import Site, Stall

STORES = ("memory", "sqlite", "postgres", "mysql", "mariadb", "cluster")
OPERATOR = {"operator": "on-call", "reason": "checked"}
HOUR_MS = 3_600_000
DOUBT = PortableDoubt("expired")

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


class Declined(Exception):
    """The provider refused the charge."""


@pytest.fixture
async def site(site):
    """Extend the `site` fixture to end any verification period on the shared cluster after the test."""
    yield site
    await site.hf.end_verification(**OPERATOR)


def done(key, result="1", digest="d", generation=None):
    return PortableRecord(key, digest, result, HOUR_MS, None, generation)


async def add(hf, prefix, *records, floor=0):
    return (await hf.import_records(records, floor=floor, operator="mover", prefix=prefix)).outcomes


async def export(hf, prefix):
    """Read all records under `prefix` in small pages, and return them with the store's token floor."""
    records, after = [], None
    for _ in range(20):
        page = await hf.read_records(prefix, limit=3, after=after)
        records += page.records
        if (after := page.next) is None:
            return records, page.floor
    raise AssertionError("the export does not end")


def without_times(record):
    doubt = record.doubt and replace(
        record.doubt, age_ms=0, check_after_ms=record.doubt.check_after_ms and 1
    )
    return replace(record, retain_ms=None, doubt=doubt)


async def test_every_kind_of_record_has_the_same_effect_after_a_move_there_and_back(site, key):
    runs, sent = [], []
    errors = {
        "declined": Declined("no funds"),
        "doubt": TimeoutError(),
        "pending": holdfast.Pending(check_after=3600),
        "renewed": TimeoutError(),
    }

    def charge(payment: str, amount: int) -> str:
        runs.append(name := payment.rpartition("/")[2])
        sent.append(holdfast.current_grant().idempotency_key)
        if name in errors:
            raise errors[name]
        return "größe\0"

    def find(payment: str, amount: int):
        return f"found {amount}" if payment.endswith("doubt") else holdfast.NOT_DONE

    options = {"recover": find, "final": Declined, "keep": True}
    async with Site("memory", f"memory://{secrets.token_hex(4)}") as source:
        pay = source.once("async", charge, **options)
        await pay(f"{key}/paid", 5)
        for name, error in errors.items():
            with pytest.raises(type(error)):
                await pay(f"{key}/{name}", 5)
        token = (await source.closure(f"{key}/renewed")).token
        await source.hf.resolve(f"{key}/renewed", token=token, new_idempotency_key=True, **OPERATOR)
        records, floor = await export(source.hf, key)
        assert await add(site.hf, key, *records, floor=floor) == ["added"] * 5
        assert await add(site.hf, key, *records, floor=floor) == ["unchanged"] * 5
        moved, _ = await export(site.hf, key)
        assert list(map(without_times, moved)) == list(map(without_times, records))
        del errors["renewed"]
        await pay(f"{key}/renewed", 5)
    runs.clear()
    pay = site.once("async", charge, **options)
    assert await pay(f"{key}/paid", 5) == "größe\0"
    with pytest.raises(holdfast.PayloadMismatch):
        await pay(f"{key}/paid", 6)
    with pytest.raises(Declined, match="no funds"):
        await pay(f"{key}/declined", 5)
    with pytest.raises(holdfast.Pending):
        await pay(f"{key}/pending", 5)
    await pay(f"{key}/renewed", 5)
    assert (runs, sent[-1]) == (["renewed"], sent[-2])
    await site.once("async", charge, key=f"{key}/{{payment}}", **options).reconcile(older_than=0)
    assert await pay(f"{key}/doubt", 5) == "found 5"


async def test_import_reports_each_conflict_and_replaces_only_a_doubt_of_its_own(site, key):
    hf, (paid, doubt, own, held, renewed) = site.hf, [f"{key}/{n}" for n in range(5)]

    def time_out(payment):
        raise TimeoutError

    with pytest.raises(TimeoutError):
        await site.once("async", time_out)(own)
    await add(
        hf,
        key,
        done(paid),
        PortableRecord(doubt, "d", doubt=DOUBT),
        PortableRecord(renewed, generation=3),
    )
    before, _ = await export(hf, key)
    async with hf.lock(held):
        offered = (
            done(paid, "2"),
            done(doubt, digest="e"),
            done(own, digest=None),
            done(held),
            done(renewed),
        )
        assert await add(hf, key, *offered) == [
            "other_result", "other_arguments", "other_attempt", "held", "other_idempotency_key",
        ]  # fmt: skip
    assert list(map(without_times, (await export(hf, key))[0])) == list(map(without_times, before))
    offered = PortableRecord(paid, "d", doubt=DOUBT), done(doubt), done(held)
    assert await add(hf, key, *offered) == ["already_done", "updated", "added"]
    assert [each.key for each in (await hf.closures(key, by="done")).closed] == [paid, doubt, held]


async def test_running_attempt_is_exported_as_a_doubt_and_a_running_lookup_not_at_all(site, key):
    provider, in_body, in_lookup = OnceProvider(), Stall(), Stall()
    looking = site.once(
        "async", provider.charge, recover=provider.find, recover_stall=in_lookup, verify="always"
    )
    calls = [
        await in_body.start(site.once("async", provider.charge, in_body)(f"{key}/body")),
        await in_lookup.start(looking(f"{key}/lookup")),
    ]
    (record,), floor = await export(site.hf, key)
    assert (record.key, record.doubt.owner) == (f"{key}/body", "async worker")
    assert floor >= (await site.hf.read_lock(f"{key}/lookup")).holders[0].token
    assert await add(site.hf, key, done(f"{key}/lookup")) == ["held"]
    in_body.resume()
    in_lookup.resume()
    assert await asyncio.gather(*calls) == [1, 2]


async def test_empty_import_raises_the_fences_and_starts_a_period_for_its_prefix(site, key):
    floor = (await site.hf.read_records(key)).floor + 10**6
    for each in (floor, 0):
        await add(site.hf, key, floor=each)
    async with site.hf.lock(key) as grant:
        assert grant.fence > floor
    (period,) = [each for each in await site.hf.verification_periods() if each.prefix == key]
    assert (period.cause, period.operator) == ("import", "mover")


async def test_key_that_is_imported_during_its_first_call_has_one_result(site, key):
    provider, keys = OnceProvider(), [f"{key}/{number}" for number in range(8)]
    pay = site.once("async", provider.charge)
    first, outcomes, second = await asyncio.gather(
        asyncio.gather(*map(pay, keys[::2])),
        add(site.hf, key, *[done(each, "0", None) for each in keys]),
        asyncio.gather(*map(pay, keys[1::2])),
    )
    results = dict(zip(keys[::2] + keys[1::2], first + second, strict=True))
    assert [results[each] == 0 for each in keys] == [each == "added" for each in outcomes]
    assert len(provider.charges) == len(keys) - outcomes.count("added")


async def test_imported_floor_is_in_the_counter_file_of_a_memory_store(tmp_path):
    file, floor = tmp_path / "counter", 10**14
    async with holdfast.connect(f"memory://{file}") as hf:
        await add(hf, "", floor=floor)
    (copy := tmp_path / "copy").write_bytes(file.read_bytes())
    counter = CounterFile(copy, 0)
    counter.close()
    assert counter.last > floor
