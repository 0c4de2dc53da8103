"""Scripted logs for the rules that a random walk does not reach: those of large crowds, and those that need a long setup.

A scene is played at the levels on both sides of a change, so that the frozen logs fix the old rule as well as the new one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from frozen_logs.replay import CHECKPOINT_ENTRIES, Log
from frozen_logs.writer import LogWriter
from holdfast import wire
from holdfast.table import operations as ops
from holdfast.table.formats.levels import BACKUP_TIME_LEVEL, GRADUAL_CLEANUP_LEVEL, SEALS_LEVEL
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.portable import MoveState, PortableDoubt, PortableRecord
from holdfast.table.redis.redis_keys import SESSION_PREFIX, SMALL_VALUE_BYTES_MAX

QUOTAS: Final = (Quota(prefix="quota/", holds=2), Quota(prefix="redis-db/4/", holds=1))
LIMITS: Final = Limits(ttl_ms_min=1, quotas=QUOTAS)
DAY_MS: Final = 86_400_000
SHARED: Final = ops.Terms("shared")
BEYOND_REPORTED: Final = 103
"""More holders, or edges of a deadlock, than a refusal lists."""


def play_scenes(level: int) -> list[Log]:
    """Return the scripted logs of a format level."""
    plays: dict[str, tuple[Callable[[LogWriter], None], ...]] = {
        "records to migrate": (_leave_records, _pass_to_snapshot, _use_records, _replace_cluster),
        "rare requests": (
            _end_attempts,
            _exceed_limits,
            _change_leases,
            _pass_to_snapshot,
            _refuse_long_lists,
            _deadlock_through_queue,
            _send_invalid_requests,
        ),
    }
    if level >= GRADUAL_CLEANUP_LEVEL - 1:
        plays["crowds"] = (_end_behind_ballast, _meet_crowd, _search_through_crowd)
    if level >= SEALS_LEVEL:
        plays["a move"] = (_seal_for_move,)
    if level >= BACKUP_TIME_LEVEL:
        plays["backups"] = (_confirm_backup, _pass_to_snapshot, _confirm_backup)
    logs = []
    for name, scenes in plays.items():
        log = LogWriter(level, LIMITS)
        log.send(ops.OpenSession("main", DAY_MS, "worker"), ops.OpenSession("other", DAY_MS))
        for scene in scenes:
            scene(log)
        logs.append(log.finish(name))
    return logs


def _attempt(key: str, session: str = "main", **fields: bool) -> ops.Acquire:
    terms = ops.Terms(attempt=replace(ops.Attempt(key, "digest", recover=True), **fields))
    return ops.Acquire((key,), session, terms=terms)


def _list_keys(prefix: str) -> tuple[str, ...]:
    return tuple(f"{prefix}/{number}" for number in range(wire.KEYS_PER_ACQUIRE_MAX))


def _pass_to_snapshot(log: LogWriter) -> None:
    """Let a little time pass until the checkpoint at which a short log has its first snapshot."""
    while log.length < CHECKPOINT_ENTRIES:
        log.send(elapsed_ms=1)


def _leave_records(log: LogWriter) -> None:
    """Leave one of each kind of record that the rise to a later level converts."""
    log.send(
        ops.Acquire(("redis/text",), f"{SESSION_PREFIX}1", 400, owner="port", context="x"),
        ops.Acquire(("quota/r",), f"{SESSION_PREFIX}2", DAY_MS, context="base64:/w=="),
        ops.Acquire(("redis/a", "redis/b"), f"{SESSION_PREFIX}3", 9_000, owner="value"),
        ops.Acquire(("crashed",), "brief1", 1),
        ops.Acquire(("doubt",), "brief2", 1, terms=ops.Terms(on_unclean="refuse")),
        ops.Acquire(("late",), "brief3", 1, terms=ops.Terms(on_unclean="delay", delay_ms=700)),
    )
    for key, retain_ms in (("done", DAY_MS), ("soon", wire.RETAIN_MS_MIN)):
        token = log.send(ops.Acquire((key,), "main"), elapsed_ms=1)
        log.send(ops.Complete("main", token, f"result of {key}", retain_ms), *_ask_for_result(key))
    for key in ("once/doubt", "once/recovering"):
        log.send(ops.Release("main", log.send(_attempt(key))))
    log.send(_attempt("once/recovering"), ops.SetRedisDatabases(separate=True))
    log.send(_write_redis("redis-db/2/quota/1"), ops.Acquire(("redis-db/3/quota/1",), "main"))


def _ask_for_result(key: str) -> tuple[ops.Acquire, ...]:
    """Return acquires whose refusals are stored, in a session and without one."""
    in_session = ops.Acquire((key,), "other", request_id=key)
    return in_session, ops.Acquire((key,), f"for {key}", 900, request_id=1)


def _write_redis(key: str, value: bytes = b"v") -> ops.RedisTransaction:
    return ops.RedisTransaction((ops.RedisWrite(key, value, DAY_MS),), owner="port", epoch=1)


def _use_records(log: LogWriter) -> None:
    """Ask for each of those records, before and after the short ones expire."""
    keys = ("redis/text", "redis/a", "crashed", "doubt", "late", "soon", "quota/1", "quota/2")
    terms = ops.Terms(require_clean=True)
    for _ in range(3):
        log.send(*(ops.Acquire((key,), "other", terms=terms) for key in keys), elapsed_ms=500)
        log.send(*_ask_for_result("done"), *_ask_for_result("soon"), _attempt("once/doubt"))
    log.send(
        *(_write_redis(f"redis-db/2/quota/{number}") for number in range(2, 5)),
        *(ops.Acquire((f"redis-db/3/quota/{number}",), "main") for number in range(2, 5)),
        *(_write_redis(f"redis-db/4/{number}") for number in range(2)),
        _write_redis("large", b"v" * SMALL_VALUE_BYTES_MAX),
        _write_redis("larger", b"v" * (SMALL_VALUE_BYTES_MAX + 1)),
        ops.SetRedisDatabases(separate=False),
        ops.LoadRedisScript(b"return 1"),
        ops.FlushRedisScripts(),
    )


def _replace_cluster(log: LogWriter) -> None:
    """Open the sessions of a stray client and of a client whose cluster was replaced, and store the refusals of their attempts."""
    log.send(ops.Complete("main", log.send(_attempt("first")), "1", DAY_MS))
    log.send(
        ops.ReopenWithSilence("stray", 900, "worker", "1" * 32, ("stray/",), 100),
        replace(_attempt("stray/1", "stray"), request_id=1),
        ops.ReopenSession("moved", 900, "worker", "2" * 32, ("moved/",)),
        replace(_attempt("moved/1", "moved"), request_id=1),
        elapsed_ms=500,
    )


def _end_attempts(log: LogWriter) -> None:
    """End a recovery without effect, ask for a declined key, cancel a grant and a wait, and withdraw a waiter."""
    log.send(ops.Release("main", log.send(_attempt("unknown"))))
    log.send(ops.ReleaseWithOutcome("main", log.send(_attempt("unknown")), "no_effect"))
    declined = wire.build_error_result("CardDeclined")
    token = log.send(_attempt("unknown"), ops.Acquire(("declined",), "main"))
    log.send(
        ops.Complete("main", token, declined, DAY_MS),
        ops.Acquire(("declined",), "other"),
        ops.Acquire(("busy",), "main", request_id=1),
        ops.Acquire(("busy",), "waiting", 900, 900, 1),
        ops.Cancel("waiting", 1),
        ops.Cancel("main", 1),
        ops.Acquire(("busy",), "waiting", 900, 900, 2),
        ops.Malformed("not an operation"),
        ops.CleanUp(),
    )
    waiter = log.take_origin()
    log.append([(waiter, ops.Acquire(("busy",), "other", wait_ms=900))], 0)
    log.send(ops.Withdraw(*waiter))


def _exceed_limits(log: LogWriter) -> None:
    """Import a record with every field, and recover keys in a table that is beyond its limits."""
    doubt = PortableDoubt(
        "released", 9_000, "worker", "task", 1_600_000_000_000, "Timeout", '{"amount":5}', 100,
        2, 4_000, 1_600_000_005_000, "ConnectionError",
    )  # fmt: skip
    for key, each in (("in/1", doubt), ("in/2", replace(doubt, first_age_ms=12_000, note="paid"))):
        record = PortableRecord(key, "digest", doubt=each, generation=7)
        log.send(ops.ImportRecords((record,), 1_000, "in/", "on-call"))
    for key in ("full/1", "full/2"):
        log.send(ops.Release("main", log.send(_attempt(key))))
    revision = log.machine.limits_revision
    log.send(
        ops.SetLimits(revision, (("in_doubt_max", 1), ("done_bytes_max", 1)), ()),
        _attempt("full/1"),
        _attempt("full/2", payment=True, reopen=True),
        _attempt("full/new"),
        ops.ResolveIfUnchanged(ops.Resolve("in/1", 1, "no charge", "on-call"), "", "no"),
    )


def _seal_for_move(log: LogWriter) -> None:
    """Seal a table that has a waiter, and ask for a key and for imports at each stage of a move."""
    log.send(ops.Acquire(("held",), "main"), ops.Acquire(("held",), "other", None, 400, "waiter"))
    for stage in ("leaving", "left", "reserved", "receiving", "arrived", "called_off"):
        record = PortableRecord(f"in/{stage}", "digest", "1", DAY_MS)
        log.send(
            ops.ChangeMove(log.machine.state.move, MoveState("m1", stage, "sqlite:///a", "olga")),
            ops.Acquire((stage,), "main", request_id=stage),
            *(ops.ImportRecords((record,), 1, "in/", "on-call", each) for each in ("m1", None)),
        )
        if stage == "reserved":
            _pass_to_snapshot(log)


def _confirm_backup(log: LogWriter) -> None:
    log.send(ops.ConfirmBackup(), elapsed_ms=100)


def _change_leases(log: LogWriter) -> None:
    """Extend the lease of an implicit session, and hand its hold to another."""
    token = log.send(ops.Acquire(("lease",), "first", 300))
    log.send(
        ops.SetLease("first", token, 900, log.machine.cluster_time_ms + 300),
        ops.ReplaceHold("first", token, "second", 300, "port", "value"),
        ops.ForceReleaseWithin("lease", None, "hung", "on-call", ("lea",)),
    )


def _refuse_long_lists(log: LogWriter) -> None:
    """Provoke refusals with more holders, and more edges of a deadlock, than are reported."""
    numbers = range(BEYOND_REPORTED)
    log.send(
        *(ops.Acquire(("read",), "main", terms=SHARED) for _ in numbers),
        ops.Acquire(("read",), "other", request_id="write"),
    )
    log.send(*(ops.OpenSession(f"ring{number}", 400) for number in numbers))
    for step in (0, 1):  # each task takes its own key, and then waits for that of the next
        keys = [f"ring/{(number + step) % BEYOND_REPORTED}" for number in numbers]
        log.send(*(ops.Acquire((keys[n],), f"ring{n}", None, 400, context="task") for n in numbers))
    log.send(elapsed_ms=500)


def _deadlock_through_queue(log: LogWriter) -> None:
    """Ask for a free key behind a waiter that also needs a key of the asking task."""
    log.send(
        ops.Acquire(("mine",), "main", context="first"),
        ops.Acquire(("mine", "free"), "other", wait_ms=400, context="second"),
        ops.Acquire(("free",), "main", wait_ms=400, context="first"),
    )


def _send_invalid_requests(log: LogWriter) -> None:
    """Send each text at its size limit, above it, empty and with a control character, and some numbers out of range."""

    def vary(size_max: int) -> tuple[str, ...]:
        return "v" * size_max, "v" * (size_max + 1), "", "a\nb"

    plain = ops.Acquire(("valid",), "main", terms=SHARED)
    log.send(
        *(replace(plain, keys=(each,)) for each in vary(wire.KEY_BYTES_MAX)),
        *(replace(plain, owner=each) for each in vary(wire.OWNER_BYTES_MAX)),
        *(replace(plain, context=each) for each in vary(wire.CONTEXT_BYTES_MAX)),
        *(replace(plain, request_id=each) for each in (*vary(wire.REQUEST_ID_CHARS_MAX), -1)),
        *(replace(plain, keys=each) for each in ((), ("twice", "twice"))),
        replace(plain, settled=-1),
        *(ops.OpenSession(each, 900) for each in vary(wire.SESSION_ID_CHARS_MAX)),
        *(ops.Resolve("valid", 1, each, "on-call") for each in vary(wire.REASON_BYTES_MAX)),
        *(ops.Resolve("valid", 1, "checked", each) for each in vary(wire.OPERATOR_BYTES_MAX)),
    )
    token = log.send(ops.Acquire(("result",), "main"))
    retentions_ms = (wire.RETAIN_MS_MIN - 1, wire.RETAIN_MS_MAX + 1, wire.RETAIN_MS_MAX)
    log.send(
        ops.Checkpoint("main", token, "step", 0),
        *(ops.Complete("main", token, "1", each) for each in retentions_ms),
    )


def _end_behind_ballast(log: LogWriter) -> None:
    """End holds while the cleanup of a large session keeps the table behind, and look at their keys in another order."""
    permit, delay = ops.Terms("shared", limit=5), ops.Terms(on_unclean="delay", delay_ms=300)
    log.send(
        ops.OpenSession("ballast", DAY_MS),
        *(ops.Acquire(_list_keys(f"ballast{hold}"), "ballast") for hold in range(24)),
        ops.Acquire(("permits",), "ballast", terms=permit),
        ops.Acquire(("permits",), "crashing", 20, terms=permit),
        ops.Acquire(("rates",), "slow", 30, terms=SHARED),
        ops.Acquire(("rates",), "quick", 10, terms=SHARED),
        ops.Acquire(("delayed",), "late", 10, terms=delay),
        ops.CloseSession("ballast"),
    )
    log.send(ops.Release("crashing", log.machine.last_token - 3), elapsed_ms=50)
    _pass_to_snapshot(log)
    log.send(
        ops.Acquire(("permits",), "main", terms=permit),
        *(ops.Acquire((key,), "main") for key in ("rates", "delayed")),
    )
    _catch_up(log)


def _meet_crowd(log: LogWriter) -> None:
    """Ask in several ways for a key whose ended readers take more than one entry to clean up."""
    keys = _list_keys("crowd")
    log.send(
        *(ops.Acquire(keys, f"reader{number}", 10, terms=SHARED) for number in range(60)),
        ops.Acquire(("taken",), "other"),
    )
    log.send(
        ops.Acquire((keys[0], "taken"), "main", terms=SHARED),
        ops.Acquire(keys[1:2], "main"),
        ops.Acquire(keys[1:2], "main", wait_ms=900),
        *(ops.Acquire(keys[:1], "main", terms=SHARED) for _ in range(16)),
        elapsed_ms=10,
    )
    _catch_up(log)


def _search_through_crowd(log: LogWriter) -> None:
    """Close a deadlock that the search finds only if ended readers cost it no steps.

    A chain of 97 waiting tasks in one session takes 9,506 of the 10,000 steps. The readers that await the cleanup take the rest.
    """
    keys, tasks = _list_keys("search")[:8], [f"chain/{number}" for number in range(97)]
    wanted = [*((each,) for each in tasks[1:]), keys]
    log.send(
        ops.OpenSession("readers", DAY_MS),
        *(ops.Acquire(keys, "readers", terms=SHARED) for _ in range(224)),
        ops.Acquire(keys[-1:], "main", context="first", terms=SHARED),
        *(ops.Acquire((task,), "other", context=task) for task in tasks),
        *(
            ops.Acquire(each, "other", wait_ms=900, context=task)
            for task, each in zip(tasks, wanted, strict=True)
        ),
    )
    closing_request = ops.Acquire((tasks[0],), "main", wait_ms=900, context="first")
    log.send(ops.CloseSession("readers"), closing_request)
    _catch_up(log)


def _catch_up(log: LogWriter) -> None:
    while log.machine.state.is_behind:
        log.send(ops.CleanUp(), elapsed_ms=1)
