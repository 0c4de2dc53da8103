"""Tests of listing, exporting and resolving closed keys in the web console, and of opening a payment's page."""

from __future__ import annotations

import csv
import io
import re
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import expect

import holdfast
from coordinator.console.payments import (
    OWNER,
    CardDeclined,
    attempt,
    leave_in_doubt,
    leave_one_of_each,
)
from coordinator.console.scene import HOSTILE

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(240),  # the first one starts the cluster and the browser
    pytest.mark.asyncio(loop_scope="session"),
]

LISTING = re.compile(r"/v1/closed/read$")
"""The reads of an export or a selection. Polls have a query string."""


@pytest_asyncio.fixture(loop_scope="session")
async def hf(cluster):
    async with holdfast.connect(cluster.url("n1"), owner=OWNER) as hf:
        yield hf


def button(within, name):
    return within.get_by_role("button", name=name)


async def confirm(page, verb):
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Reason").fill("checked")
    await dialog.get_by_label("Your name").fill("ada")
    await button(dialog, verb).click()
    return dialog


async def download(page, name):
    async with page.expect_download() as started:
        await button(page, name).click()
    return Path(await (await started.value).path()).read_bytes()  # noqa: ASYNC240 - a small file


def parse_csv(data):
    return list(csv.DictReader(io.StringIO(data.decode("utf-8-sig"), newline="")))


async def test_list_shows_each_state_with_its_details_and_filters_by_kind(cluster, hf, page):
    await leave_one_of_each(hf, "states")
    await page.goto(f"{cluster.url('n1')}/ui/#/closed/states%2F")
    expected = {
        "1230/collect": "overdue",
        "1234/refund": f'"amount":4200.*in doubt.*ago.*{OWNER}.*TimeoutError1 later attempt.*ConnectionError',
        "12345/collect": r"pendingdue .*, in [12] h",
        "1234/collect": "done.*ch_1",
        "1236/collect": "declined.*CardDeclined: insufficient funds",
    }
    for key, text in expected.items():
        await expect(page.get_by_role("row").filter(has_text=key)).to_have_text(re.compile(text))
    await expect(page.locator("section", has_text="1234/refund")).to_contain_text("2 keys in all")
    await page.get_by_role("button", name="Declined or reversed").click()
    await expect(page.get_by_role("link", name="states/")).to_have_text(["states/1236/collect"])
    [row] = parse_csv(await download(page, "Export the list"))
    assert (row["state"], row["error"]) == ("declined", "CardDeclined")


async def test_key_page_lists_records_below_it_but_not_those_of_a_longer_id(
    cluster, scene, hf, page
):
    await leave_one_of_each(hf, "below")
    await (await scene.program("mailer")).lock("below/1234/mail")
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/below%2F1234")
    verdict = page.locator(".verdict")
    await expect(verdict).to_contain_text("below it: 1 in doubt, 1 done and 1 held.")
    await expect(page.get_by_role("link", name="below/")).to_have_text(
        ["below/1234/collect", "below/1234/refund", "below/1234/mail"]
    )
    await page.get_by_role("link", name="below/1234/refund").click()
    await expect(verdict).to_contain_text(re.compile("TimeoutError.*1 later.*holdfast reconcile"))
    await expect(page.locator(".theirs")).to_contain_text("cus_81")
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/below%2F12345%2Fcollect")
    await expect(verdict).to_contain_text(re.compile("^Pending.*Due"))
    await expect(page.locator(".rows")).to_contain_text("left pending")
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/below%2F1236%2Fcollect")
    await expect(page.locator(".rows")).to_contain_text(
        re.compile("declined CardDeclined.*had no effect RateLimited")
    )


async def test_reopening_a_declined_key_shows_the_loss_and_starts_a_new_idempotency_key(
    cluster, hf, page
):
    await attempt(hf, "bounced", CardDeclined(HOSTILE))
    await page.goto(f"{cluster.url('n1')}/ui/#/lock/bounced")
    await expect(page.locator(".headline")).to_contain_text("Declined: CardDeclined.")
    await button(page, "Resolve as not done").click()
    await expect(page.get_by_role("dialog")).to_contain_text(re.compile("is deleted:.*onerror"))
    await page.get_by_label("Use a new idempotency key").check()
    await button(await confirm(page, "Resolve and reopen"), "Close").click()
    change = page.get_by_role("row").filter(has_text="reopened with a new idempotency key by ada")
    await expect(change.locator("dd")).to_have_text([f"CardDeclined: {HOSTILE}", "no result"])
    await expect(page.locator("img")).to_have_count(0)


async def test_resolving_all_matches_covers_every_page_and_skips_changed_keys(cluster, hf, page):
    keys = [f"outage/{number:02}" for number in range(53)]
    await leave_in_doubt(hf, keys)
    await page.goto(f"{cluster.url('n1')}/ui/#/closed/outage%2F?kind=in_doubt")
    await expect(page.get_by_text("Page 1; 53 keys in all")).to_be_visible()
    await button(page, "Select all that match").click()
    await page.get_by_text("53 keys selected").wait_for()
    await page.get_by_label("Select outage/00").uncheck()
    await button(page, "Resolve as declined").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Selected: 52 in doubt.")
    await attempt(hf, keys[1], None, lookup={"charge": "ch_2"})
    await attempt(hf, keys[2], None, lookup=holdfast.Pending(check_after=600))  # the same token
    await page.get_by_label("Error class").fill("CardDeclined")
    dialog = await confirm(page, "Store the error")
    await expect(dialog).to_contain_text("50 of 52 keys resolved as declined.")
    assert sorted(await dialog.get_by_role("listitem").all_inner_texts()) == [
        "outage/01 it is done now",
        "outage/02 it is pending now",
    ]
    closed = [each async for each in hf.all_closures(prefix="outage/")]
    assert [each.by for each in closed] == ["in_doubt", "done", "pending", *["declined"] * 50]
    assert closed[-1].error == "CardDeclined"


async def test_lost_response_is_reported_as_unknown_and_the_repeat_changes_nothing(
    cluster, hf, page
):
    async def lose_response(route):
        await route.fetch()
        await route.abort()

    async def replace_result():
        await button(page, "Resolve as done").click()
        await expect(page.get_by_role("dialog")).to_contain_text('replaced: "old"')
        await page.get_by_label("Result", exact=True).fill('"new"')
        dialog = await confirm(page, "Store the result")
        await dialog.get_by_label("1 stored result is replaced").check()
        await button(dialog, "Store the result").click()
        return dialog

    await attempt(hf, "unanswered", "old")
    await page.route("**/locks/resolve", lose_response)
    await page.goto(f"{cluster.url('n1')}/ui/#/closed/unanswered")
    await page.get_by_label("Select this page").check()
    dialog = await replace_result()
    await expect(dialog).to_contain_text("1 key with an unknown outcome, still selected")
    await button(dialog, "Close").click()
    stored = (await hf.read_lock("unanswered")).closed
    await expect(await replace_result()).to_contain_text("1 key had this result already.")
    assert stored.result == '"new"'
    assert (await hf.read_lock("unanswered")).closed.token == stored.token


async def test_export_reads_every_page_and_saves_no_file_if_one_fails(cluster, hf, page):
    keys = [f"export/{number}" for number in range(5)]
    await leave_in_doubt(hf, keys)
    refusals, downloads = [{"code": "forbidden", "detail": "no longer allowed"}], []

    async def serve_small_pages(route):
        body = route.request.post_data_json
        if body["limit"] is not None:
            await route.continue_(post_data=body | {"limit": 10**6})
        elif "after" in body and refusals:
            await route.fulfill(status=403, json=refusals.pop())
        else:
            await route.continue_(post_data=body | {"limit": 2})

    await page.route(LISTING, serve_small_pages)
    page.on("download", lambda download: downloads.append(download.url))
    await page.goto(f"{cluster.url('n1')}/ui/#/closed/export%2F")
    await button(page, "Export the list").click()
    await expect(page.get_by_text("No file was saved: no longer allowed.")).to_be_visible()
    data = await download(page, "Export the list")
    await expect(page.get_by_text("Exported 5 keys to closed-keys-")).to_be_visible()
    assert len(downloads) == 1
    assert data.startswith(b"\xef\xbb\xbfkey,token,state,since,")
    rows = parse_csv(data)
    assert [row["key"] for row in rows] == keys
    closed = (await hf.read_lock(keys[0])).closed
    assert {
        "token": f"t{closed.token}",
        "since": f"{closed.ended_at:%Y-%m-%dT%H:%M:%SZ}",
        "owner": f"'{OWNER}",
        "error": "TimeoutError",
        "arguments": closed.doubt.arguments,
    }.items() <= rows[0].items()
    await page.get_by_label("Select export/3").check()
    assert parse_csv(await download(page, "Export the selection")) == [rows[3]]
