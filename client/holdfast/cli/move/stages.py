"""Decides from the states of two stores whether a move begins, resumes or is finished. This module is pure."""

from __future__ import annotations

from typing import Literal, NamedTuple

from holdfast.table.portable import MoveState


class MoveRefused(Exception):
    """A move cannot go on. The message has the cause and the remedy."""


class Side(NamedTuple):
    """One store of a move: its address without secrets, and its state."""

    name: str
    state: MoveState | None


type Start = Literal["begin", "reserve_again", "resume", "finished"]
"""`reserve_again` resumes a move whose target has lost its seal, for example because it was replaced by an empty store."""


def choose_start(source: Side, target: Side) -> Start:
    """Return where the move from `source` to `target` starts.

    Raises:
        MoveRefused: One of the stores belongs to another move.
    """
    leaving, arriving = source.state, target.state
    if source.name == target.name:
        raise refuse_same_store(source.name)
    if leaving is None or not leaving.is_sealed:
        if arriving is not None and (arriving.stage, arriving.other) == ("arrived", source.name):
            raise MoveRefused(
                f"{source.name} has already moved to {target.name}, but has lost its seal, as in a failover or a restore. Both "
                "grant now, so stop the workers of SOURCE. Then merge their records with `holdfast records export` and `import`"
            )
        _require_free_target(source, target)
        return "begin"
    if leaving.stage not in ("leaving", "left"):
        raise MoveRefused(
            f"{source.name} is the target of an unfinished move from {leaving.other}; SOURCE is the store that has the records"
        )
    if arriving is not None and arriving.id == leaving.id:
        if arriving.stage == "arrived":
            return "finished"
        if arriving.stage in ("reserved", "receiving"):
            return "resume"
    if leaving.stage == "left":
        raise MoveRefused(
            f"{source.name} has already moved to {leaving.other}, and its records are outdated. Move on from that store"
        )
    if leaving.other != target.name:
        raise MoveRefused(
            f"{source.name} is being moved to {leaving.other}. Finish that move, or call it off with `holdfast unseal SOURCE`"
        )
    _require_free_target(source, target)
    return "reserve_again"


def _require_free_target(source: Side, target: Side) -> None:
    """Refuse a sealed target, unless an earlier run has only reserved it for the same source."""
    state = target.state
    if state is None or not state.is_sealed:
        return
    if state.stage == "reserved":
        if state.other == source.name:
            return
        raise MoveRefused(
            f"{target.name} is reserved for a move from {state.other}. If that move is called off, run `holdfast unseal TARGET`"
        )
    if state.stage == "receiving":
        raise MoveRefused(
            f"{target.name} has records of another move from {state.other}, which may be outdated. Move into a new, empty store"
        )
    raise MoveRefused(
        f"{target.name} was sealed for a move to {state.other}. Move into a new, empty store"
    )


def refuse_same_store(name: str) -> MoveRefused:
    """Return the refusal of a move whose two addresses lead to one store."""
    return MoveRefused(f"SOURCE and TARGET are the same store, {name}; check both addresses")


def check_calling_off(store: Side) -> None:
    """Raise `MoveRefused` unless the sealed `store` may grant again, which needs its records to be the current ones."""
    state = store.state
    if state is not None and state.stage == "left":
        raise MoveRefused(
            f"{store.name} has moved to {state.other}, so its records are outdated, and it stays sealed. The way back is a "
            "move from there into a new, empty store"
        )
    if state is not None and state.stage == "receiving":
        raise MoveRefused(
            f"{store.name} has an unverified copy of the records of {state.other}, so it stays sealed. Finish the move, or "
            "unseal that store and discard this one"
        )
