"""Write a backup with millions of done records and as many events, for `capacity.py`.

    python bench/bulk_load.py FILE RECORDS [--expiring]

Keys have 49 bytes and are random, results are 100 bytes of JSON with two random ids, and each record has a digest, as those of
`once` have. Nine tenths are written in key order, which is fast. The rest is written in random order, in batches of a snapshot's
size, so that RocksDB's files are laid out as in a cluster that has been running.
"""

from __future__ import annotations

import argparse
import gc
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from measuring import say

from holdfast.once.serialization.digest import DIGEST_CHARACTERS
from holdfast.table.entities import Closure
from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.machine import Machine
from holdfast.table.operations import Entry
from holdfast_coordinator.node.node_store import CHANGES_BEFORE_SNAPSHOT
from holdfast_coordinator.raft.snapshot import attachments, snapshots
from holdfast_coordinator.record_store.generation import StoreGeneration
from holdfast_coordinator.record_store.update import collect_update

DAY_MS: Final = 24 * 3600 * 1000
EXPIRY_MS: Final = 5_000
"""The cluster time at which all records of an `--expiring` backup expire."""
KNOWN_KEY: Final = "payments/" + "8" * 32 + "/collect"
"""A key that is done, and has events in the middle of the history."""
INDEX: Final = 2


def generate_batches(count: int) -> Iterator[list[str]]:
    """Yield `count` random keys in batches: first ascending, then shuffled."""
    ordered, size = count * 9 // 10, CHANGES_BEFORE_SNAPSHOT
    for first in range(0, ordered, 4 * size):
        numbers = range(first, min(ordered, first + 4 * size))
        yield [
            f"payments/{(number << 32) // ordered:08x}{os.urandom(12).hex()}/collect"
            for number in numbers
        ]
    for first in range(ordered, count, size):
        yield [f"payments/{os.urandom(16).hex()}/collect" for _ in range(min(size, count - first))]


def add_payment(
    machine: Machine, key: str, deadline_ms: int, wall_ms: int, has_events: bool
) -> None:
    state = machine.state
    token = state.last_token = state.last_token + 1
    ids = os.urandom(24).hex()
    result = (
        f'{{"id":"ch_{ids[:24]}","customer":"cus_{ids[24:44]}","amount":1999,"status":"succeeded"}}'
    )
    digest = os.urandom(32).hex()[:DIGEST_CHARACTERS]
    state.records.put_done(
        Closure(key, "done", token, "completed", deadline_ms, result.ljust(100), digest)
    )
    if has_events:
        hold = (0, wall_ms, token, (key,), "worker-17.example:4242", "task-1", "exclusive", None)
        state.event_log.append(("granted", *hold, 0), 1)
        state.event_log.append(("ended", *hold, None, 250, "completed"), 1)


def write_backup(path: Path, count: int, *, expiring: bool) -> None:
    machine, now_ms = Machine(), time.time_ns() // 1_000_000
    machine.apply(Entry(1, 0, level=HIGHEST_LEVEL))
    machine.event_log.keep_unarchived()
    with tempfile.TemporaryDirectory(dir=path.parent) as folder:
        directory, number = Path(folder), 0
        for keys in generate_batches(count):
            if number <= count // 2 < number + len(keys):
                keys[(count // 2 - number) & ~1] = KNOWN_KEY
            with closing(StoreGeneration(directory, writable=True)) as generation:
                generation.attach_to(machine)
                for key in keys:
                    age_ms = (count - number) * 29 * DAY_MS // count
                    deadline_ms = EXPIRY_MS if expiring else 30 * DAY_MS - age_ms
                    add_payment(machine, key, deadline_ms, now_ms - age_ms, number % 2 == 0)
                    number += 1
                generation.write(collect_update(machine), INDEX, {})
                machine.attach_store(generation.records)
            if number % 1_000_000 < len(keys):
                say(f"{number:,} of {count:,} records are written")
        manifest = attachments.seal_directory(directory, ())
        payload = attachments.prepend_manifest(manifest, machine.snapshot_beside_store())
        info = snapshots.compute_snapshot_info(INDEX, 1, payload)
        header = snapshots.SnapshotHeader(info, "bulk", installed=False, has_attachments=True)
        partial = path.with_suffix(".partial")
        with partial.open("wb") as out:
            out.write(snapshots.encode_header(header) + payload)
            for each in manifest:
                with (directory / each.path).open("rb") as file:
                    shutil.copyfileobj(file, out)
        partial.replace(path)


if __name__ == "__main__":
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("file", type=Path)
    options.add_argument("records", type=int)
    options.add_argument("--expiring", action="store_true", help="all records expire at once")
    arguments = options.parse_args()
    gc.disable()
    write_backup(arguments.file, arguments.records, expiring=arguments.expiring)
