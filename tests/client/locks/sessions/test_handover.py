"""Tests that the hand-over state machine gives a grant exactly one owner for every order of transitions."""

import inspect
import itertools
from typing import get_args

from holdfast.locks.sessions.handover import Handover, State

TRANSITIONS = {
    ("requested", "refuse"): "refused",
    ("requested", "accept"): "granted",
    ("requested", "abandon"): "withdrawn",
    ("requested", "revoke"): "withdrawn",
    ("granted", "deliver"): "delivered",
    ("granted", "abandon"): "given back",
    ("granted", "revoke"): "given back",
    ("delivered", "release"): "released",
    ("delivered", "abandon"): "released",
    ("delivered", "revoke"): "lost",
}
EVENTS = sorted({event for _, event in TRANSITIONS})


def test_grant_delivery_state_follows_transition_table_for_every_event_sequence():
    for events in itertools.product(EVENTS, repeat=4):
        handover, state = Handover(), "requested"
        for event in events:
            result = getattr(handover, event)()
            state = TRANSITIONS.get((state, event), state)
            assert handover.state == state, events
            wins = {"deliver": "delivered", "release": "released", "revoke": "lost"}
            assert event not in wins or result == (state == wins[event]), events


def test_documented_diagram_shows_every_grant_delivery_state():
    diagram = inspect.getdoc(inspect.getmodule(Handover))
    assert [each for each in get_args(State) if each not in diagram] == []
