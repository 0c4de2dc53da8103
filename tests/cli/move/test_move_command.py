"""Tests of `holdfast move` and `holdfast unseal` on SQLite files: output, refusals, holders and dry runs."""

from __future__ import annotations

import re
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from msgspec.structs import replace

import holdfast
from cli.move.moved_work import OPERATOR, check_arrival, fill, grants
from holdfast import wire
from holdfast.cli import output
from holdfast.cli.move import opening
from holdfast.stores.sql.calls import moves
from holdfast.table.portable import PortableRecord
from kit.command import run, run_for_json
from kit.waiting import block_until


@pytest.fixture
def source(tmp_path):
    return f"sqlite:///{tmp_path / 'old.db'}"


@pytest.fixture
def target(tmp_path):
    return f"sqlite:///{tmp_path / 'new.db'}"


@pytest.fixture
def old(source):
    with holdfast.connect_sync(source, ttl=60) as hf:
        assert grants(hf)
        yield hf


@pytest.fixture
def new(target):
    with holdfast.connect_sync(target, ttl=60) as hf:
        yield hf


def test_move_copies_every_kind_of_record_and_the_old_store_names_the_new(source, target, old, new):
    shop, fence = fill(old)
    moved = run_for_json("move", source, target, *OPERATOR)
    assert (moved["records"], moved["doubts"], moved["finished"]) == (17, 3, True)
    assert moved["floor"] > fence
    check_arrival(old, new, shop, fence)
    with pytest.raises(holdfast.Sealed, match=f"have moved to {target}"):
        old.acquire_lock("any")


def test_finished_move_copies_nothing_when_repeated_and_cannot_be_called_off(
    source, target, old, new
):
    fill(old)
    assert run("move", source, target, *OPERATOR).exit_code == 0
    token = new.read_lock("mails/paid").closed.token
    assert new.resolve("mails/paid", token=token, reason="r", operator="o")
    for options in ((), ("--dry-run",)):
        repeated = run("move", source, target, *OPERATOR, *options)
        assert (repeated.exit_code, "already moved" in repeated.stdout) == (0, True)
    assert new.read_lock("mails/paid").closed is None
    assert run("unseal", source, *OPERATOR).exit_code == 1
    assert run("move", source, f"{target}2", *OPERATOR).exit_code == 1
    assert run("move", target, source, *OPERATOR).exit_code == 1
    assert (grants(old), grants(new)) == (False, True)


def test_dry_run_lists_holders_and_changes_neither_store(source, target, old, tmp_path):
    fill(old)

    def dump():
        with closing(sqlite3.connect(tmp_path / "old.db")) as database:
            tables = ("sqlite_master", "holdfast_records", "holdfast_requests", "holdfast_locks")
            return [database.execute(f"SELECT * FROM {each}").fetchall() for each in tables]  # noqa: S608

    with old.lock("accounts/7"):
        before = dump()
        rehearsal = run("move", source, target, *OPERATOR, "--dry-run")
        assert dump() == before
    assert rehearsal.exit_code == 0
    assert "would move 17 records" in rehearsal.stdout
    assert "accounts/7" in rehearsal.stdout
    assert not list(tmp_path.glob("new*"))


def test_move_waits_for_a_holder_and_copies_the_result_that_it_stores(source, target, old, new):
    with ThreadPoolExecutor(1) as threads, old.lock("accounts/7") as grant:
        moving = threads.submit(run, "move", source, target, *OPERATOR)
        block_until(old.read_move)
        assert (grants(old), grants(new), moving.done()) == (False, False, False)
        grant.complete("late", retain=3600)
    assert moving.result().exit_code == 0
    assert new.read_lock("accounts/7").closed.result == "late"


def test_holder_that_stays_is_named_and_the_move_can_be_called_off_and_begun_again(
    source, target, old, new
):
    with old.lock("leader", context="scheduler") as grant:
        stopped = run("move", source, target, *OPERATOR, "--wait", 0)
        assert stopped.exit_code == 1
        assert re.search(f"leader: held with token {grant.token} by .*scheduler", stopped.stderr)
        # Advice to unseal the target too would let both stores grant.
        assert re.findall(r"holdfast unseal (\w+)", stopped.stderr) == ["SOURCE"]
        assert run("move", source, f"{target}2", *OPERATOR).exit_code == 1
        assert (grants(old), grants(new)) == (False, False)
        assert run_for_json("unseal", source, *OPERATOR)["was_sealed"]
        assert not run_for_json("unseal", source, *OPERATOR)["was_sealed"]
        assert (grants(old), grants(new)) == (True, False)
    shop, fence = fill(old)
    assert run("move", source, target, *OPERATOR).exit_code == 0
    check_arrival(old, new, shop, fence)


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_target_that_is_in_use_is_refused_and_nothing_is_sealed(source, target, old, new, options):
    with new.lock("other") as grant:
        assert "is in use" in run("move", source, target, *OPERATOR, *options).stderr
        grant.complete("done", retain=3600)
    refused = run("move", source, target, *OPERATOR, *options)
    assert (refused.exit_code, "already has records" in refused.stderr) == (1, True)
    assert (old.read_move(), new.read_move()) == (None, None)


@pytest.mark.parametrize("wrong", ["redis://127.0.0.1:1", "memory://", "ftp://host"])
def test_unsuitable_address_is_a_usage_error_that_names_its_argument(source, old, wrong):
    for arguments, name in (((wrong, source), "SOURCE: "), ((source, wrong), "TARGET: ")):
        refused = run("move", *arguments, *OPERATOR)
        assert (refused.exit_code, name in refused.stderr) == (2, True)
    assert old.read_move() is None


def test_missing_source_is_not_created(source, target, tmp_path):
    assert run("move", source, target, *OPERATOR).exit_code == 2
    assert run("unseal", source, *OPERATOR).exit_code == 2
    assert not list(tmp_path.iterdir())


def test_only_the_refusing_part_of_the_verification_periods_refuses_in_the_target(
    source, target, old, new
):
    old.start_verification("lost/", reason="restored", operator="o", duration=3600)
    old.end_verification("lost/checked/", reason="checked", operator="o")
    assert run("move", source, target, *OPERATOR).exit_code == 0

    @new.once("{key}")
    def work(key: str) -> int:
        return 1

    assert work("other") == 1
    refusing = {each.prefix for each in new.verification_periods() if each.refuses}
    assert refusing == {"lost/"}
    assert "lost/checked/" in {each.prefix for each in new.verification_periods()}


def test_keys_that_need_a_lookup_but_are_not_refused_stay_so_below_a_refusing_period(
    source, target, old, new
):
    old.start_verification("lost/", reason="restored", operator="o", duration=3600)
    old.end_verification("lost/checked/", reason="checked", operator="o")
    old.import_records([], floor=0, operator="o", prefix="lost/checked/")
    assert run("move", source, target, *OPERATOR).exit_code == 0
    for store in (old, new):
        (period,) = (each for each in store.verification_periods() if "checked" in each.prefix)
        assert (period.remaining > 0, period.refuses) == (True, False)


def test_source_that_has_lost_its_seal_after_the_move_is_not_sent_to_another_store(
    source, target, old, new
):
    fill(old)
    assert run("move", source, target, *OPERATOR).exit_code == 0
    seal = old.read_move()
    old.change_move(seal, replace(seal, id="earlier", stage="called_off"))
    for options in ((), ("--dry-run",)):
        refused = run("move", source, target, *OPERATOR, *options)
        assert (refused.exit_code, "Both grant now" in refused.stderr) == (1, True)


def test_repeated_command_drops_the_triggers_that_an_interrupted_one_has_left(
    source, target, old, tmp_path, monkeypatch
):
    def count_triggers(file):
        with closing(sqlite3.connect(tmp_path / file)) as database:
            query = "SELECT count(*) FROM sqlite_master WHERE name GLOB 'holdfast_seal_*'"
            return database.execute(query).fetchone()[0]

    with old.lock("leader"):
        assert run("move", source, target, *OPERATOR, "--wait", 0).exit_code == 1
    for command, file in ((("unseal", source), "old.db"), (("move", source, target), "new.db")):
        with monkeypatch.context() as interrupted:
            interrupted.setattr(moves, "remove_triggers", lambda connection: None)
            assert (run(*command, *OPERATOR).exit_code, count_triggers(file)) == (0, 2)
        assert (run(*command, *OPERATOR).exit_code, count_triggers(file)) == (0, 0)


def test_many_large_records_move_in_batches_with_progress(source, target, old, new, monkeypatch):
    monkeypatch.setattr(output, "PROGRESS_SECONDS", 0)
    records = [PortableRecord(f"p/{n:04}", "d", "é" * (n % 1000), 10**7) for n in range(1100)]
    for start in range(0, len(records), 20):
        old.import_records(records[start : start + 20], floor=0, operator="o")
    moved = run("move", source, target, *OPERATOR)
    for verb in ("copied", "verified"):
        assert f"{verb} 1,100 records of about 1,100 so far" in moved.stderr
    assert [each.result for each in new.all_closures()] == [each.result for each in records]


def test_floor_above_the_bound_needs_a_target_whose_fences_are_higher(source, target):
    floor = wire.IMPORTED_FLOOR_MAX + 1
    with holdfast.connect_sync(f"{source}?fence_floor={floor}") as old:
        with old.lock("k") as grant:
            grant.complete("done", retain=3600)
        for options in (("--dry-run",), ()):
            refused = run("move", source, target, *OPERATOR, *options)
            assert (refused.exit_code, "too high" in refused.stderr) == (1, True)
        assert grants(old)
    raised = f"{target}?fence_floor={floor + 2**40}"
    for options in (("--dry-run",), ()):
        assert run("move", source, raised, *OPERATOR, *options).exit_code == 0
    with holdfast.connect_sync(target) as new, new.lock("other") as later:
        assert later.fence > grant.fence


@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("postgresql://olga:se/cr?et@db:5433/locks?sslmode=require", "postgresql://db:5433/locks"),
        ("postgresql://db/locks?password=secret&schema=shop", "postgresql://db/locks?schema=shop"),
        ("mysql+pymysql://olga:secret@db/locks?ssl_key=k.pem", "mysql://db/locks"),
        ("https://a:7601/ui/, b:7602", "https://a:7601,https://b:7602"),
    ],
)
def test_name_of_a_store_has_no_login_and_no_secret(address, name):
    assert opening.name_store(address) == name
