"""Tests that a client never understates the time since its known cluster last responded, when it meets another cluster."""

import pickle
from types import SimpleNamespace

import pytest

from holdfast.locks.sessions import known_cluster
from holdfast.locks.sessions.known_cluster import KnownCluster

OWN, OTHER = "a" * 32, "b" * 32


@pytest.fixture
def clocks(monkeypatch):
    clocks = SimpleNamespace(boot=100, wall=1_700_000_000)
    clocks.now = lambda: clocks.boot
    monkeypatch.setattr(known_cluster, "wall_time_ns", lambda: clocks.wall * 10**9)
    return clocks


@pytest.fixture
def known(clocks):
    """Return a `KnownCluster` whose cluster has just answered a request that was sent two seconds ago."""
    known = KnownCluster(clock=clocks)
    known.learn(None, OWN, clocks.boot - 2)
    return known


@pytest.mark.parametrize(
    ("boot", "wall"), [(60, 60), (0, 60), (60, -3_600)], ids=["awake", "paused", "clock set back"]
)
def test_silence_counts_from_the_request_on_the_clock_that_shows_more(known, clocks, boot, wall):
    clocks.boot += boot
    clocks.wall += wall
    assert known.measure_silence_ms() == 62_000


@pytest.mark.parametrize(("told", "silence_ms"), [(OWN, 0), (None, 2_000), (OTHER, 2_000)])
def test_only_the_known_cluster_ends_the_silence(known, clocks, told, silence_ms):
    known.learn(None, told, clocks.boot)
    assert (known.id, known.measure_silence_ms()) == (OWN, silence_ms)


def test_pickled_memory_keeps_the_id_and_gives_no_time(known):
    copy = pickle.loads(pickle.dumps(known))  # noqa: S301 - our own data
    assert (copy.id, copy.measure_silence_ms()) == (OWN, None)
