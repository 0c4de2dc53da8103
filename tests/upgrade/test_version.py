"""Tests of releasing and opening a version, and that all files state the same version."""

from __future__ import annotations

import json
import re
import runpy
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import version_record
import yaml
from previous_release import PAGE, PREVIOUS, MissingRelease, Release, read_previous_release
from public_surface import RECORD
from version_record import COPIES, VERSION_FILE, VersionError, Versions, read_present_surface

import holdfast
from holdfast._version import PREVIOUS_RELEASE
from holdfast.table.formats import levels
from holdfast.table.limits.definitions import (
    LIMITS_ADDED_LATER,
    Limits,
    hash_limits,
    with_former_defaults,
)

ROOT = Path(__file__).parents[2]
SURFACE = {"python": {"holdfast.DAY": {}}}
FILES_WITH_VERSIONS = (
    "*.md",
    "*.toml",
    "docs/**/*.md",
    "deploy/**/*.*",
    "deploy/**/Dockerfile",
    "examples/*/*.*",
    "client/holdfast/_version.py",
    "client/typescript/*.*",
    "jepsen_like/*.*",
)
BEFORE_A_COPY = (
    r"holdfast[_-](?:locks|jepsen)(?:-|\S*==)|holdfast:|\[version |"
    r'^(?:version|appVersion|__version__)\W+|"holdfast-locks",\s+"version\W+'
)
"""Describes copies of the version independently of `COPIES`, so that a test finds those that the tool does not know."""


@pytest.fixture
def developed(tmp_path) -> Versions:
    """Return the `Versions` of a copy of this repository's pages and manifests, in which the current version is unreleased."""
    for pattern in FILES_WITH_VERSIONS:
        for path in filter(Path.is_file, ROOT.glob(pattern)):
            target = tmp_path / path.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
    page = tmp_path / PAGE
    page.write_text(re.sub(r".*\| this release \|.*\n", "", page.read_text()))
    (tmp_path / RECORD).parent.mkdir(parents=True)
    (tmp_path / RECORD).write_text('{"python": {}}')
    (tmp_path / "CHANGELOG.md").write_text(f"## {holdfast.__version__} (unreleased)\n\nText.\n")
    versions = Versions(tmp_path, holdfast.__version__, levels.HIGHEST_LEVEL)
    run_git(versions, "init", "--quiet")
    commit(versions)
    return versions


@pytest.fixture
def released(developed) -> Versions:
    developed.release(SURFACE)
    commit(developed)
    return developed


def run_git(versions: Versions, *arguments: str) -> str:
    settings = ("user.name=test", "user.email=test@example.com", "commit.gpgsign=false")
    command = ["git", *(part for each in settings for part in ("-c", each)), *arguments]
    return subprocess.check_output(command, cwd=versions.root, text=True).strip()  # noqa: S603 - fixed commands


def commit(versions: Versions) -> str:
    """Commit the changelog, which is all that `open` reads from git, and return the short hash."""
    run_git(versions, "add", "CHANGELOG.md")
    run_git(versions, "commit", "--quiet", "--message=change")
    return run_git(versions, "rev-parse", "--short=8", "HEAD")


def read_files(versions: Versions) -> dict[str, str]:
    return {
        path.relative_to(versions.root).as_posix(): path.read_text(errors="replace")
        for path in filter(Path.is_file, versions.root.rglob("*"))
        if ".git" not in path.parts
    }


def find_copies(versions: Versions) -> set[tuple[str, str]]:
    """Return the name of each file that states Holdfast's version, with that version."""
    pattern = re.compile(rf"(?:{BEFORE_A_COPY})(\d+\.\d+\.\d+)", re.MULTILINE)
    files = read_files(versions)
    return {(name, version) for name in files for version in pattern.findall(files[name])}


@pytest.mark.slow
def test_release_closes_the_heading_lists_the_version_and_rewrites_the_record(released) -> None:
    files = read_files(released)
    assert files["CHANGELOG.md"] == f"## {released.current}\n\nText.\n"
    assert f"| {PREVIOUS.level} |\n| {released.current} | this release | " in files[PAGE]
    assert json.loads(files[RECORD]) == SURFACE
    assert read_previous_release(released.root) == PREVIOUS


@pytest.mark.slow
def test_second_release_updates_only_the_record_and_the_level(released) -> None:
    expected = read_files(released)
    expected[PAGE] = expected[PAGE].replace(f"this release | {released.level}", "this release | 99")
    expected[RECORD] = expected[RECORD].replace("DAY", "UNKNOWN")
    replace(released, level=99).release({"python": {"holdfast.UNKNOWN": {}}})
    assert read_files(released) == expected


@pytest.mark.slow
def test_release_refuses_to_overwrite_a_record_that_the_tree_breaks(developed) -> None:
    (developed.root / RECORD).write_text('{"python": {"holdfast.removed()": {}}}')
    before = read_files(developed)
    with pytest.raises(VersionError, match=r"upgrade step\npython: holdfast\.removed\(\): gone"):
        developed.release(SURFACE)
    assert read_files(developed) == before


@pytest.mark.slow
def test_open_raises_every_copy_and_names_the_previous_release_each_time(developed) -> None:
    versions = developed
    for version in ("90.9.0", "90.10.0", "100.0.0"):
        versions.release(SURFACE)
        finished = Release(versions.current, commit(versions), versions.level)
        versions.open(version)
        assert find_copies(versions) == {(name, version) for name in COPIES}
        assert read_previous_release(versions.root) == finished
        assert f"\nformat_level_max: {finished.level} " in (versions.root / PAGE).read_text()
        constants = runpy.run_path(str(versions.root / VERSION_FILE))
        assert constants["PREVIOUS_RELEASE"] == finished.version
        versions = Versions(versions.root, version, versions.level + 1)


@pytest.mark.slow
def test_open_keeps_the_section_and_the_record_of_a_released_version(released) -> None:
    before = read_files(released)
    released.open("90.0.0")
    after = read_files(released)
    changed = {name for name in before | after if before.get(name) != after.get(name)}
    assert changed == {*COPIES, "CHANGELOG.md"}
    assert after["CHANGELOG.md"] == "## 90.0.0 (unreleased)\n\n" + before["CHANGELOG.md"]


@pytest.mark.slow
def test_open_keeps_history_and_the_equal_version_of_another_package(released) -> None:
    page = released.root / PAGE
    history = f"Workers of {released.current} or later.\n"
    page.write_text(page.read_text() + history)
    lock_file = released.root / "client/typescript/package-lock.json"
    lock = json.loads(lock_file.read_text())
    lock["packages"]["node_modules/other"] = {"version": released.current}
    lock_file.write_text(json.dumps(lock, indent=2))

    released.open("90.0.0")

    assert page.read_text().endswith(history)
    lock["version"] = lock["packages"][""]["version"] = "90.0.0"
    assert json.loads(lock_file.read_text()) == lock


@pytest.mark.slow
def test_open_renames_an_unreleased_version(developed) -> None:
    assert "renamed" in developed.open("90.0.0")
    assert find_copies(developed) == {(name, "90.0.0") for name in COPIES}
    assert read_files(developed)["CHANGELOG.md"] == "## 90.0.0 (unreleased)\n\nText.\n"
    assert read_previous_release(developed.root) == PREVIOUS


@pytest.mark.slow
def test_open_refuses_a_malformed_or_not_higher_version_and_changes_nothing(developed) -> None:
    before = read_files(developed)
    for version in ("", "90.0", "v90.0.0", "90.0.0rc1", "90.01.0"):
        with pytest.raises(VersionError, match="three numbers"):
            developed.open(version)
    for version in ("0.1.0", developed.current):
        with pytest.raises(VersionError, match="higher than"):
            developed.open(version)
    assert read_files(developed) == before


@pytest.mark.slow
def test_open_refuses_a_release_that_is_not_committed_and_changes_nothing(developed) -> None:
    developed.release(SURFACE)
    before = read_files(developed)
    with pytest.raises(VersionError, match="commit it first"):
        developed.open("90.0.0")
    assert read_files(developed) == before


@pytest.mark.parametrize("name", [PAGE, "CHANGELOG.md"])
@pytest.mark.slow
def test_open_names_a_file_that_lacks_the_version_and_changes_nothing(developed, name) -> None:
    (developed.root / name).write_text("Rewritten.\n")
    before = read_files(developed)
    with pytest.raises(VersionError, match=name):
        developed.open("90.0.0")
    assert read_files(developed) == before


@pytest.mark.slow
def test_command_line_releases_from_the_manual_and_opens(developed, monkeypatch, capsys) -> None:
    monkeypatch.setattr(version_record, "ROOT", developed.root)
    monkeypatch.setattr("sys.argv", ["version_record.py", "release"])
    assert version_record.main() == 0
    assert "holdfast.Client.lock()" in json.loads(read_files(developed)[RECORD])["python"]
    head = commit(developed)
    monkeypatch.setattr("sys.argv", ["version_record.py", "open", "90.0.0"])
    assert version_record.main() == 0
    assert capsys.readouterr().out.splitlines() == [
        f"released {developed.current}",
        f"opened 90.0.0; the previous release is {developed.current}, at {head}",
    ]


def test_release_whose_commit_git_lacks_is_reported_with_the_remedy(tmp_path) -> None:
    with pytest.raises(MissingRelease, match=r"the commit of 1\.0\.0 .* whole history"):
        Release("1.0.0", "0" * 40, 12).unpack(tmp_path)


def test_command_that_is_declared_but_not_installed_is_not_recorded_as_absent(tmp_path) -> None:
    project = (ROOT / "pyproject.toml").read_text().replace("\nserve = ", "\nadded = ")
    (tmp_path / "pyproject.toml").write_text(project)
    with pytest.raises(VersionError, match="added, serve: run `make install`"):
        read_present_surface(tmp_path)


def test_changelog_begins_with_the_current_version_and_the_previous_release() -> None:
    headings = re.findall(r"^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert headings[:2] == [holdfast.__version__, PREVIOUS.version]


def test_nodes_and_tools_name_the_same_previous_release() -> None:
    assert PREVIOUS.version == PREVIOUS_RELEASE


def test_chart_and_pages_name_the_current_version() -> None:
    chart = yaml.safe_load((ROOT / "deploy" / "helm" / "holdfast" / "Chart.yaml").read_text())
    named = {("Chart.yaml", chart["version"]), ("Chart.yaml", chart["appVersion"])}
    for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*.md")):
        found = re.findall(r"(?:holdfast_locks-|\[version )(\d+\.\d+\.\d+)", page.read_text())
        named |= {(page.name, version) for version in found}
    assert {"README.md", "upgrading.md"} <= {name for name, _ in named}
    assert [each for each in named if each[1] != holdfast.__version__] == []


def test_module_to_which_the_upgrading_page_refers_lists_every_format_level() -> None:
    listed = re.findall(r"^    (\d+) {2,}\w", levels.__doc__ or "", re.MULTILINE)
    assert list(map(int, listed)) == list(range(levels.LOWEST_LEVEL, levels.HIGHEST_LEVEL + 1))


def test_hash_of_the_default_limits_is_unchanged_since_the_first_release() -> None:
    """Nodes compare a hash of their configured limits, so the hash of the defaults must never change between versions.

    Otherwise old and new nodes would refuse each other during an upgrade. To keep the hash, list a new limit in
    `LIMITS_ADDED_LATER`, and the old value of a changed default in `FORMER_DEFAULTS`.
    """
    assert hash_limits(with_former_defaults(Limits())).hex() == "af82e199c71bc989ee55d227d6c12f95"
    assert hash_limits(Limits(waiters_max=7)) != hash_limits(Limits())
    assert all(name in Limits.__dataclass_fields__ for name in LIMITS_ADDED_LATER)
