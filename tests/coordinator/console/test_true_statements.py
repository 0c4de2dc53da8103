"""Tests that both consoles say what an action does and has done, and show holders and waiters as they are."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from asyncio import to_thread
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import pytest_asyncio
from playwright.async_api import expect

import holdfast
from coordinator.console.payments import leave_in_doubt
from coordinator.console.store_scene import (
    SQL_STORES,
    STORES,
    Workers,
    find_address,
    keep_in_gate,
    serve,
)
from coordinator.console.test_stores import fill_dialog
from kit.payments import PAID, Payment
from kit.raw import Raw

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = [
    pytest.mark.timeout(240),  # the first one starts the cluster and the browser
    pytest.mark.asyncio(loop_scope="session"),
]

CLUSTER = pytest.param("cluster")
BOTH_CONSOLES = [CLUSTER, *STORES]
WORKER = "worker"
BLANKS = ("  ", "\n\t", "\u00a0\u200b")
ACCESS = """
access:
  identities:
    - name: ann
      bearer_sha256: [{}]
      may: [{{rights: [read, force], prefixes: [ours/]}}]
    - name: worker
      bearer_sha256: [{}]
      may: [{{rights: [read, acquire]}}]
"""


@dataclass
class Site:
    """A console, and workers on the store that it shows."""

    link: str
    workers: Workers

    async def show(self, page: Page, route: str) -> None:
        await page.goto(f"{self.link}/{route}")


@pytest.fixture
def address(request: pytest.FixtureRequest, cluster, store: str) -> str:
    return cluster.url("n1") if store == "cluster" else find_address(request, store)


@pytest_asyncio.fixture(loop_scope="session")
async def site(store: str, address: str):
    async with Workers(address) as workers:
        if store == "cluster":
            yield Site(f"{address}/ui/#", workers)
            return
        async with serve(address, can_change=True) as console:
            yield Site(console.link(), workers)


async def test_ending_all_holds_of_a_session_spares_those_who_share_its_keys(cluster, scene, page):
    runaway, other = await scene.program("sharing runaway"), await scene.program("other sharer")
    read = await other.lock("spared/read", mode="shared")
    permit = await other.lock("spared/permit", mode="shared", limit=3)
    await runaway.lock("spared/read", mode="shared")
    await runaway.lock("spared/permit", mode="shared", limit=3)
    await runaway.lock("spared/own")
    await runaway.lock("spared/read-alone", mode="shared")
    await page.goto(f"{cluster.url('n1')}/ui/#/sessions")
    await page.get_by_label("Find programs").fill("sharing runaway")
    await page.get_by_role("link", name="sharing runaway").click()
    dialog = await fill_dialog(page, "End all that it holds")
    await expect(dialog).to_contain_text("no fence refuses this one")
    await dialog.get_by_role("button", name="End all of them").click()
    await expect(dialog).to_contain_text("4 holds ended.")
    locks = (await other.post("locks/read", {"prefix": "spared/"}))["locks"]
    held = {lock["key"]: [each["token"] for each in lock["holders"]] for lock in locks}
    assert held == {"spared/permit": [permit], "spared/read": [read]}
    assert (await other.post("sessions/renew", {"session": other.session}))["forced"] == []
    assert locks[1]["previous"]["floor"] == read


@pytest.mark.parametrize("store", keep_in_gate("sqlite", BOTH_CONSOLES))
async def test_force_names_every_freed_key_and_the_second_window_says_that_it_came_late(site, page):
    client = await site.workers.connect("mover")
    await client.lock(["wide-a", "wide-b", "wide-c"]).acquire()
    second = await page.context.new_page()
    dialogs = []
    for window in (page, second):
        await site.show(window, "lock/wide-b")
        dialogs.append(await fill_dialog(window, "End this hold by force"))
    first, late = dialogs
    await expect(first.locator(".keys li")).to_have_text(["wide-a", "wide-c"])
    await first.get_by_role("button", name="End the hold").click()
    await expect(first).to_contain_text("The hold has ended")
    await expect(first.locator(".keys li")).to_have_text(["wide-a", "wide-c"])
    await late.get_by_role("button", name="End the hold").click()
    await expect(late).to_contain_text("ended already, by an earlier force. Nothing was changed.")


@pytest.mark.release
@pytest.mark.parametrize("store", BOTH_CONSOLES)
async def test_force_of_a_reader_names_the_keys_that_the_other_readers_lose(site, page):
    await site.workers.hold("narrow", "group-a", mode="shared")
    wide = await site.workers.connect("wide")
    await wide.lock(["group-a", "group-b"], mode="shared").acquire()
    await site.show(page, "lock/group-a")
    dialog = await fill_dialog(page, "End by force")
    await expect(dialog.locator(".keys li")).to_have_text(["group-b"])
    await expect(dialog).to_contain_text("Readers of only these keys keep them.")
    await dialog.get_by_role("button", name="End the hold").click()
    await expect(dialog).to_contain_text("2 holds have ended")


@pytest.mark.release
async def test_force_dialog_hides_keys_outside_the_tokens_prefixes_and_frees_none(
    page, new_cluster
):
    digests = (hashlib.sha256(each).hexdigest() for each in (b"ann", WORKER.encode()))
    async with (
        new_cluster(nodes=1, settings=ACCESS.format(*digests)) as cluster,
        holdfast.connect(cluster.url("n1"), token=WORKER, ttl=600.0) as worker,
        worker.lock(["ours/a", "ours/b", "theirs/c"]),
    ):
        await page.goto(f"{cluster.url('n1')}/ui/#/lock/ours%2Fa")
        await page.get_by_label("Bearer token").fill("ann")
        async with page.expect_response(lambda it: "locks/read" in it.url and it.ok) as read:
            await page.get_by_label("Bearer token").press("Enter")
        assert "theirs" not in await (await read.value).text()
        dialog = await fill_dialog(page, "End this hold by force")
        await expect(dialog.locator(".keys li")).to_have_text(["ours/b"])
        await dialog.get_by_role("button", name="End the hold").click()
        await expect(dialog).to_contain_text("Nothing was changed")
        assert "theirs" not in await page.inner_text("body")
        assert await worker.is_locked("theirs/c")


@pytest.mark.parametrize("store", keep_in_gate("cluster", BOTH_CONSOLES))
async def test_endless_waiter_is_shown_without_a_deadline(site, page):
    await site.workers.hold("holder", "endless")
    await site.workers.wait("patient", "endless")
    await site.show(page, "lock/endless")
    queue = page.locator("section").filter(has_text="Queue: 1 waiting")
    await expect(queue).to_contain_text("patient")
    await expect(queue.locator("th")).to_have_text(["Place", "Who", "Has waited"])


@pytest.mark.release
@pytest.mark.parametrize("store", BOTH_CONSOLES)
async def test_all_of_150_permits_are_listed_and_the_last_can_be_ended(site, page):
    raw = Raw(await site.workers.connect("pool"))
    session = await raw.session(ttl=600.0)
    answers = [await raw.acquire(session, "permits", mode="shared", limit=200) for _ in range(150)]
    tokens = [each.body["token"] for each in answers]
    await site.show(page, "lock/permits")
    listed = page.locator("section").filter(has_text="Holders:").locator("[data-label=Token]")
    await expect(listed).to_have_text(list(map(str, tokens)))
    await page.get_by_role("button", name="End by force").last.click()
    await expect(page.get_by_role("dialog")).to_contain_text(f"(token {tokens[-1]}) ends now")


@pytest.mark.release
async def test_holders_beyond_the_first_500_are_a_click_away(cluster, scene, page):
    program = await scene.program("crowd")
    for _ in range(13):
        await asyncio.gather(*(program.lock("crowded", mode="shared") for _ in range(50)))
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/crowded")
    listed = page.locator("section").filter(has_text="Holders: 650").locator("tbody tr")
    await expect(listed).to_have_count(500)
    await page.get_by_role("button", name="Show more holders").click()
    await expect(listed).to_have_count(650)


@pytest.mark.release
@pytest.mark.parametrize("store", BOTH_CONSOLES)
async def test_frozen_holder_of_a_semaphore_is_marked_as_silent(site, page):
    """The frozen holder is not the oldest one. It counts as silent for the second half of its lease."""
    await site.workers.hold("healthy", "quiet", mode="shared", limit=3)
    listing = await page.context.new_page()
    await site.show(listing, "locks/quiet")
    await site.show(page, "lock/quiet")
    raw = Raw(await site.workers.connect("raw"))
    await raw.acquire(await raw.session(ttl=30.0), "quiet", mode="shared", limit=3, owner="frozen")
    await asyncio.gather(
        expect(page.locator(".headline")).to_have_text("It has 2 holders, and frozen is silent."),
        expect(listing.locator("tbody tr")).to_contain_text("silent for"),
    )
    rows = page.locator("section").filter(has_text="Holders:").locator("tbody tr")
    assert ["silent for" in each for each in await rows.all_inner_texts()] == [False, True]


@pytest.mark.release
@pytest.mark.parametrize("store", [CLUSTER, *SQL_STORES])
async def test_blank_result_is_asked_for_again(site, page):
    client = await site.workers.connect("worker")
    await leave_in_doubt(client, ["blank"])
    await site.show(page, "lock/blank")
    dialog = await fill_dialog(page, "Resolve as done")
    result = dialog.get_by_label("Result", exact=True)
    for blank in BLANKS:
        await result.fill(blank)
        await dialog.get_by_role("button", name="Store the result").click()
        await expect(result).to_be_focused()
        assert "not blank" in await result.evaluate("field => field.validationMessage")
    await result.fill("null")
    await dialog.get_by_role("button", name="Store the result").click()
    await expect(dialog).to_contain_text("The key is done")
    assert (await client.read_lock("blank")).closed.result == "null"


@pytest.mark.parametrize("store", keep_in_gate("sqlite", SQL_STORES))
async def test_payment_that_is_resolved_as_declined_is_logged_as_declined(site, page, caplog):
    with contextlib.closing(holdfast.connect_sync(site.workers.address)) as hf:
        await to_thread(Payment(hf, "refused", find=None).call, fail="response")
    await site.show(page, "lock/refused")
    dialog = await fill_dialog(page, "Resolve as declined")
    code = dialog.get_by_label("code for the decline")
    await code.fill('" "')
    assert "not blank" in await code.evaluate("field => field.validationMessage")
    await code.fill("insufficient_funds")
    await dialog.get_by_role("button", name="Record as declined").click()
    await expect(dialog).to_contain_text("Your decision is recorded")
    assert "as declined: 'it hangs'" in caplog.text


@pytest.mark.parametrize("store", keep_in_gate("sqlite", SQL_STORES))
async def test_console_of_a_store_asks_before_it_discards_a_recorded_outcome(site, page):
    with contextlib.closing(holdfast.connect_sync(site.workers.address)) as hf:
        payment = await to_thread(Payment(hf, "unbooked").call, holdfast.Processing(0))
        await to_thread(payment.settle, PAID, fail="book")
    await site.show(page, "closed")
    await expect(page.locator("tbody .badge")).to_have_text("paid but not booked")
    await page.get_by_role("link", name="unbooked", exact=True).click()
    await page.get_by_text("Override the recorded outcome").click()
    dialog = await fill_dialog(page, "Resolve as not done")
    await expect(dialog.get_by_label("Discard the recorded outcome")).to_have_attribute(
        "required", ""
    )
