"""Tests that the programs and commands of docs/operations/sqlite.md do what the page says."""

from __future__ import annotations

import re
import shlex
import stat
import subprocess
from pathlib import Path

import pytest

import holdfast
from kit.command import run

PAGE = (Path(__file__).parents[3] / "docs/operations/sqlite.md").read_text()


@pytest.fixture
def file(tmp_path):
    for name in ("shop", "backups"):
        (tmp_path / name).mkdir()
    return tmp_path / "shop" / "locks.db"


@pytest.fixture
def blocks(file, tmp_path):
    """Return the page's code blocks in their order, with temporary folders in place of the page's."""
    found = re.findall(r"^```\w+\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    folders = {"/var/lib/shop": file.parent, "/backups": tmp_path / "backups"}
    local = [re.sub("|".join(folders), lambda old: str(folders[old[0]]), each) for each in found]
    return dict(zip(("lock", "back up", "restore", "list"), local, strict=True))


def run_program(program):
    names = {}
    exec(compile(program, "sqlite.md", "exec", dont_inherit=True), names)  # noqa: S102 - our own page
    return names


def test_first_program_creates_the_four_files_with_the_mode_of_the_database(file, blocks, capsys):
    file.touch()
    file.chmod(0o660)
    with run_program(blocks["lock"])["hf"]:
        modes = {each.name: stat.S_IMODE(each.stat().st_mode) for each in file.parent.iterdir()}
    assert capsys.readouterr().out == "I hold the lock\n"
    assert modes == dict.fromkeys(re.findall(r"`(locks\.db[\w-]*)`", PAGE), 0o660)


@pytest.mark.usefixtures("without_lease_pause")
def test_restored_backup_has_its_records_and_starts_a_period_with_higher_tokens(file, blocks):
    address, runs = f"sqlite:///{file}", []

    def work(name: str) -> int:
        runs.append(name)
        return holdfast.current_grant().token

    with holdfast.connect_sync(address) as hf:
        handler = hf.once("work/{name}")(work)
        saved = handler("saved")
        run_program(blocks["back up"])
        lost = handler("lost")
        assert hf.verification_periods() == []

    subprocess.run(["/bin/sh", "-ec", blocks["restore"]], check=True)  # noqa: S603 - our own page
    assert stat.S_IMODE(file.stat().st_mode) == 0o600

    with holdfast.connect_sync(address) as hf:
        handler = hf.once("work/{name}")(work)
        assert handler("saved") == saved
        assert [each.cause for each in hf.verification_periods()] == ["restore"]
        with pytest.raises(holdfast.RecordsLost):
            handler("lost")
        hf.end_verification(reason="the work may be repeated", operator="test")
        assert handler("lost") > lost
    assert runs == ["saved", "lost", "lost"]


def test_command_lists_a_held_key(file, blocks):
    program, *arguments = shlex.split(blocks["list"])
    with holdfast.connect_sync(f"sqlite:///{file}") as hf, hf.lock("nightly-report"):
        result = run(*arguments)
    assert (program, result.exit_code) == ("holdfast", 0)
    assert "nightly-report" in result.stdout
