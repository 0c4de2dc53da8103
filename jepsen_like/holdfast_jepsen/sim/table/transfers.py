"""Generates random verification requests, imports and steps of moves. They use few values, so they often collide."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from holdfast import wire
from holdfast.table.formats.levels import PAYMENTS_LEVEL
from holdfast.table.operations import ChangeMove, ImportRecords, SetVerification
from holdfast.table.portable import MoveStage, MoveState, PortableDoubt, PortableRecord
from holdfast_jepsen.model.reference.transfer import TOKENS_PER_INCARNATION, export_records

if TYPE_CHECKING:
    import random
    from collections.abc import Sequence

    from holdfast_jepsen.model.reference.machine import ReferenceModel

PREFIXES: Final = ("", "", "a", "a", "b", "c", "a/", "a/1", "ab")
DURATIONS_MS: Final = (0, 0, 1, 20, 200, 200, 900, 5_000, wire.VERIFICATION_MS_MAX)
RESULTS: Final = ("", "x", "psp", "psp", "é€ok", wire.build_error_result("CardDeclined"))
MOVE_IDS: Final = ("m1", "m1", "m1", "m2")
SEALED_STAGES: Final[tuple[MoveStage, ...]] = (
    "leaving",
    "left",
    "reserved",
    "receiving",
    "receiving",
)
OPEN_STAGES: Final[tuple[MoveStage, ...]] = ("arrived", "called_off")
INVALID_SHARE: Final = 0.05
INVALID_RECORDS: Final = (
    PortableRecord("a"),
    PortableRecord("", result="x", retain_ms=1),
    PortableRecord("a\n", result="x", retain_ms=1),
    PortableRecord("a", result="x"),
    PortableRecord("a", result="x", retain_ms=0),
    PortableRecord("a", result="x", retain_ms=wire.RETAIN_MS_MAX + 1),
    PortableRecord("a", result="é" * wire.RESULT_BYTES_MAX, retain_ms=1),
    PortableRecord("a", "", "x", 1),
    PortableRecord("a", "d" * (wire.DIGEST_BYTES_MAX + 1), "x", 1),
    PortableRecord("a", "d1", "x", 1, PortableDoubt("expired")),
    PortableRecord("a", "d1", None, 1, PortableDoubt("expired")),
    PortableRecord("a", "d1", generation=1),
    PortableRecord("a", generation=0),
    PortableRecord("a", generation=wire.IMPORTED_FLOOR_MAX + 1),
    PortableRecord("a", doubt=PortableDoubt("expired", arguments="<kept>")),
    PortableRecord("a", doubt=PortableDoubt("expired", check_after_ms=0)),
    PortableRecord("a", doubt=PortableDoubt("expired", later_attempts=1)),
    PortableRecord("a", "d1", doubt=PortableDoubt("expired", owner="o\0")),
    PortableRecord("a", "d1", doubt=PortableDoubt("expired", error="e\n")),
    PortableRecord("a", "d1", doubt=PortableDoubt("expired", later_error="e\n")),
    PortableRecord(
        "a", "d1", doubt=PortableDoubt("expired", check_after_ms=wire.CHECK_AFTER_MS_MAX + 1)
    ),
    PortableRecord(
        "a", "d1", doubt=PortableDoubt("expired", arguments="k" * (wire.ARGUMENTS_BYTES_MAX + 1))
    ),
    PortableRecord("a", doubt=PortableDoubt("expired", note="")),
    PortableRecord("a", doubt=PortableDoubt("expired", first_age_ms=0)),
    PortableRecord("a", "d1", doubt=PortableDoubt("expired", note="<note>")),
    PortableRecord(
        "a",
        "d1",
        doubt=PortableDoubt("expired", check_after_ms=0, note="n" * (wire.NOTE_BYTES_MAX + 1)),
    ),
)
"""Records that no store exports."""


def draw_verification_request(rng: random.Random) -> SetVerification:
    """Draw a request to start or shorten a verification period. A few of the drawn requests are deliberately invalid."""
    action = rng.choice(("start", "end"))
    prefix, duration_ms = rng.choice(PREFIXES), rng.choice(DURATIONS_MS)
    operator = "olga" if prefix else "holdfast found"
    request = SetVerification(action, prefix, duration_ms, "why", operator)  # type: ignore[arg-type]  # `choice` widens to str
    if rng.random() >= INVALID_SHARE:
        return request
    invalid = (
        replace(request, duration_ms=-1),
        replace(request, duration_ms=wire.VERIFICATION_MS_MAX + 1),
        replace(request, prefix="a\n"),
        replace(request, reason=""),
        replace(request, operator=""),
    )
    return rng.choice(invalid)


def draw_record(rng: random.Random, key: str, payment_share: float = 0.0) -> PortableRecord:
    """Draw a valid record to import: a result, a doubt, or only an idempotency key generation.

    `payment_share` is the probability that a doubt left by an attempt belongs to a payment.
    """
    digest, generation = rng.choice((None, *("d1",) * 6, "d2")), rng.choice((*(None,) * 8, 2, 3))
    chance = rng.random()
    if chance < 0.1:
        return PortableRecord(key, generation=generation or 2)
    if chance < 0.45:
        retain_ms = rng.choice((1, 200, 1_000))
        return PortableRecord(key, digest, rng.choice(RESULTS), retain_ms, None, generation)
    doubt = rng.choice(
        (
            PortableDoubt("expired"),
            PortableDoubt("forced", 20, "o2"),
            PortableDoubt("released", 90_000, "o1", "t1", 1_600_000_000_000, "Timeout"),
        )
    )
    if digest is not None:
        doubt = replace(
            doubt,
            arguments=rng.choice((None, None, "", "<kept>", "<kept é€>")),
            check_after_ms=rng.choice((*(None,) * 5, 0, 200)),
            later_attempts=rng.choice((0, 0, 1, 3)),
            later_age_ms=rng.choice((None, 0, 10, 100_000)),
            later_wall_ms=rng.choice((None, 1_600_000_000_001)),
            later_error=rng.choice((None, "expired")),
        )
        if payment_share and rng.random() < payment_share:
            note = rng.choice((None, "", "", "<note>", "<note é€>"))
            due_ms = doubt.check_after_ms or 0 if note else doubt.check_after_ms
            first_ms = rng.choice((None, doubt.age_ms, doubt.age_ms + 500))
            doubt = replace(doubt, note=note, check_after_ms=due_ms, first_age_ms=first_ms)
    return PortableRecord(key, digest, doubt=doubt, generation=generation)


def draw_import(rng: random.Random, model: ReferenceModel, keys: Sequence[str]) -> ImportRecords:
    """Draw a batch of invented records and of records that the table itself exports. A few batches are invalid."""
    own = {each.key: each for each in export_records(model)}
    payment_share = 0.6 if model.level >= PAYMENTS_LEVEL else 0.0
    records = [
        _advance_note(rng, own[key])
        if key in own and rng.random() < 0.25
        else draw_record(rng, key, payment_share)
        for key in rng.sample(keys, min(len(keys), rng.choice((0, 1, 1, 1, 2, 4))))
    ]
    prefix = rng.choice(("", "", records[0].key if len(records) == 1 else ""))
    batch = ImportRecords(tuple(records), _draw_floor(rng, model.token), prefix, "ivan")
    if rng.random() >= INVALID_SHARE:
        return batch
    invalid = (
        *(replace(batch, records=(rng.choice(INVALID_RECORDS),), prefix=""),) * 5,
        replace(batch, records=batch.records * 2),
        replace(batch, prefix="b"),
        replace(batch, floor=rng.choice((-1, wire.IMPORTED_FLOOR_MAX + 1))),
        replace(batch, operator=""),
    )
    return rng.choice(invalid)


def draw_move_step(
    rng: random.Random, model: ReferenceModel, keys: Sequence[str]
) -> ChangeMove | ImportRecords:
    """Draw a change of the table's move, or an import for a move. Most changes set or lift the seal, and a few are invalid."""
    if rng.random() < (0.1 if model.seal is None else 0.3):
        return replace(draw_import(rng, model, keys), move=rng.choice((*MOVE_IDS * 4, "", "M")))
    is_sealing = rng.random() < (0.8 if model.seal is None else 0.2)
    stage = rng.choice(SEALED_STAGES if is_sealing else OPEN_STAGES)
    new = MoveState(rng.choice(MOVE_IDS), stage, "sqlite:///é€.db", "olga")
    expected = rng.choice((*(model.move,) * 8, None, new))
    if rng.random() >= INVALID_SHARE:
        return ChangeMove(expected, new)
    invalid = (
        *(replace(new, id=each) for each in ("", "m-1", "m" * 65)),
        *(replace(new, other=each) for each in ("", "a\n", "é" * 251)),
        replace(new, operator=""),
    )
    return rng.choice((ChangeMove(expected, rng.choice(invalid)), ChangeMove(invalid[0], new)))


def _advance_note(rng: random.Random, record: PortableRecord) -> PortableRecord:
    """Return an exported record, sometimes with a newer note if it belongs to a payment, as a later export would have."""
    if record.doubt is None or record.doubt.note is None or rng.random() < 0.3:
        return record
    doubt = replace(record.doubt, check_after_ms=0, note=f"<note {rng.randrange(9)}>")
    return replace(record, doubt=doubt)


def _draw_floor(rng: random.Random, token: int) -> int:
    following = (token // TOKENS_PER_INCARNATION + 1) * TOKENS_PER_INCARNATION
    if rng.random() < 0.9:
        return rng.choice((0, token, token + 1, token + 7))
    return following + rng.choice((-TOKENS_PER_INCARNATION // 2, -2, -1, 0, 5))
