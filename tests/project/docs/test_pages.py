"""Tests of links and examples in the README and in the documentation pages that have no test module of their own."""

from __future__ import annotations

import json
import re
import shlex
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from holdfast.stores.memory import store as memory

ROOT = Path(__file__).parents[3]
README = ROOT / "README.md"
PAGES = sorted(
    [
        *ROOT.glob("*.md"),
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("jepsen_like/*.md"),
        *ROOT.glob("tests/*.md"),
        *ROOT.glob("examples/*/*.md"),
    ]
)
LINK = re.compile(r"\]\((?!https?://|#)([^)#\s]+)[^)]*\)")
SECTION_LINK = re.compile(r"\]\((?!https?://)([^)#\s]*)#([^)\s]+)\)")
CLUSTER = "http://127.0.0.1:7601,http://127.0.0.1:7602,http://127.0.0.1:7603"


def blocks(page: Path, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_to_files(page: Path) -> None:
    assert [
        link for link in LINK.findall(page.read_text()) if not (page.parent / link).exists()
    ] == []


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the headings of a Markdown page."""
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_to_headings(page: Path) -> None:
    assert [
        f"{link}#{anchor}"
        for link, anchor in SECTION_LINK.findall(page.read_text())
        if not anchor.startswith("holdfast.")  # `make docs` generates and checks these anchors
        and anchor not in anchors(page.parent / link if link else page)
    ] == []


def test_every_page_is_reachable_from_readme() -> None:
    linked = {
        (page.parent / link).resolve()
        for page in (README, ROOT / "docs" / "index.md")
        for link in LINK.findall(page.read_text())
    }
    pages = {*ROOT.glob("docs/**/*.md"), *ROOT.glob("*.md")} - {README}
    assert sorted(page.name for page in pages - linked) == []


def test_make_targets_named_in_the_readme_exist() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert set(re.findall(r"(?:`|^)make ([a-z-]+)", README.read_text(), re.MULTILINE)) <= targets


@pytest.mark.parametrize("name", ["guide/payments.md", "guide/once.md"])
def test_program_of_a_page_prints_the_output_shown(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(memory, "_tables", {})  # no results of earlier tests
    page = ROOT / "docs" / name
    program, (output,) = blocks(page, "python")[-1], blocks(page, "text")
    names = {}
    exec(compile(program, page.name, "exec", dont_inherit=True), names)  # noqa: S102 - our own page
    names["hf"].close()
    assert capsys.readouterr().out == output


def test_scheduled_job_of_the_once_page_runs_once_on_two_machines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", f"sqlite:///{tmp_path}/jobs.db")
    program, _ = blocks(ROOT / "docs" / "guide" / "once.md", "python")
    program = program.replace("datetime.now(UTC)", "datetime(2030, 1, 1)")  # midnight must not pass
    for arguments in ([], [], ["2030-01-01"], ["2029-12-31"]):
        monkeypatch.setattr("sys.argv", ["report.py", *arguments])
        names = {"__name__": "report"}
        exec(compile(program, "once.md", "exec", dont_inherit=True), names)  # noqa: S102 - our own page
        names["hf"].close()
    assert capsys.readouterr().out == (
        "writing the report for 2030-01-01\nwriting the report for 2029-12-31\n"
    )


def test_readme_figures_match_performance_page() -> None:
    performance = (ROOT / "docs" / "internals" / "performance.md").read_text()
    (table,) = re.findall(r"^\|  \| Holdfast \|.*\n(?:\|.*\n)+", README.read_text(), re.MULTILINE)
    cells = re.findall(r"\| ([\d.,]+)(?: ms)?(?= \|)", table)
    assert cells
    for figure in cells:
        assert re.search(rf"(?<![\d.,]){re.escape(figure)}(?![\d,])", performance), figure


@pytest.mark.usefixtures("external_programs")
def test_documented_curl_calls_return_documented_responses(cluster_endpoints: str) -> None:
    page = ROOT / "docs" / "guide" / "http.md"
    nodes = dict(zip(CLUSTER.split(","), cluster_endpoints.split(","), strict=True))
    told: dict[str, Any] = {}
    calls = blocks(page, "sh")
    assert len(calls) == 3
    for call, shown in zip(calls, blocks(page, "json"), strict=True):
        command, option, url, json_option, body = shlex.split(call)
        assert (command, option, json_option) == ("curl", "-s", "--json")
        place, path = url[: len("http://127.0.0.1:7601")], url[len("http://127.0.0.1:7601") :]
        sent = {name: told.get(name, value) for name, value in json.loads(body).items()}
        answer = posted(nodes[place] + path, {**sent, **({"key": "page"} if "key" in sent else {})})
        expected = json.loads(shown)
        assert expected.keys() <= answer.keys()
        for name in expected.keys() & {"code", "status", "mode", "released"}:
            assert answer[name] == expected[name]
        told |= {name: answer[name] for name in ("token", "session") if name in answer}


def posted(url: str, body: dict[str, Any]) -> dict[str, Any]:
    request = urllib.request.Request(  # noqa: S310 - a node of the tests
        url, json.dumps(body).encode(), {"content-type": "application/json"}
    )
    try:
        with urllib.request.urlopen(request, timeout=20) as response:  # noqa: S310 - as above
            answer: dict[str, Any] = json.load(response)
    except urllib.error.HTTPError as refusal:
        with refusal:
            answer = json.load(refusal)
    return answer
