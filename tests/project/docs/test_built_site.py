"""Tests of the built manual in Chromium: what a reader sees on a laptop and on a phone."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import manual
import pytest
import pytest_asyncio

from coordinator.console.browsing import chromium, program
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from playwright.async_api import Page

pytestmark = pytest.mark.timeout(600)

LAPTOP = {"width": 1366, "height": 768}
PHONE = {"width": 360, "height": 740}
FIND_CUT_LINES = """() => [...document.querySelectorAll("pre > code")]
    .filter((block) => block.scrollWidth > block.clientWidth)
    .map((block) => block.innerText.split("\\n").sort((a, b) => b.length - a.length)[0])"""
"""Returns the longest line of each code block that needs scrolling."""
FIND_CLIPPED_TEXT = """() => [...document.querySelectorAll("article :is(h1, h2, h3, h4, p, li, img)")]
    .filter((each) => !each.closest("table"))
    .filter((each) => each.getBoundingClientRect().left + each.scrollWidth > innerWidth)
    .map((each) => each.innerText || each.alt)"""
"""Returns what reaches beyond the window. Tables and code blocks scroll by themselves."""


@pytest.fixture(scope="module")
def site(external_programs: None, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the site in a folder of its own, because `make docs` may run at the same time."""
    folder = tmp_path_factory.mktemp("site")
    shutil.copy(manual.ROOT / "zensical.toml", folder)
    for name in ("client", "tools"):
        (folder / name).symlink_to(manual.ROOT / name)
    manual.assemble(folder / "build" / "manual")
    programs = Path(sys.executable).parent  # has ruff, which formats the signatures
    subprocess.run(  # noqa: S603 - a fixed command
        [programs / "zensical", "build", "--strict"],
        cwd=folder,
        env=os.environ | {"PATH": f"{programs}{os.pathsep}{os.defpath}"},
        check=True,
    )
    return folder / "build" / "site"


@pytest_asyncio.fixture
async def page(external_programs: None) -> AsyncIterator[Page]:
    if program() is None:
        cannot_run("chromium", "there is none on the PATH")
    async with chromium() as browser:
        # The scripts of the site do not affect these widths, and would index all pages for the search at each visit.
        yield await browser.new_page(java_script_enabled=False)


async def test_reader_sees_whole_code_on_a_laptop_whole_text_on_a_phone_and_values_of_defaults(
    site: Path, page: Page
) -> None:
    """This is one test, because each worker that ran a part of it would build the site."""
    faults = []
    manual_pages = [path.relative_to(manual.DOCS) for path in manual.DOCS.rglob("*.md")]
    assert Path("guide/payments.md") in manual_pages
    for name in sorted(manual_pages):
        await page.set_viewport_size(LAPTOP)
        await page.goto((site / name.with_suffix(".html")).as_uri())
        faults += [f"{name}, laptop: {line}" for line in await page.evaluate(FIND_CUT_LINES)]
        await page.set_viewport_size(PHONE)
        faults += [f"{name}, phone: {text}" for text in await page.evaluate(FIND_CLIPPED_TEXT)]
    assert not faults, "\n".join(["keep code within 100 columns:", *faults])

    await page.goto((site / "reference/python/connecting.html").as_uri())
    text = await page.inner_text("article")
    assert "ttl: Duration = 10.0," in text
    assert "_SECONDS" not in text
