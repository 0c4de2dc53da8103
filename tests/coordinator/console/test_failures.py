"""Tests of the web console during node failures and quorum loss, and of its prompt for a bearer token."""

from __future__ import annotations

import hashlib

import pytest
from playwright.async_api import expect

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(240),  # the first one starts the cluster and the browser
    pytest.mark.asyncio(loop_scope="session"),
]

ACCESS = """
access:
  identities:
    - name: ann
      bearer_sha256: [{}]
      may: [{{rights: [read]}}]
"""


async def test_open_page_survives_node_failure_and_quorum_loss(cluster, scene, page):
    await (await scene.program("survivor", 120_000)).lock("kept/1")
    await page.goto(f"{cluster.url('n3')}/ui/#/lock/kept%2F1")
    verdict = page.locator(".verdict")
    await expect(verdict).to_contain_text("survivor has held it")
    await cluster.kill("n3")
    try:
        await page.wait_for_url(lambda url: not url.startswith(cluster.url("n3")), timeout=60_000)
        assert page.url.endswith("/ui/#/lock/kept%2F1")
        await expect(verdict).to_contain_text("survivor has held it")
        here, other = ("n1", "n2") if page.url.startswith(cluster.url("n1")) else ("n2", "n1")
        await cluster.kill(other)
        await expect(page.locator(".notice")).to_contain_text(f"{here} is cut off", timeout=60_000)
        await expect(verdict).to_contain_text("survivor")
        await page.goto(f"{cluster.url(here)}/ui/#/cluster")
        await expect(page.locator(".findings")).to_contain_text("start any node that is stopped")
    finally:
        await cluster.start(*(name for name in cluster.names if name not in cluster.running))
    await expect(page.get_by_text("any node that is stopped")).to_have_count(0, timeout=60_000)


async def test_bearer_token_is_prompted_for_and_kept_only_in_page_memory(
    browser, page, new_cluster
):
    settings = ACCESS.format(hashlib.sha256(b"the token of ann").hexdigest())
    async with new_cluster(nodes=1, settings=settings) as cluster:
        requested: list[str] = []
        page.on("request", lambda request: requested.append(request.url))
        await page.goto(f"{cluster.url('n1')}/ui/")
        field = page.get_by_label("Bearer token")
        await field.fill("wrong")
        await field.press("Enter")
        await expect(page.get_by_role("alert")).to_contain_text("does not know this token")
        await field.fill("the token of ann")
        await field.press("Enter")
        await expect(page.get_by_text("No lock is held")).to_be_visible()
        assert not any("token" in url for url in requested)
        kept = "JSON.stringify([{...localStorage}, {...sessionStorage}, document.cookie, location.href])"
        assert "token" not in await page.evaluate(kept)
        await page.reload()
        await expect(field).to_be_visible()
