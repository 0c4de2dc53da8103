"""Tests of what a cluster's console shows to tokens with few rights, to a wrong token, and before the cluster is founded."""

from __future__ import annotations

import hashlib
import re

import pytest
import pytest_asyncio
from playwright.async_api import expect

import holdfast
from coordinator.console.test_freshness import leave_in_doubt, open_screen
from kit.waiting import until

pytestmark = [
    pytest.mark.timeout(240),  # the first one starts the cluster and the browser
    pytest.mark.asyncio(loop_scope="session"),
]

RIGHTS = {
    "operator": "{rights: [acquire, read, force, admin]}",
    "reader": "{rights: [read]}",
    "tenant": "{rights: [read], prefixes: [pay/]}",
    "forcer": "{rights: [read]}, {rights: [force], prefixes: [pay/]}",
}
CHANGES = re.compile("force|Resolve|Transfer")


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def url(new_shared_cluster):
    """Yield the address of a cluster with one key in doubt under pay/, two under mail/, and a held lock under each."""
    identities = ", ".join(
        f"{{name: {name}, bearer_sha256: ['{hashlib.sha256(name.encode()).hexdigest()}'], may: [{may}]}}"
        for name, may in RIGHTS.items()
    )
    settings = f"access: {{identities: [{identities}]}}"
    async with (
        new_shared_cluster(nodes=2, settings=settings) as cluster,
        holdfast.connect(cluster.endpoints, token="operator", owner="worker", ttl=600) as client,  # noqa: S106
    ):
        for key in ("pay/1", "mail/1", "mail/2"):
            await leave_in_doubt(client, key)
        async with client.lock("pay/held"), client.lock("mail/held"):
            yield cluster.url("n1")


async def sign_in(page, url, token):
    await page.goto(f"{url}/ui/")
    await page.get_by_label("Bearer token").fill(token)
    await page.get_by_label("Bearer token").press("Enter")


async def test_token_for_one_prefix_sees_only_its_own_counts(url, page):
    await sign_in(page, url, "tenant")
    await expect(page.get_by_text("1 key is in doubt.")).to_be_visible()
    await expect(page.get_by_role("link", name="Closed keys")).to_have_text("Closed keys1 in doubt")
    await open_screen(page, "/cluster")
    await expect(page.locator(".figures")).to_have_text("Held locks1Waiting0Sessions1In doubt1")
    await expect(page.locator(".findings")).to_contain_text("1 key is in doubt")


@pytest.mark.parametrize(
    "token",
    [
        pytest.param("t\u20acken\U0001f511", id="euro"),
        pytest.param("t\x01ken", id="control", marks=pytest.mark.release),
        pytest.param("t" * 9000, id="long", marks=pytest.mark.release),
    ],
)
async def test_token_that_a_header_cannot_carry_is_wrong_and_no_outage(url, page, token):
    await sign_in(page, url, token)
    await expect(page.get_by_role("alert")).to_contain_text("does not know this token")
    await expect(page.locator(".state")).not_to_contain_text("no response")


@pytest.mark.parametrize(
    ("token", "offered"),
    [
        ("reader", []),
        pytest.param("forcer", ["pay/held", "pay/1"], marks=pytest.mark.release),
        pytest.param(
            "operator",
            ["pay/held", "mail/held", "pay/1", "mail/1", "session", "closed", "cluster"],
            marks=pytest.mark.release,
        ),
    ],
)
async def test_buttons_that_change_things_are_offered_only_with_the_right(
    url, page, token, offered
):
    found = []

    async def note_buttons(name, sign):
        """Note whether the screen has such a button, at a moment at which it shows `sign` and its data is live."""
        script = """() => ({
            text: document.body.innerText,
            buttons: [...document.querySelectorAll("main button")].map((each) => each.innerText),
        })"""
        seen = await until(
            lambda: page.evaluate(script),
            lambda seen: sign in seen["text"] and ": live" in seen["text"],
        )
        if any(map(CHANGES.search, seen["buttons"])):
            found.append(name)

    await sign_in(page, url, token)
    for key in ("pay/held", "mail/held", "pay/1", "mail/1"):
        await open_screen(page, f"/lock/{key}")
        await expect(page.get_by_role("heading", name=key)).to_be_visible()
        await note_buttons(key, "What happened")
    await open_screen(page, "/sessions")
    await page.get_by_role("link", name="worker").click()
    await note_buttons("session", "Holds 2 locks")
    await open_screen(page, "/closed")
    await page.get_by_label("Select this page").check()
    await note_buttons("closed", "3 keys selected")
    await open_screen(page, "/cluster")
    await note_buttons("cluster", "Reconcilers")
    assert found == offered


@pytest.mark.release
async def test_node_of_a_cluster_that_was_never_founded_says_how_to_found_it(new_cluster, page):
    cluster = new_cluster()
    cluster.write_config()
    try:
        await cluster.start_without_waiting("n1")
        async with holdfast.connect(cluster.url("n1")) as client:
            await until(
                client.statuses,
                lambda found: isinstance(found[cluster.url("n1")], holdfast.ClusterInfo),
            )
        await page.goto(f"{cluster.url('n1')}/ui/")
        await expect(page.locator(".notice")).to_contain_text("found it with holdfast found")
        await page.get_by_role("link", name="What to do").click()
        await expect(page.locator(".findings code")).to_have_text("holdfast found")
        await expect(page.locator("main")).not_to_contain_text(re.compile("cut off|firewall"))
    finally:
        await cluster.stop()
