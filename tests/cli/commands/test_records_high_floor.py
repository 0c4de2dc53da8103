"""Tests of an export whose fence floor is too high to import: the warning, the refusal, and the remedies that they name."""

from __future__ import annotations

import contextlib
import io
import json
import uuid
from pathlib import Path

import pytest

import holdfast
from holdfast import wire
from holdfast.cli.records import record_file
from kit.cluster import run_in_background
from kit.command import run

PAGE = Path(__file__).parents[3] / "docs/operations/moving-records.md"
HEADING = "A fence floor that is too high"
HIGH = wire.IMPORTED_FLOOR_MAX + 1
INCARNATION = 4096


def store_results(hf, *keys):
    for key in keys:
        with hf.lock(key) as grant:
            grant.complete("paid", retain=3600)


def create_sqlite_store(path, floor):
    with holdfast.connect_sync(f"sqlite:///{path}?fence_floor={floor}") as hf:
        store_results(hf, "p/1")
    return f"sqlite:///{path}"


@pytest.fixture
def start_restored(new_cluster, tmp_path):
    """Return a function that restores a node as `incarnation`, and returns its address."""
    with contextlib.ExitStack() as stack:

        def start(incarnation, *source):
            def restore(config):
                assert run("restore", *source, "--config", config).exit_code == 0

            settings, folder = f"incarnation: {incarnation}", tmp_path / str(incarnation)
            cluster = new_cluster(folder, nodes=1, settings=settings, before_start=restore)
            stack.enter_context(run_in_background(cluster))
            return cluster.endpoints

        yield start


@pytest.mark.parametrize("form", ["stdout", "file", "json"])
def test_export_warns_once_on_standard_error_and_its_import_names_the_remedy(tmp_path, form):
    old, file = create_sqlite_store(tmp_path / "old.db", HIGH), tmp_path / "records.jsonl"
    arguments = {"stdout": (), "file": (file,), "json": (file, "--json")}[form]
    exported = run("records", "export", *arguments, "--endpoints", old)
    assert (exported.exit_code, exported.stderr.count(HEADING)) == (0, 1)
    assert HEADING not in exported.stdout
    if form == "stdout":
        file.write_text(exported.stdout)
    assert json.loads(file.read_text().splitlines()[-1])["records"] == 1

    new = tmp_path / "new.db"
    refused = run("records", "import", file, "--operator", "o", "--endpoints", f"sqlite:///{new}")
    assert (refused.exit_code, HEADING in refused.stderr) == (2, True)
    assert "export the file again" not in refused.stderr
    assert f"## {HEADING}\n" in PAGE.read_text()


def test_floor_that_passes_the_bound_during_the_export_is_refused_with_the_remedy():
    stream = io.BytesIO()
    writer = record_file.ExportWriter(stream, record_file.Header(1, "", 7, "cluster", ""))
    writer.write([], HIGH)
    writer.finish()
    stream.seek(0)
    with pytest.raises(record_file.InvalidExport, match=HEADING):
        list(record_file.ExportReader(stream).read_blocks())


def test_python_api_warns_and_refuses_only_above_the_bound(caplog):
    address = f"memory://{uuid.uuid4().hex}?fence_floor={wire.IMPORTED_FLOOR_MAX}"
    with holdfast.connect_sync(address) as hf:
        assert hf.read_records().floor == wire.IMPORTED_FLOOR_MAX
        assert not caplog.records
        hf.import_records([], floor=wire.IMPORTED_FLOOR_MAX, operator="olga")
        store_results(hf, "p/1", "p/2")
        first = hf.read_records(limit=1)
        hf.read_records(after=first.next)
        assert caplog.text.count(HEADING) == 1
        with pytest.raises(holdfast.BadRequest, match=HEADING):
            hf.import_records(first.records, floor=first.floor, operator="olga")


def test_cluster_with_a_higher_incarnation_takes_the_move_and_the_fences_keep_rising(
    start_restored,
):
    old = start_restored(INCARNATION, "--without-backup")
    with holdfast.connect_sync(old) as hf:
        store_results(hf, "p/1", "p/2")
        floor = hf.read_records().floor
    new = start_restored(floor // 2**40 + 1, "--without-backup")
    moved = run("move", old, new, "--operator", "o")
    assert moved.exit_code == 0, moved.stderr
    with holdfast.connect_sync(new) as hf, hf.lock("any") as grant:
        assert [each.key for each in hf.all_closures()] == ["p/1", "p/2"]
        assert grant.fence > floor


def test_move_refuses_an_idempotency_key_that_was_renewed_above_the_bound(tmp_path):
    old = create_sqlite_store(tmp_path / "old.db", HIGH)
    with holdfast.connect_sync(old) as hf:
        token = hf.read_lock("p/1").closed.token
        hf.resolve("p/1", token=token, reason="r", operator="o", new_idempotency_key=True)
        new = f"sqlite:///{tmp_path / 'new.db'}?fence_floor={HIGH + 2**40}"
        refused = run("move", old, new, "--operator", "o")
        assert (refused.exit_code, "'p/1' cannot be moved" in refused.stderr) == (1, True)
        assert hf.read_move() is None


def test_backup_and_restore_move_the_records_between_clusters(start_restored, tmp_path):
    old, backup = start_restored(INCARNATION, "--without-backup"), tmp_path / "the.backup"
    with holdfast.connect_sync(old) as hf:
        store_results(hf, "p/1")
        floor = hf.read_records().floor
    assert run("backup", backup, "--endpoints", old).exit_code == 0
    new = start_restored(INCARNATION + 1, backup, "--holds", "keep")
    with holdfast.connect_sync(new) as hf, hf.lock("any") as grant:
        assert grant.fence > floor
        assert hf.read_lock("p/1").closed.result == "paid"
