"""Tests of which errors are a `TryAgain`, and of the name under which a held key is recorded."""

from __future__ import annotations

import json
import pickle
import uuid
from typing import TYPE_CHECKING

import pytest

import holdfast
import holdfast_ledger
from holdfast import fencing, verifying
from holdfast.once.serialization.errors import FinalErrorCodec
from holdfast.results.refusals import build_acquire_error
from holdfast.wire import stored_error_name

if TYPE_CHECKING:
    from collections.abc import Iterator

IS_TRY_AGAIN = {
    "TryAgain": True,
    # The call had no effect, and its cause can pass.
    "KeyHeld": True,
    "KeyClosed": True,
    "Deadlock": True,
    "Unreachable": True,
    "SessionLost": True,
    "LimitReached": True,
    "ClusterReplaced": True,
    "RecordsLost": True,
    "Sealed": True,
    # A repeated call finds out what this one did.
    "UnknownOutcome": True,
    "CommitUnknown": True,
    # These have subclasses of both kinds.
    "HoldfastError": False,
    "NotAcquired": False,
    "Refused": False,
    # The work has begun, and may have finished.
    "AlreadyDone": False,
    "InDoubt": False,
    "LockLost": False,
    "NotEnoughTime": False,
    "Stale": False,
    "Pending": False,
    "ResultNotReadable": False,
    "ResultNotStorable": False,
    # The same call would fail again.
    "BadRequest": False,
    "ClientClosed": False,
    "NoLongerKept": False,
    "NotAllowed": False,
    "PayloadMismatch": False,
    "Unsuitable": False,
    "Incomplete": False,
    "Tampered": False,
    "UnsafeFile": False,
    "Unbalanced": False,
    # The ledger has answered, and only the caller knows whether money has moved or another message is due.
    "CaptureRefused": False,
    "Duplicate": False,
    "NotBooked": False,
    "NotCaptured": False,
    "NotYetRefundable": False,
    "RefundRefused": False,
}


@pytest.fixture
def hf() -> Iterator[holdfast.Client]:
    """Yield a client of a store in which another client holds the key `held`."""
    address = f"memory://{uuid.uuid4().hex}"
    with (
        holdfast.connect_sync(address) as other,
        other.lock("held"),
        holdfast.connect_sync(address) as client,
    ):
        yield client


def test_every_public_error_is_classified() -> None:
    found = {
        name: issubclass(kind, holdfast.TryAgain)
        for module in (holdfast, fencing, verifying, holdfast_ledger)
        for name, kind in vars(module).items()
        if isinstance(kind, type) and issubclass(kind, holdfast.HoldfastError)
    }
    assert found == IS_TRY_AGAIN, "decide whether another delivery is safe after the new error"


@pytest.mark.parametrize(
    ("code", "is_try_again"),
    [
        *((code, True) for code in ("held", "wait_timeout", "closed", "deadlock")),
        *((code, False) for code in ("already_done", "declined", "in_doubt")),
    ],
)
def test_refusal_without_details_is_classified_by_its_code(code: str, is_try_again: bool) -> None:
    error = build_acquire_error(code, {}, ("k",))
    assert isinstance(error, holdfast.NotAcquired)
    assert isinstance(error, holdfast.TryAgain) is is_try_again


@pytest.mark.parametrize("wait", [0, 0.01])
def test_held_key_raises_key_held(hf: holdfast.Client, wait: float) -> None:
    with pytest.raises(holdfast.KeyHeld):
        hf.lock("held", wait=wait).acquire()


def test_key_that_the_caller_itself_holds_raises_key_held(hf: holdfast.Client) -> None:
    with hf.lock("own"), pytest.raises(holdfast.KeyHeld):
        hf.lock("own").acquire()


def test_doubt_records_a_held_key_of_the_handler_as_not_acquired(hf: holdfast.Client) -> None:
    @hf.once("orders/{order}")
    def ship(order: int) -> None:
        hf.lock("held").acquire()

    with pytest.raises(holdfast.KeyHeld):
        ship(1)
    assert hf.read_lock("orders/1").closed.doubt.error == "NotAcquired"


def test_final_error_of_a_held_key_is_stored_as_not_acquired() -> None:
    codec = FinalErrorCodec((holdfast.NotAcquired,))
    text = codec.encode(holdfast.KeyHeld("busy"))
    assert stored_error_name(text) == "NotAcquired"
    assert "holdfast.errors:NotAcquired" in json.loads(text)["$holdfast"][2]["classes"]
    assert type(codec.decode(text)) is holdfast.KeyHeld


def test_not_acquired_that_an_earlier_release_has_pickled_opens() -> None:
    pickled = (
        b"choldfast.errors\n_unpickle_error\n(choldfast.errors\nNotAcquired\n"
        b"(Vbusy\nt(dVcode\nVheld\nstR."
    )
    error = pickle.loads(pickled)  # noqa: S301 - our own bytes
    assert (type(error), str(error), error.code) == (holdfast.NotAcquired, "busy", "held")


def test_final_cannot_list_try_again_which_includes_unknown_outcomes(hf: holdfast.Client) -> None:
    with pytest.raises(TypeError, match="final cannot list TryAgain"):
        hf.once("k", final=holdfast.TryAgain)(lambda: None)
