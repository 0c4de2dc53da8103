"""Tests of the built manual in Chromium: what a reader sees on a laptop and on a phone, and where the search leads."""

from __future__ import annotations

import fcntl
import os
import pkgutil
import re
import shutil
import subprocess
import sys
from inspect import ismodule
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import manual
import pytest
import pytest_asyncio
from manual_names import exists, find_names
from playwright.async_api import expect

from coordinator.console.browsing import chromium, program
from kit.requirements import cannot_run

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from playwright.async_api import Browser, Page, Route

pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(600),
    pytest.mark.asyncio(loop_scope="module"),
]

WAIT_MS = 120_000
"""For the search to index the site."""
MAX_HTTP_PAGE_PIXELS = 20_000
PAGES = sorted(path.relative_to(manual.DOCS) for path in manual.DOCS.rglob("*.md"))
LAPTOP = {"width": 1366, "height": 768}
PHONE = {"width": 360, "height": 740}
FIND_CUT_LINES = """() => [...document.querySelectorAll("pre > code")]
    .filter((block) => block.scrollWidth > block.clientWidth)
    .map((block) => block.innerText.split("\\n").sort((a, b) => b.length - a.length)[0])"""
"""Returns the longest line of each code block that needs scrolling."""
FIND_CLIPPED_TEXT = """() => [...document.querySelectorAll("article :is(h1, h2, h3, h4, p, li)")]
    .filter((each) => !each.closest("table, p:has(> img)"))
    .filter((each) => each.getBoundingClientRect().left + each.scrollWidth > innerWidth)
    .map((each) => each.innerText)"""
"""Returns what reaches beyond the window. Tables, pictures and code blocks scroll by themselves."""
FIND_UNREADABLE_PICTURES = """() => [...document.querySelectorAll("article img[src$='.svg']")]
    .filter((each) => each.getBoundingClientRect().width < 0.7 * each.naturalWidth
        || getComputedStyle(each.parentElement).overflowX !== "auto")
    .map((each) => each.alt)"""
"""Returns the diagrams whose text has shrunk below about 11 pixels, or that do not scroll."""
FIND_CUT_CELLS = """() => [...document.querySelectorAll("article td")]
    .filter((each) => each.textContent.length > 60 && !each.closest("table").querySelector("[style*=right]"))
    .filter((each) => each.offsetWidth < innerWidth / 2
        || each.getBoundingClientRect().left + each.scrollWidth > innerWidth)
    .map((each) => each.innerText)"""
"""Returns the sentences in tables that are squeezed, or reach beyond the window. Tables of figures scroll instead."""
SHOW_BODY = """async ([address, html]) => {
    const base = document.querySelector("base") ?? document.head.appendChild(document.createElement("base"));
    base.href = address;
    document.body = new DOMParser().parseFromString(html, "text/html").body;
    await Promise.all([...document.images].map((image) => image.decode()));
}"""
"""Shows another page's body. All pages have the same styles, and a visit, which loads them again, costs three times as much."""


def build_site(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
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


@pytest.fixture(scope="module")
def site(external_programs: None, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the site once for all workers, in a folder of its own, because `make docs` may run at the same time."""
    own = tmp_path_factory.getbasetemp()
    folder = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "built-site"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            build_site(folder)
            (folder / "complete").touch()
    return folder / "build" / "site"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(external_programs: None) -> AsyncIterator[Browser]:
    if program() is None:
        cannot_run("chromium", "there is none on the PATH")
    async with chromium() as browser:
        yield browser


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def page(browser: Browser, site: Path) -> Page:
    """Return a page without the theme's scripts, which do not affect the layout."""
    page = await browser.new_page(java_script_enabled=False)
    await page.goto((site / "index.html").as_uri())
    return page


async def visit_home_page(browser: Browser, site: Path) -> Page:
    """Return the home page with the site's scripts, whose search does not work on `file:` addresses."""

    async def serve_file(route: Route) -> None:
        await route.fulfill(path=site / urlsplit(route.request.url).path.lstrip("/"))

    page = await browser.new_page(viewport=LAPTOP)
    page.set_default_timeout(WAIT_MS)
    await page.context.route("**/*", serve_file)
    await page.goto("http://localhost/index.html")
    return page


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def search(browser: Browser, site: Path) -> Page:
    """Return the home page with its search box open."""
    page = await visit_home_page(browser, site)
    await page.locator(".md-search__button").click()
    return page


async def show(page: Page, site: Path, name: Path) -> None:
    file = site / name.with_suffix(".html")
    await page.evaluate(SHOW_BODY, [file.as_uri(), file.read_text("utf-8")])
    await page.evaluate((site / "site.js").read_text("utf-8"))


async def find_on_every_page(page: Page, site: Path, script: str) -> list[str]:
    assert Path("guide/payments.md") in PAGES
    found = []
    for name in PAGES:
        await show(page, site, name)
        found += [f"{name}: {text}" for text in await page.evaluate(script)]
    return found


async def test_reader_sees_whole_code_on_a_laptop(site: Path, page: Page) -> None:
    await page.set_viewport_size(LAPTOP)
    cut = await find_on_every_page(page, site, FIND_CUT_LINES)
    assert not cut, "\n".join(["keep code within 100 columns:", *cut])


async def test_reader_can_read_text_diagrams_and_tables_on_a_phone(site: Path, page: Page) -> None:
    await page.set_viewport_size(PHONE)
    scripts = ", ".join([FIND_CLIPPED_TEXT, FIND_UNREADABLE_PICTURES, FIND_CUT_CELLS])
    assert await find_on_every_page(page, site, f"[{scripts}].flatMap((find) => find())") == []


async def test_site_follows_each_change_of_the_systems_colour_scheme(
    browser: Browser, site: Path
) -> None:
    async with await visit_home_page(browser, site) as page:
        for system, scheme in (("dark", "slate"), ("light", "default")):
            await page.emulate_media(color_scheme=system)
            await page.reload()
            body = expect(page.locator("body"))
            await body.to_have_attribute("data-md-color-scheme", scheme, timeout=WAIT_MS)


async def test_python_reference_shows_values_of_defaults(site: Path, page: Page) -> None:
    await show(page, site, Path("reference/python/connecting.md"))
    text = await page.inner_text("article")
    assert "ttl: Duration = 10.0," in text
    assert "_SECONDS" not in text


async def test_python_reference_shows_exactly_the_names_that_a_release_records(site: Path) -> None:
    """Without `members`, the entry of a module also shows the names that are not in its `__all__`."""
    pages = [each for each in PAGES if each.parent.name == "python"]
    html = "".join((site / page.with_suffix(".html")).read_text() for page in pages)
    shown = set(re.findall(r'<h\d id="(holdfast[\w.]*)"', html))
    modules = {each for each in shown if exists(each) and ismodule(pkgutil.resolve_name(each))}
    assert "holdfast.tracing" in modules
    for module in modules:
        names = {each for each in shown - modules if each.rpartition(".")[0] == module}
        assert names == find_names(f"::: {module}") - {module}


async def test_no_page_of_the_http_reference_is_huge(site: Path, page: Page) -> None:
    await page.set_viewport_size(LAPTOP)
    heights = {}
    for name in PAGES:
        if name.as_posix().startswith("reference/http"):
            await show(page, site, name)
            heights[name] = await page.evaluate("document.documentElement.scrollHeight")
    assert LAPTOP["height"] < max(heights.values()) < MAX_HTTP_PAGE_PIXELS, heights


@pytest.mark.parametrize(
    ("query", "target"),
    [
        ("AcquireLock", "reference/python/locks.html#.*acquire_lock.*"),
        ("acquire_lock", "reference/python/locks.html#.*acquire_lock.*"),
        ("ReleaseLock", "reference/python/locks.html#.*release_lock"),
        ("what if my lock is lost", "guide/client.html#when-a-lock-is-lost"),
        ("What happens when a lock is lost?", "guide/client.html#when-a-lock-is-lost"),
        ("how to lock a Django row", "guide/django.html#"),
        ("how do I bill a subscription", "guide/subscriptions.html#"),
        ("unique task", "guide/celery.html#.*unique-task.*"),
        ("select_for_update", "guide/django.html#.*select_for_update.*"),
        ("who holds", "operations/operators.html#who-holds-the-lock"),
        ("who has the lock", "operations/operators.html#who-holds-the-lock"),
        ("stuck lock", "operations/operators.html#a-lock-is-stuck"),
        ("Idempotency-Key", "guide/.*#.*idempotency-key-header"),
        ("redlock", "guide/coming-from.html#.*redlock.*"),
        ("typescript", "(guide|reference)/typescript.html#"),
        ("/v1/locks/acquire", "reference/http/locks.html#post-v1locksacquire"),
    ],
)
async def test_first_result_of_the_search_is_the_section_that_answers(
    search: Page, query: str, target: str
) -> None:
    box, results = search.get_by_role("combobox"), search.get_by_role("option")
    await box.clear()
    await expect(results).to_have_count(0, timeout=WAIT_MS)
    await box.fill(query)
    first = urlsplit(await results.first.get_attribute("href") or "")
    assert re.fullmatch(f"/{target}", f"{first.path}#{first.fragment}")
