"""Tests that the version rises with the format level and the public API, and that all files state the same version."""

from __future__ import annotations

import copy
import json
import pkgutil
import re
import shutil
from contextlib import suppress
from pathlib import Path

import click
import griffe
import pytest
import version_record
import yaml
from public_surface import MODULES, OPAQUE_CLASSES, written
from version_record import COPIES, VersionError, Versions, read_present_surface

import holdfast
from holdfast.cli.app import command
from holdfast.table.formats import levels
from holdfast.table.limits.definitions import (
    LIMITS_ADDED_LATER,
    Limits,
    hash_limits,
    with_former_defaults,
)
from holdfast_coordinator.redis.commands.command_table import COMMANDS

ROOT = Path(__file__).parents[2]
PACKAGE = r"holdfast(?:_ledger|_coordinator)?"
SURFACE = {"python": {"connect()": {"ttl": "optional"}}, "format": {"level 1": {}}}
GROWN = SURFACE | {"format": {"level 1": {}, "level 2": {}}}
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


@pytest.fixture(scope="module")
def present():
    return read_present_surface()


@pytest.fixture
def developed(tmp_path) -> Versions:
    """Return the `Versions` of a temporary repository whose only version, 1.0.0, is unreleased."""
    (tmp_path / "tests" / "fixtures" / "surface").mkdir(parents=True)
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n\n## 1.0.0 (unreleased)\n\nText.\n")
    return Versions(tmp_path, "1.0.0")


@pytest.fixture
def released(developed) -> Versions:
    developed.release(SURFACE)
    return developed


@pytest.fixture
def repository(tmp_path) -> Versions:
    """Return the `Versions` of a copy of this repository's pages and manifests, in which the current version is released."""
    for pattern in FILES_WITH_VERSIONS:
        for path in filter(Path.is_file, ROOT.glob(pattern)):
            target = tmp_path / path.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
    (tmp_path / "tests" / "fixtures" / "surface").mkdir(parents=True)
    (tmp_path / "CHANGELOG.md").write_text(f"## {holdfast.__version__} (unreleased)\n\nText.\n")
    versions = Versions(tmp_path, holdfast.__version__)
    versions.release(SURFACE)
    return versions


def read_files(versions: Versions) -> dict[str, str]:
    return {
        path.relative_to(versions.root).as_posix(): path.read_text(errors="replace")
        for path in filter(Path.is_file, versions.root.rglob("*"))
    }


def find_copies(versions: Versions) -> set[tuple[str, str]]:
    """Return the name of each file that states Holdfast's version, with that version."""
    pattern = re.compile(rf"(?:{BEFORE_A_COPY})(\d+\.\d+\.\d+)", re.MULTILINE)
    files = read_files(versions)
    return {(name, version) for name in files for version in pattern.findall(files[name])}


def edit_changelog(versions: Versions, old: str, new: str) -> None:
    changelog = versions.root / "CHANGELOG.md"
    changelog.write_text(changelog.read_text().replace(old, new))


def test_format_level_and_public_surface_are_those_recorded_for_this_version(present) -> None:
    Versions(ROOT, holdfast.__version__).check(present)


def find_documented_names(page: str) -> set[str]:
    """Return the Python names in a page's `:::` entries, imports and text, but not files or spans such as `holdfast.env`."""
    names = set(re.findall(rf"^::: ({PACKAGE}\S*)", page, re.MULTILINE))
    for module, imported in re.findall(rf"from ({PACKAGE}[\w.]*) import (\([^)]*\)|[\w, ]+)", page):
        names |= {f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", imported)}
    for name in set(re.findall(rf"\b{PACKAGE}(?:\.\w+)+", page)):
        with suppress(AttributeError, ImportError, ValueError):
            pkgutil.resolve_name(name)
            names.add(name)
    return names


@pytest.fixture(scope="module")
def documented_names() -> set[str]:
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("docs/**/*.py")]
    pages = [each for each in files if not each.is_relative_to(ROOT / "docs" / "internals")]
    return find_documented_names("\n".join(page.read_text() for page in pages))


@pytest.fixture(scope="module")
def recorded_names() -> set[str]:
    """Return the dotted names in the current version's record, with the modules and packages that contain them."""
    record = json.loads((ROOT / f"tests/fixtures/surface/{holdfast.__version__}.json").read_text())
    owners = [*record["import"].items(), *record["python"].items()]
    paths = [f"{owner}.{name}".split(".") for owner, names in owners for name in names]
    return {".".join(path[: end + 1]) for path in paths for end in range(len(path))}


def test_documented_names_are_found_in_entries_imports_and_text() -> None:
    page = (
        "::: holdfast.entry\n"
        "from holdfast_ledger import One, Two as Other  # a comment\n"
        "from holdfast.fencing import (\n    Three,\n)\n"
        "Call `holdfast.tracing.instrument()`, and edit `holdfast.env`.\n"
    )
    assert find_documented_names(page) == {
        *("holdfast.entry", "holdfast_ledger.One", "holdfast_ledger.Two"),
        *("holdfast.fencing", "holdfast.fencing.Three", "holdfast.tracing.instrument"),
    }


def test_every_name_in_the_manual_is_recorded(documented_names, recorded_names) -> None:
    assert "holdfast.tracing.instrument" in documented_names
    missing = sorted(documented_names - recorded_names)
    assert not missing, (
        f"add {missing} to MODULES or SINGLE_NAMES in tools/public_surface.py, and run `make generate`"
    )


@pytest.mark.slow
def test_every_member_that_the_reference_shows_is_recorded(
    documented_names, recorded_names
) -> None:
    """The reference takes members from the source, so it also shows those that only an instance has."""
    loader = griffe.GriffeLoader(search_paths=[ROOT / "client"])
    for package in ("holdfast", "holdfast_ledger"):
        loader.load(package)
    shown, pending = set(), list(documented_names - set(OPAQUE_CLASSES))
    while pending:
        shown.add(name := pending.pop())
        found = loader.modules_collection[name]
        if found.is_class:
            shown |= {f"{name}.{each}" for each in found.all_members if each[0] != "_"}
        elif name in MODULES and name != "holdfast":
            pending += [
                f"{name}.{each}"
                for each, member in found.members.items()
                if member.is_public and not member.is_module
            ]
    assert {"holdfast.NotAcquired.holders", "holdfast.fencing.Stale.highest"} <= shown
    assert sorted(shown - recorded_names) == []


def test_new_level_name_flag_and_redis_command_in_the_product_fail_the_check(
    developed, present, monkeypatch
) -> None:
    developed.release(present)
    monkeypatch.setattr(levels, "HIGHEST_LEVEL", levels.HIGHEST_LEVEL + 1)
    monkeypatch.setattr(holdfast.AsyncClient, "added", lambda _self: None, raising=False)
    monkeypatch.setattr(command, "params", [*command.params, click.Option(["--added"])])
    monkeypatch.setitem(COMMANDS, b"ADDED", COMMANDS[b"GET"])
    with pytest.raises(VersionError, match="raise the version") as refusal:
        developed.check(read_present_surface())
    assert {
        f"+ format: level {levels.HIGHEST_LEVEL}",
        "+ python: holdfast.AsyncClient.added()",
        "+ command: holdfast: --added (optional)",
        "+ redis: ADDED",
    } <= set(str(refusal.value).splitlines())


@pytest.mark.parametrize(
    ("part", "thing"), [("http", "POST /v1/locks/acquire request"), ("settings", "cluster.yml")]
)
def test_new_field_or_setting_fails_the_check(developed, present, part, thing) -> None:
    developed.release(present)
    changed = copy.deepcopy(present)
    changed[part][thing]["added"] = "optional"
    with pytest.raises(VersionError, match=f"{part}: {thing}: added"):
        developed.check(changed)


def test_change_of_an_unreleased_version_fails_until_it_is_recorded(developed) -> None:
    developed.update(SURFACE)
    with pytest.raises(VersionError, match=r"lines: run `make generate`"):
        developed.check(GROWN)
    developed.update(GROWN)
    developed.check(GROWN)


@pytest.mark.parametrize("action", [Versions.update, Versions.release])
def test_released_version_cannot_be_recorded_again(released, action) -> None:
    with pytest.raises(VersionError, match="raise the version"):
        action(released, GROWN)
    released.check(SURFACE)


def test_rewritten_or_deleted_record_of_a_released_version_fails_the_check(released) -> None:
    record = released.root / "tests" / "fixtures" / "surface" / "1.0.0.json"
    record.write_text(written(GROWN))
    with pytest.raises(VersionError, match=r"released version 1\.0\.0 has changed"):
        released.check(GROWN)
    record.unlink()
    with pytest.raises(VersionError, match=r"released version 1\.0\.0 has changed"):
        released.update(GROWN)


@pytest.mark.parametrize(
    ("version", "heading", "words"),
    [
        ("1.1.0", "## 1.0.0", r"does not begin with version 1\.1\.0"),
        ("1.0.0", "## 1.0.0 (unreleased)", "without a digest"),
        ("1.0.0", "## 1.0.0 (unreleased)\n\n## 1.0.0", "make each higher"),
        ("0.9.0", "## 0.9.0 (unreleased)\n\n## 1.0.0", "make each higher"),
        ("1.1.0", "## 1.1.0\n\n## 1.0.0", "has no digest"),
    ],
)
def test_changelog_that_reopens_or_misorders_a_version_is_refused(
    released, version, heading, words
) -> None:
    edit_changelog(released, "## 1.0.0", heading)
    with pytest.raises(VersionError, match=words):
        Versions(released.root, version).update(GROWN)


@pytest.mark.parametrize("action", [Versions.check, Versions.update, Versions.release])
@pytest.mark.parametrize(
    ("old", "new"),
    [("Text.\n", "Text.\n* News.\n"), ("Text.", "Test."), ("Text.\n", ""), ("<!-- text", "<!--")],
)
def test_edit_of_a_released_section_is_refused_with_advice_to_open_the_next_version(
    released, action, old, new
) -> None:
    edit_changelog(released, old, new)
    with pytest.raises(VersionError, match=r"1\.0\.0 in CHANGELOG\.md has changed: open the next"):
        action(released, SURFACE)


def test_line_in_a_released_section_passes_once_it_is_moved_to_the_opened_version(
    repository,
) -> None:
    edit_changelog(repository, "Text.\n", "Text.\n* News.\n")
    repository.open("90.0.0", SURFACE)
    following = Versions(repository.root, "90.0.0")
    with pytest.raises(VersionError, match=r"move your change to the section of 90\.0\.0"):
        following.check(SURFACE)
    edit_changelog(following, "* News.\n", "")
    edit_changelog(following, "(unreleased)\n", "(unreleased)\n\n* News.\n")
    following.check(SURFACE)


def test_amend_accepts_the_edit_of_the_named_section_only(released, monkeypatch) -> None:
    edit_changelog(released, "## 1.0.0", "## 1.1.0 (unreleased)\n\nText.\n\n## 1.0.0")
    following = Versions(released.root, "1.1.0")
    following.release(SURFACE)
    edit_changelog(following, "Text.\n", "Text.\n\n### Upgrading\n")
    monkeypatch.setattr(version_record, "ROOT", following.root)
    monkeypatch.setattr(holdfast, "__version__", following.current)
    monkeypatch.setattr("sys.argv", ["version_record.py", "amend", "1.1.0"])
    assert version_record.main() == 0
    with pytest.raises(VersionError, match=r"amend 1\.0\.0`"):
        following.check(SURFACE)
    following.amend("1.0.0")
    following.check(SURFACE)
    assert read_files(following)["CHANGELOG.md"].count("Text.\n\n### Upgrading\n") == 2


def test_amend_does_not_accept_a_changed_record(released) -> None:
    (released.root / "tests" / "fixtures" / "surface" / "1.0.0.json").write_text(written(GROWN))
    with pytest.raises(VersionError, match=r"record of the released version 1\.0\.0 has changed"):
        released.amend("1.0.0")


@pytest.mark.parametrize("version", ["1.0.0", "1.0.0 (unreleased)", "0.9.0"])
def test_amend_refuses_a_version_that_is_not_released(developed, version) -> None:
    with pytest.raises(VersionError, match="give a released version"):
        developed.amend(version)


def test_higher_version_may_change_the_surface(released) -> None:
    edit_changelog(released, "## 1.0.0", "## 1.1.0 (unreleased)\n\n## 1.0.0")
    following = Versions(released.root, "1.1.0")
    following.release(GROWN)
    with pytest.raises(VersionError, match="- format: level 2"):
        following.check(SURFACE)


def test_open_raises_every_copy_of_the_version_release_after_release(repository) -> None:
    for version in ("90.9.0", "90.10.0", "90.10.1", "100.0.0"):
        repository.open(version, GROWN)
        assert find_copies(repository) == {(name, version) for name in COPIES}
        repository = Versions(repository.root, version)
        repository.check(GROWN)
        repository.release(GROWN)


def test_open_keeps_the_section_and_the_record_of_a_released_version(repository) -> None:
    before = read_files(repository)
    assert "as an earlier release" in repository.open("90.0.0", GROWN)
    after = read_files(repository)
    changed = {name for name in before | after if before.get(name) != after.get(name)}
    assert changed == {*COPIES, "CHANGELOG.md", "tests/fixtures/surface/90.0.0.json"}
    assert after["CHANGELOG.md"] == "## 90.0.0 (unreleased)\n\n" + before["CHANGELOG.md"]


def test_open_keeps_history_and_the_equal_version_of_another_package(repository) -> None:
    old = repository.current
    page = repository.root / "docs/operations/upgrading.md"
    history = f"Workers of {old} or later.\n| {old} | this release | 12 |\n"
    page.write_text(page.read_text() + history)
    lock_file = repository.root / "client/typescript/package-lock.json"
    lock = json.loads(lock_file.read_text())
    lock["packages"]["node_modules/other"] = {"version": old}
    lock_file.write_text(json.dumps(lock, indent=2))

    repository.open("90.0.0", SURFACE)

    assert page.read_text().endswith(history)
    lock["version"] = lock["packages"][""]["version"] = "90.0.0"
    assert json.loads(lock_file.read_text()) == lock


def test_open_renames_an_unreleased_version(repository) -> None:
    repository.open("90.0.0", GROWN)
    edit_changelog(repository, "(unreleased)\n", "(unreleased)\n\nNews.\n")
    expected = {
        name.replace("90.0.0", "91.0.0"): text.replace("90.0.0", "91.0.0")
        for name, text in read_files(repository).items()
    }
    assert "renamed" in Versions(repository.root, "90.0.0").open("91.0.0", GROWN)
    assert read_files(repository) == expected


@pytest.mark.parametrize(
    ("version", "words"),
    [
        *((each, "three numbers") for each in ("", "90.0", "v90.0.0", "90.0.0rc1", "90.01.0")),
        *((each, "higher than") for each in ("0.1.0", holdfast.__version__)),
    ],
)
def test_open_refuses_a_malformed_or_not_higher_version_and_changes_nothing(
    repository, version, words
) -> None:
    before = read_files(repository)
    with pytest.raises(VersionError, match=words):
        repository.open(version, SURFACE)
    assert read_files(repository) == before


@pytest.mark.parametrize("name", ["docs/operations/upgrading.md", "CHANGELOG.md"])
def test_open_names_a_file_that_lacks_the_version_and_changes_nothing(repository, name) -> None:
    (repository.root / name).write_text("Rewritten.\n")
    before = read_files(repository)
    with pytest.raises(VersionError, match=name):
        repository.open("90.0.0", SURFACE)
    assert read_files(repository) == before


def test_open_on_the_command_line_reports_the_new_version(repository, monkeypatch, capsys) -> None:
    monkeypatch.setattr(version_record, "ROOT", repository.root)
    monkeypatch.setattr(version_record, "read_present_surface", lambda: GROWN)
    monkeypatch.setattr("sys.argv", ["version_record.py", "open", "90.0.0"])
    assert version_record.main() == 0
    assert capsys.readouterr().out.startswith("opened 90.0.0")


def test_command_that_is_declared_but_not_installed_is_not_recorded_as_absent(tmp_path) -> None:
    project = (ROOT / "pyproject.toml").read_text().replace("\nserve = ", "\nadded = ")
    (tmp_path / "pyproject.toml").write_text(project)
    with pytest.raises(VersionError, match="added, serve: run `make install`"):
        read_present_surface(tmp_path)


def test_chart_and_pages_name_the_current_version() -> None:
    chart = yaml.safe_load((ROOT / "deploy" / "helm" / "holdfast" / "Chart.yaml").read_text())
    named = {("Chart.yaml", chart["version"]), ("Chart.yaml", chart["appVersion"])}
    for page in (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("deploy/**/*.md")):
        found = re.findall(r"(?:holdfast_locks-|\[version )(\d+\.\d+\.\d+)", page.read_text())
        named |= {(page.name, version) for version in found}
    assert {"README.md", "upgrading.md"} <= {name for name, _ in named}
    assert [each for each in named if each[1] != holdfast.__version__] == []


def test_upgrading_page_lists_every_format_level() -> None:
    page = (ROOT / "docs/operations/upgrading.md").read_text()
    section = page.partition("## Format levels")[2].partition("\n## ")[0]
    listed = re.findall(r"^\| (\d+) \| ", section, re.MULTILINE)
    assert list(map(int, listed)) == list(range(levels.LOWEST_LEVEL, levels.HIGHEST_LEVEL + 1))


def test_hash_of_the_default_limits_is_unchanged_since_the_first_release() -> None:
    """Nodes compare a hash of their configured limits, so the hash of the defaults must never change between versions.

    Otherwise old and new nodes would refuse each other during an upgrade. To keep the hash, list a new limit in
    `LIMITS_ADDED_LATER`, and the old value of a changed default in `FORMER_DEFAULTS`.
    """
    assert hash_limits(with_former_defaults(Limits())).hex() == "af82e199c71bc989ee55d227d6c12f95"
    assert hash_limits(Limits(waiters_max=7)) != hash_limits(Limits())
    assert all(name in Limits.__dataclass_fields__ for name in LIMITS_ADDED_LATER)
