"""Tests that replay the transcripts in tests/table/transcripts: requests, then after `----` the lock table's responses.

    entry [+MS] [term=T] [level=L]   one log entry; the indented lines below it are its operations
      n1 acquire anna k wait=5000 as=1
    time MS [every=MS]          entries that carry nothing but time
    burst COUNT +A +B ...       COUNT entries with nothing but these elapsed times, in turn
    show KEY                    the key's holders, waiters, closure and checkpoint
    closed [BY]                 the list of closed keys, with the details of each doubt
    periods                     the verification periods
    event log [after=REVISION]  the recorded events
    quota prefix=P|owner=O ...  before anything else: a tenant's limits (sessions=, holds=, waiters=)

An operation begins with its node: `n1` is the next sequence number of the node's current boot, `n1/2` begins or
continues boot 2, and `n1/1#7` is boot 1, sequence 7. Responses name their origin the same way. Each entry also passes
through the codec, the invariants are checked after each, and a second table, restored from a snapshot before every
block, must give the same responses.

To generate the responses of a new transcript, run `make generate`, and then REVIEW them.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest
from msgspec.structs import asdict

from holdfast import wire
from holdfast.protocol.record_calls import build_periods_view
from holdfast.table.event_log import EventRecord
from holdfast.table.formats.codec import decode_entry
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits, Quota
from holdfast.table.machine import Machine
from holdfast.table.operations import (
    Acquire,
    Attempt,
    Barrier,
    Cancel,
    ChangeMove,
    Checkpoint,
    CloseSession,
    Complete,
    Entry,
    ForceRelease,
    ForceReleaseWithin,
    ImportRecords,
    Malformed,
    MarkAttempt,
    MarkWithNote,
    OpenSession,
    Operation,
    Origin,
    Release,
    ReleaseWithError,
    ReleaseWithOutcome,
    RenewSession,
    Resolve,
    ResolveDone,
    ResolveWithNewIdempotencyKey,
    SetVerification,
    Terms,
    Withdraw,
)
from holdfast.table.outcomes import ClosedView, Previous, Refused, StoredCheckpoint, TableOutcome
from holdfast.table.portable import MoveState, PortableDoubt, PortableRecord
from holdfast.wire import NO_ATTEMPT_DETAILS, DoubtView
from holdfast_jepsen.doubles.entries import encode_entry

STORIES = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))


def request_id(text: str) -> int | str:
    return int(text) if text.isdigit() else text


def read_origin(text: str) -> Origin:
    node, _, place = text.partition("/")
    boot, _, sequence = place.partition("#")
    return Origin(node, int(boot), int(sequence))


def write_origin(origin: Origin) -> str:
    return f"{origin.node}/{origin.boot}#{origin.sequence}"


def read_operation(words: list[str]) -> Operation:
    verb, *rest = words
    plain = [word for word in rest if "=" not in word]
    named = dict(word.split("=", 1) for word in rest if "=" in word)
    match verb:
        case "open":
            return OpenSession(plain[0], int(named["ttl"]), named.get("owner"))
        case "renew":
            return RenewSession(plain[0])
        case "close":
            return CloseSession(plain[0])
        case "acquire":
            return Acquire(
                tuple(plain[1].split(",")),
                plain[0],
                ttl_ms=int(named["ttl"]) if "ttl" in named else None,
                wait_ms=int(named.get("wait", "0")),
                request_id=request_id(named["as"]) if "as" in named else None,
                settled=int(named["settled"]) if "settled" in named else None,
                owner=named.get("owner"),
                context=named.get("task"),
                terms=read_terms(named, plain),
            )
        case "complete":
            retain_ms = int(named["retain"])
            result = named.get("result") or wire.build_error_result(named["error"])
            return Complete(plain[0], int(named["token"]), result, retain_ms)
        case "mark":
            mark, after_ms = cast("Any", plain[1]), int(named.get("after", "0"))
            if "note" in named:
                return MarkWithNote(plain[0], int(named["token"]), mark, after_ms, named["note"])
            return MarkAttempt(plain[0], int(named["token"]), mark, after_ms)
        case "checkpoint":
            number = int(named["number"]) if "number" in named else None
            return Checkpoint(plain[0], int(named["token"]), named["value"], number)
        case "force":
            token = int(named["token"]) if "token" in named else None
            force = plain[0], token, named["why"], named["by"]
            if "alone" in plain:
                return ForceReleaseWithin(*force, ("",), alone=True)
            return ForceRelease(*force)
        case "resolve" if "result" in named:
            done = named["result"], int(named["retain"])
            return ResolveDone(plain[0], int(named["token"]), named["why"], named["by"], *done)
        case "resolve":
            kind = ResolveWithNewIdempotencyKey if "new-key" in plain else Resolve
            return kind(plain[0], int(named["token"]), named["why"], named["by"])
        case "release" if "error" in named:
            outcome = cast("Any", named["outcome"])
            return ReleaseWithError(plain[0], int(named["token"]), outcome, named["error"])
        case "release" if "outcome" in named:
            return ReleaseWithOutcome(plain[0], int(named["token"]), cast("Any", named["outcome"]))
        case "release":
            return Release(plain[0], int(named["token"]))
        case "verification":
            action, prefix = cast("Any", plain[0]), named.get("prefix", "")
            return SetVerification(action, prefix, int(named["for"]), named["why"], named["by"])
        case "import":
            records = tuple(read_record(*word.split(":")) for word in plain)
            return ImportRecords(records, int(named["floor"]), "", "ivan", named.get("move"))
        case "move":
            return ChangeMove(
                read_move(named["from"]) if "from" in named else None, read_move(plain[0])
            )
        case "cancel":
            return Cancel(plain[0], request_id(named["as"]))
        case "withdraw":
            return Withdraw(*read_origin(plain[0]))
        case "barrier":
            return Barrier()
        case "malformed":
            return Malformed(" ".join(rest))
    raise ValueError(f"no such operation: {words}")


def read_move(text: str) -> MoveState:
    """Build the state of a move from the notation `ID:STAGE`."""
    move_id, stage = text.split(":")
    return MoveState(move_id, cast("Any", stage), "sqlite:///other.db", "olga")


def read_record(key: str, digest: str, result: str | None = None) -> PortableRecord:
    """Build a record from transcript notation: `KEY:DIGEST:RESULT` is a done key, and `KEY:DIGEST` a key in doubt."""
    if result is None:
        return PortableRecord(key, digest, doubt=PortableDoubt("expired"))
    return PortableRecord(key, digest, result, 9_000)


def read_terms(named: dict[str, str], plain: list[str]) -> Terms:
    """Parse a transcript's lock options: `shared`, `limit=N`, `unclean=grant|refuse|delay:MS`, `clean`, `attempt=DIGEST`."""
    key = plain[1].split(",")[0]
    policy, _, delay_ms = named.get("unclean", "grant").partition(":")
    options = ("recover" in plain, named.get("keep"), "lookup" in plain, "any-digest" in plain)
    later = ("verify" in plain, "payment" in plain, "reopen" in plain, "confirms" in plain)
    return Terms(
        mode=cast("Any", named.get("mode", "exclusive")),
        limit=int(named["limit"]) if "limit" in named else None,
        on_unclean=cast("Any", policy),
        delay_ms=int(delay_ms or "0"),
        require_clean="clean" in plain,
        attempt=Attempt(key, named["attempt"], *options, *later) if "attempt" in named else None,
    )


def write_value(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, Previous):
        floor = "" if value.floor is None else f":floor={value.floor}"
        return f"{value.token}:{value.ended}{floor}{':failed' * value.failed}{':resolved' * value.resolved}"
    if isinstance(value, MoveState):
        return f"{value.id}:{value.stage}"
    if isinstance(value, StoredCheckpoint):
        return f"{value.token}:{value.value}"
    if isinstance(value, ClosedView):
        result = "" if value.result is None else f":{value.result}"
        return f"{value.key}:{value.by}:{value.token}:{write_value(value.remaining_ms)}{result}"
    if isinstance(value, tuple):
        return ",".join(map(write_value, value)) or "-"
    return str(value)


def write_outcome(outcome: TableOutcome) -> str:
    if isinstance(outcome, Refused):
        words = [f"refused {outcome.code}"]
        words += [f"ended={outcome.ended}"] if outcome.ended else []
        words += [f"field={outcome.field}"] if outcome.field else []
        words += [f"limit={outcome.limit}"] if outcome.limit else []
        words += [f"holders={','.join(str(h.token) for h in outcome.holders)}"] * bool(
            outcome.holders
        )
        words += [f"closed={write_value(outcome.closed)}"] * (outcome.closed is not None)
        words += [
            f"{step.session}/{step.context}--{step.key}:{write_value(step.token)}"
            for step in outcome.cycle
        ]
        return " ".join(words)
    hidden = {"mode", "previous_horizon"}
    if getattr(outcome, "mode", "exclusive") == "exclusive":
        hidden.add("fence")
    fields = asdict(outcome)
    optional = ("checkpoints", "limit", "forced", "other_keys", "is_repeat")
    hidden |= {name for name in optional if not fields.get(name)}
    hidden |= {"cluster_id"}
    if fields.get("format_level") == wire.UNSTATED_FORMAT_LEVEL:
        hidden.add("format_level")
    attempt, blank = asdict(fields.pop("attempt", NO_ATTEMPT_DETAILS)), asdict(NO_ATTEMPT_DETAILS)
    fields |= {name: value for name, value in attempt.items() if value != blank[name]}
    values = [
        f"{name}={write_value(value)}" for name, value in fields.items() if name not in hidden
    ]
    return " ".join([type(outcome).__name__.lower(), *values])


def write_listed_key(view: ClosedView) -> str:
    words = [write_value(view), *[f"owner={view.owner}"] * (view.owner is not None)]
    if view.doubt is not None:
        details = asdict(view.doubt)
        del details["later_wall_ms"]
        blank = asdict(DoubtView(age_ms=-1))
        words += [f"{name}={value}" for name, value in details.items() if value != blank[name]]
    return " ".join(words)


def write_record(record: EventRecord) -> str:
    words = [f"{record.revision} at {record.cluster_ms}: {record.kind} {record.token}"]
    words.append(",".join(record.keys))
    for name in ("owner", "mode", "limit", "waited_ms", "held_ms", "ended", "operator", "reason"):
        value = getattr(record, name)
        if value is not None:
            words.append(f"{name}={value}")
    return " ".join(words)


class Player:
    def __init__(self) -> None:
        self.limits = Limits()
        self.machine = Machine()
        self.shadow = Machine()
        self.term = 1
        self.level = 1
        self.last: dict[str, tuple[int, int]] = {}

    def origin(self, text: str) -> Origin:
        if "#" in text:
            return read_origin(text)
        node, _, boot_text = text.partition("/")
        boot, sequence = self.last.get(node, (1, 0))
        if boot_text and int(boot_text) != boot:
            boot, sequence = int(boot_text), 0
        self.last[node] = (boot, sequence + 1)
        return Origin(node, boot, sequence + 1)

    def apply(self, elapsed_ms: int, operations: list[tuple[Origin, Operation]]) -> list[str]:
        entry = Entry(self.term, elapsed_ms, tuple(operations), level=self.level)
        assert decode_entry(encode_entry(entry)) == entry
        outcomes = self.machine.apply(entry)
        assert self.shadow.apply(entry) == outcomes
        check_invariants(self.machine)
        return [f"{write_origin(origin)} {write_outcome(outcome)}" for origin, outcome in outcomes]

    def play(self, lines: list[str]) -> list[str]:
        self.shadow = Machine.restore(self.machine.snapshot(), self.limits)
        answers: list[str] = []
        commands = [line for line in lines if not line.startswith("#")]
        while commands:
            words = commands.pop(0).split()
            below: list[list[str]] = []
            while commands and commands[0].startswith(" "):
                below.append(commands.pop(0).split())
            answers += self.command(words, below)
        assert self.shadow.state_hash() == self.machine.state_hash()
        return answers

    def command(self, words: list[str], below: list[list[str]]) -> list[str]:
        verb, *rest = words
        for word in rest:
            if word.startswith("term="):
                self.term = int(word.removeprefix("term="))
            if word.startswith("level="):
                self.level = int(word.removeprefix("level="))
        elapsed = [int(word) for word in rest if word.startswith("+")]
        match verb:
            case "entry":
                operations = [(self.origin(line[0]), read_operation(line[1:])) for line in below]
                return self.apply(elapsed[0] if elapsed else 0, operations)
            case "time":
                every = next((int(w[6:]) for w in rest if w.startswith("every=")), 250)
                whole, part = divmod(int(rest[0]), every)
                return self.burst([every] * whole + [part] * bool(part))
            case "burst":
                return self.burst([elapsed[n % len(elapsed)] for n in range(int(rest[0]))])
            case "quota":
                self.set_quota(dict(word.split("=", 1) for word in rest))
                return []
            case "show":
                return [self.show(rest[0])]
            case "closed":
                page, _ = self.machine.closures("", cast("Any", rest[0]) if rest else None, None, 9)
                return [write_listed_key(each) for each in page] or ["none"]
            case "periods":
                view = build_periods_view(self.machine.state.periods, self.machine.cluster_time_ms)
                return [
                    f"{each.prefix}* number={each.number} {each.cause} for {each.remaining_ms}{' refuses' * each.refuses}"
                    for each in view.periods
                ] or ["none"]
            case "trail":
                after = int(rest[0].removeprefix("after=")) if rest else 0
                return [write_record(each) for each in self.machine.event_log.read(after, 1_000)]
        raise ValueError(f"no such command: {words}")

    def set_quota(self, words: dict[str, str]) -> None:
        counts = {
            name: int(words[name]) for name in ("sessions", "holds", "waiters") if name in words
        }
        quota = Quota(words.get("prefix"), words.get("owner"), **counts)
        assert self.machine.cluster_time_ms == self.machine.last_token == 0, "quotas come first"
        self.limits = replace(self.limits, quotas=(*self.limits.quotas, quota))
        self.machine, self.shadow = Machine(self.limits), Machine(self.limits)

    def burst(self, elapsed: list[int]) -> list[str]:
        answers = []
        for elapsed_ms in elapsed:
            told = self.apply(elapsed_ms, [])
            answers += [f"at {self.machine.cluster_time_ms}: {answer}" for answer in told]
        return [*answers, f"time is {self.machine.cluster_time_ms}"]

    def show(self, key: str) -> str:
        view = self.machine.lock(key)
        held = [f"{h.token} by {h.session} for {h.remaining_ms}" for h in view.holders]
        waits = [f"{w.session} for {w.remaining_wait_ms}" for w in view.waiters]
        told = f"{key}: held {'; '.join(held) or '-'}, waits {'; '.join(waits) or '-'}"
        for name in ("closed", "checkpoint"):
            value = getattr(view, name)
            told += f", {name} {write_value(value)}" * (value is not None)
        return told


def perform(text: str) -> str:
    """Replay a transcript, and return its text with the responses that the lock table gives now."""
    player = Player()
    told: list[str] = []
    block: list[str] = []
    skipping = False
    for line in [*text.splitlines(), ""]:
        if line == "----":
            told += [*block, "----", *player.play(block)]
            block, skipping = [], True
        elif line == "":
            assert skipping or all(each.startswith("#") for each in block), "a block lacks its ----"
            told += [*block, ""]
            block, skipping = [], False
        elif not skipping:
            block.append(line)
    return "\n".join(told).rstrip("\n") + "\n"


@pytest.mark.parametrize("story", STORIES, ids=lambda story: story.stem)
def test_machine_output_matches_transcript(story: Path) -> None:
    written = story.read_text()
    performed = perform(written)
    if os.environ.get("HOLDFAST_WRITE_TRANSCRIPTS"):
        story.write_text(performed)
    else:
        assert performed == written, "if the change is intended, run `make generate`"


def test_transcript_folder_is_not_empty() -> None:
    """The folder of example transcripts must not be empty, or the test that replays each of them would check nothing."""
    assert len(STORIES) >= 12
