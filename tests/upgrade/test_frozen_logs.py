"""Tests that this version applies the log of every format level exactly as the release of that level did.

A failure means that a rule of a released level has changed. A node would then rebuild another state from its journal than the one
that its clients were told of. Put the new rule behind a new format level; never freeze a log again (tools/frozen_logs).
"""

from __future__ import annotations

import functools
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import kept
import pytest
from frozen_logs import replay
from frozen_logs.freeze import freeze
from msgspec import Struct

from holdfast.table.formats.codec import decode_entry
from holdfast.table.formats.layouts import required_level
from holdfast.table.formats.levels import FIELD_LEVELS, HIGHEST_LEVEL, LOWEST_LEVEL
from holdfast.table.invariants import check_invariants
from holdfast.table.machine import Machine

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
FROZEN_LEVELS = [level for level in kept.LEVELS if (kept.folder(level) / replay.FILE_NAME).exists()]
each_level = pytest.mark.parametrize("level", FROZEN_LEVELS)


@functools.cache
def read_frozen(level: int) -> replay.FrozenLevel:
    return replay.read_level(kept.folder(level))


def check_checkpoints(
    subject: str, reached: Iterable[replay.Checkpoint], frozen: list[replay.Checkpoint]
) -> None:
    for actual, expected in zip(reached, frozen, strict=True):
        where = f"{subject}, entries {expected.start} to {expected.end - 1}"
        assert actual.state_hash == expected.state_hash, f"{where}: the state differs"
        assert actual.outcomes_digest == expected.outcomes_digest, f"{where}: an outcome differs"


def name_log(level: int, log: replay.Log) -> str:
    return f"log {log.name!r} of format level {level} (frozen by {read_frozen(level).release})"


def test_every_released_format_level_has_frozen_logs() -> None:
    """The highest level may still change, until a release has it."""
    released = {*range(LOWEST_LEVEL, HIGHEST_LEVEL), *(level for level, _ in kept.RELEASES)}
    assert released <= set(FROZEN_LEVELS)


@each_level
def test_log_gives_the_states_outcomes_and_snapshot_of_its_release(level: int) -> None:
    for log in read_frozen(level).logs:
        machine = Machine(replay.build_limits(log))
        check_checkpoints(
            name_log(level, log), replay.replay(machine, log.entries), log.checkpoints
        )
        assert machine.level == level
        is_same_snapshot = machine.snapshot() == log.snapshots[len(log.entries)]
        assert is_same_snapshot, f"{name_log(level, log)}: the last snapshot differs"
        check_invariants(machine)


@each_level
def test_snapshot_of_a_release_loads_and_reaches_the_same_end(level: int) -> None:
    for log in read_frozen(level).logs:
        machine = Machine.restore(log.snapshots[log.middle], replay.build_limits(log))
        check_checkpoints(
            f"{name_log(level, log)}, from its snapshot",
            replay.replay(machine, log.entries, log.middle),
            [each for each in log.checkpoints if each.start >= log.middle],
        )


@pytest.mark.parametrize("level", FROZEN_LEVELS[1:])
def test_state_of_each_older_level_rises_in_one_step_as_in_the_release(level: int) -> None:
    for older in range(LOWEST_LEVEL, level):
        for log in read_frozen(older).logs:
            check_checkpoints(
                f"{name_log(older, log)}, raised to level {level}",
                replay.replay_rise(log, level),
                read_frozen(level).rises[older][log.name],
            )


def list_used_fields(value: object) -> Iterator[tuple[type, str]]:
    """Yield the type of each struct in `value`, alone and with each field that differs from its default."""
    if isinstance(value, tuple):
        for each in value:
            yield from list_used_fields(each)
    elif isinstance(value, Struct):
        yield type(value), ""
        for name, default in replay.list_defaults(type(value)):
            if (field := getattr(value, name)) != default:
                yield type(value), name
                yield from list_used_fields(field)


@each_level
def test_logs_use_every_operation_and_field_of_their_level(level: int) -> None:
    unused = {
        (kind, name)
        for kind, groups in FIELD_LEVELS.items()
        for names, since in groups.items()
        for name in names.split(" ")
        if since <= level
    }
    for log in read_frozen(level).logs:
        for entry in log.entries:
            for _, operation in decode_entry(entry).operations:
                if required_level(operation) <= level:
                    unused.difference_update(list_used_fields(operation))
    assert not unused


def test_tool_freezes_a_level_once_with_the_rules_of_a_checkout(tmp_path: Path) -> None:
    """The checkout has one rule that differs, so this version must disagree with its record."""
    package = tmp_path / "checkout" / "client" / "holdfast"
    shutil.copytree(ROOT / "client" / "holdfast", package)
    with (package / "table" / "limits" / "definitions.py").open("a") as definitions:
        definitions.write("ELAPSED_MS_MAX -= 1\n")
    path = freeze(tmp_path / "checkout", "1.2.3", tmp_path, LOWEST_LEVEL)
    written, log = path.read_bytes(), replay.read_level(path.parent).logs[0]
    reached = replay.replay(Machine(replay.build_limits(log)), log.entries)
    with pytest.raises(AssertionError, match=r"the log, entries \d+ to \d+: the state differs"):
        check_checkpoints("the log", reached, log.checkpoints)
    with pytest.raises(SystemExit, match="never made again"):
        freeze(ROOT, "1.2.4", tmp_path, LOWEST_LEVEL)
    assert path.read_bytes() == written


def test_tool_refuses_a_directory_that_is_no_checkout(tmp_path: Path) -> None:
    """The installed lock table would otherwise stand in for that of the release."""
    with pytest.raises(SystemExit, match="has no lock table"):
        freeze(tmp_path, "1.2.3", tmp_path)
