"""Fixtures that provide one real cluster and one browser for all tests of the web console."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest_asyncio
from playwright.async_api import expect

from coordinator.console.browsing import chromium, program
from coordinator.console.scene import Scene
from holdfast_coordinator.local_cluster import LocalCluster
from kit.cluster import ClusterFactory
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from playwright.async_api import Browser, Page

WAIT_MS = 60_000
"""For what a page must show. It asks every two seconds."""


@pytest_asyncio.fixture(scope="package", loop_scope="session")
async def browser(external_programs: None) -> AsyncIterator[Browser]:
    if program() is None:
        cannot_run("chromium", "there is none on the PATH")
    expect.set_options(timeout=WAIT_MS)
    async with chromium() as browser:
        yield browser


@pytest_asyncio.fixture(scope="package", loop_scope="session")
async def cluster(new_shared_cluster: ClusterFactory) -> AsyncIterator[LocalCluster]:
    async with new_shared_cluster() as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="package", loop_scope="session")
async def scene(cluster: LocalCluster) -> AsyncIterator[Scene]:
    async with Scene(cluster.url("n1")) as scene:
        yield scene


@pytest_asyncio.fixture(loop_scope="session")
async def page(browser: Browser) -> AsyncIterator[Page]:
    """Yield a new browser page for each test. A JavaScript error on the page fails the test."""
    context = await browser.new_context()
    context.set_default_timeout(WAIT_MS)
    page = await context.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    yield page
    await context.close()
    assert errors == []
