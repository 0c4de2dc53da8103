"""Tests of the seal of a move, on every store that supports `once`."""

from __future__ import annotations

import asyncio
import secrets

import pytest
from msgspec.structs import replace

import holdfast
from holdfast import MoveState
from holdfast.table.portable import (
    MOVE_ADDRESS_BYTES_MAX,
    PortableDoubt,
    PortableRecord,
    describe_seal,
)

from .sites import Stall

STORES = ("memory", "sqlite", "postgres", "mysql", "mariadb", "cluster")
OPERATOR = {"operator": "on-call", "reason": "checked"}
OTHER = """postgresql://db/it's "100%" \\ größer?a=%s&b=$1"""
SEALED_STAGES = ("leaving", "left", "reserved", "receiving")

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


@pytest.fixture
async def set_stage(clients):
    """Yield an async function that brings one move to a stage, and returns its state. The store is unsealed after the test."""
    hf, move_id = clients(), secrets.token_hex(8)

    async def change(stage, other=OTHER):
        new = MoveState(move_id, stage, other, "olga")
        assert await hf.change_move(await hf.read_move(), new) == new
        return new

    yield change
    await change("called_off")
    await hf.end_verification(**OPERATOR)


async def enter(lock):
    async with lock as grant:
        return grant


async def test_move_changes_only_from_the_expected_state(clients, set_stage):
    hf = clients()
    before = await hf.read_move()
    leaving = MoveState(secrets.token_hex(32), "leaving", OTHER, "olga")
    called_off = replace(leaving, stage="called_off")

    assert await hf.change_move(called_off, leaving) == before
    assert await hf.change_move(before, leaving) == leaving
    assert await hf.change_move(before, leaving) == leaving  # a retry
    assert await hf.change_move(replace(leaving, operator="ivan"), called_off) == leaving
    assert await hf.change_move(leaving, called_off) == called_off
    assert await hf.change_move(before, leaving) == called_off  # a delayed copy
    assert await clients().read_move() == called_off


async def test_only_one_of_concurrent_moves_takes_effect(clients, set_stage):
    before = await clients().read_move()
    moves = [MoveState(secrets.token_hex(8), "reserved", OTHER, "olga") for _ in range(4)]

    in_force = await asyncio.gather(*(clients().change_move(before, each) for each in moves))

    assert len(set(in_force)) == 1
    assert in_force[0] in moves


async def test_invalid_move_is_refused_and_names_its_field(clients):
    hf, valid = clients(), MoveState("a1", "leaving", OTHER, "olga")
    before = await hf.read_move()
    too_long = "é" * (MOVE_ADDRESS_BYTES_MAX // 2 + 1)
    faults = [("id", ""), ("id", "A"), ("id", "a\n"), ("id", "a" * 65), ("stage", "gone")]
    faults += [
        ("other", ""),
        ("other", too_long),
        ("other", "a\0"),
        ("operator", ""),
        ("operator", " "),
    ]

    for field, value in faults:
        with pytest.raises(holdfast.BadRequest) as refused:
            await hf.change_move(before, replace(valid, **{field: value}))
        assert refused.value.field == f"new.{field}"

    assert await hf.read_move() == before


async def test_sealed_store_refuses_every_kind_of_lock_at_once(clients, set_stage, key):
    hf = clients()
    await enter(hf.lock(key))  # the later requests may take a fast path

    for stage in SEALED_STAGES:
        move = await set_stage(stage)
        for call in (
            enter(hf.lock(key, wait=0)),
            enter(hf.lock(key, wait=600)),
            enter(hf.lock([key, f"{key}/2"])),
            enter(hf.lock(key, mode="shared")),
            enter(hf.semaphore(key, limit=2)),
            enter(clients().lock(key)),
            hf.acquire_lock(key),
        ):
            with pytest.raises(holdfast.Sealed) as refused:
                await call
            assert refused.value.detail == describe_seal(move)
            assert OTHER in str(refused.value)
        assert not (await hf.read_lock(key)).holders


async def test_refusal_shows_the_longest_address_whole(clients, set_stage, key):
    for stage in SEALED_STAGES:
        move = await set_stage(stage, "x" * MOVE_ADDRESS_BYTES_MAX)
        with pytest.raises(holdfast.Sealed) as refused:
            await enter(clients().lock(key))
        assert refused.value.detail == describe_seal(move)


async def test_store_grants_again_when_its_move_has_ended(clients, set_stage, key):
    hf = clients()
    for sealed, ended in (("receiving", "arrived"), ("leaving", "called_off")):
        earlier = await enter(hf.lock(key))
        await set_stage(sealed)
        with pytest.raises(holdfast.Sealed):
            await enter(hf.lock(key))

        await set_stage(ended)

        assert (await enter(hf.lock(key))).token > earlier.token


async def test_waiters_are_refused_and_leave_the_queue(clients, set_stage, queue_is, key):
    hf = clients()
    async with hf.lock(key):
        locks = [clients().lock(key, wait=600), clients().lock(key, mode="shared", wait=600)]
        waiters = [asyncio.create_task(enter(each)) for each in locks]
        await queue_is(key, 2)

        await set_stage("leaving")

        errors = await asyncio.gather(*waiters, return_exceptions=True)
        assert [type(each) for each in errors] == [holdfast.Sealed] * 2
        await queue_is(key, 0)
    assert not (await hf.read_lock(key)).holders


async def test_waiter_is_not_granted_a_key_that_is_released_after_the_seal(
    clients, set_stage, queue_is, key
):
    async with clients().lock(key):
        waiter = asyncio.create_task(enter(clients().lock(key, wait=600)))
        await queue_is(key, 1)
        await set_stage("leaving")

    with pytest.raises(holdfast.Sealed):
        await waiter


async def test_holder_repeats_its_acquire_renews_and_releases_under_the_seal(raw, set_stage, key):
    session = await raw.session()
    granted = await raw.acquire(session, key, request_id=1)
    await set_stage("leaving")

    repeated = await raw.acquire(session, key, request_id=1)

    assert (repeated.status, repeated.body["token"]) == (200, granted.body["token"])
    assert (await raw.call("/sessions/renew", session=session)).status == 200
    assert (await raw.release(session, granted.body["token"])).status == 200


async def test_running_attempt_finishes_and_then_even_its_duplicate_is_refused(
    site, style, set_stage, key
):
    runs, stall = [], Stall()

    def charge(payment: str) -> str:
        runs.append(payment)
        return "receipt"

    running = await stall.start(site.once(style, charge, stall)(key))
    await set_stage("leaving")
    stall.resume()
    assert await running == "receipt"

    handler = site.once(style, charge)
    for payment in (key, f"{key}/new"):
        with pytest.raises(holdfast.Sealed):
            await handler(payment)

    (record,) = (await site.hf.read_records(key)).records
    assert (runs, record.key, record.doubt) == ([key], key, None)
    await set_stage("called_off")
    assert (await handler(key), runs) == ("receipt", [key])


async def test_reconciler_with_nothing_to_do_is_told_of_the_seal(clients, set_stage, key):
    hf = clients()

    async def find(order):
        return holdfast.NOT_DONE

    @hf.once(key + "/{order}", recover=find, verify=True)
    async def work(order):
        return order

    await set_stage("left")
    with pytest.raises(holdfast.Sealed):
        await hf.reconcile(work)
    await set_stage("called_off")
    assert not (await hf.reconcile(work)).settled


async def test_sealed_store_allows_force_and_periods_but_refuses_resolve(
    clients, raw, set_stage, key
):
    hf, doubtful = clients(), f"{key}/doubt"
    doubt = PortableRecord(doubtful, "d", doubt=PortableDoubt("expired"))
    await hf.import_records([doubt], floor=0, operator="olga", prefix=key)
    token = (await raw.acquire(await raw.session(), key)).body["token"]
    closed = (await hf.read_lock(doubtful)).closed
    await set_stage("leaving")

    assert (await hf.force_release(key, token=token, **OPERATOR)).tokens == (token,)
    await hf.start_verification(key, **OPERATOR)
    await hf.end_verification(key, **OPERATOR)
    for decision in ({}, {"result": "1"}, {"recorded": closed.recorded}):
        with pytest.raises(holdfast.Sealed):
            await hf.resolve(doubtful, token=closed.token, **OPERATOR, **decision)

    assert (await hf.read_lock(doubtful)).closed.by == "in_doubt"
    assert (await hf.read_move()).is_sealed


async def test_sealed_store_takes_only_the_imports_of_the_move_that_it_receives(
    clients, set_stage, key
):
    hf, record = clients(), PortableRecord(key, "d", "1", 3_600_000)

    async def add(move):
        added = await hf.import_records([record], floor=0, operator="olga", prefix=key, move=move)
        return added.outcomes

    for stage in ("leaving", "left", "reserved", "arrived", "called_off"):
        move = await set_stage(stage)
        with pytest.raises(holdfast.Refused, match="not receiving"):
            await add(move.id)
    move = await set_stage("receiving")
    with pytest.raises(holdfast.Refused, match="not receiving"):
        await add("another")
    with pytest.raises(holdfast.Sealed):
        await add(None)
    assert (await hf.read_records(key)).records == []

    assert await add(move.id) == ["added"]
    await set_stage("arrived")
    assert await add(None) == ["unchanged"]
