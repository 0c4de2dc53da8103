"""Tests of the hint for a prefix that was typed as a pattern."""

from __future__ import annotations

import contextlib
import json

import pytest

import holdfast
from holdfast.cli.commands import watch
from holdfast.cli.prefix_hint import print_hint_if_pattern
from kit.command import run

HINT = "holdfast: a prefix is plain text, so '*' in it matches only itself; try jobs/\n"
CHANGE = "--reason test --operator ops"


@pytest.fixture
def store(tmp_path, monkeypatch):
    """Let the command use a store in which keys under `jobs/` and `stars/*` are held and done."""
    address = f"sqlite:///{tmp_path / 'locks.db'}"
    monkeypatch.setenv("HOLDFAST_ENDPOINTS", address)
    with holdfast.connect_sync(address) as hf, hf.lock(["jobs/held", "stars/*held"]):
        for key in ("jobs/done", "stars/*done"):
            hf.once(key)(lambda: None)()
        yield


@pytest.mark.parametrize(
    ("prefix", "ending"),
    [
        ("jobs/.*", "'.*' in it matches only itself; try jobs/"),
        ("jobs/%", "'%' in it matches only itself; try jobs/"),
        ("my jobs/?/*", "'?' in it matches only itself; try 'my jobs/'"),
        ("\x1b[2J*", r"'*' in it matches only itself; try '\x1b[2J'"),
        ("*", "'*' in it matches only itself; omit it for all keys"),
    ],
)
def test_hint_names_the_text_before_the_first_wildcard(prefix, ending, capsys):
    print_hint_if_pattern(prefix)
    assert capsys.readouterr() == ("", f"holdfast: a prefix is plain text, so {ending}\n")


@pytest.mark.parametrize("prefix", ["", "jobs/", "files/a%20b", "v1.2", "a/{eu}/"])
def test_plain_prefix_gets_no_hint(prefix, capsys):
    print_hint_if_pattern(prefix)
    assert capsys.readouterr() == ("", "")


@pytest.mark.slow
@pytest.mark.parametrize("listing", ["ls", "closed", "closed --csv", "records export - --prefix"])
def test_listing_gives_the_hint_only_for_a_pattern_that_matches_nothing(store, listing):
    pattern, matching, plain = (run(*listing.split(), it) for it in ("jobs/*", "stars/*", "none/"))
    assert (pattern.exit_code, matching.exit_code, plain.exit_code) == (0, 0, 0)
    assert pattern.stderr.endswith(HINT)
    assert "plain text" not in pattern.stdout + matching.stderr + plain.stderr


@pytest.mark.slow
@pytest.mark.parametrize("listing", ["ls", "closed"])
def test_hint_leaves_json_as_it_is_and_is_absent_after_the_last_page(store, listing):
    pattern, plain = (run(listing, each, "--json") for each in ("jobs/*", "none/"))
    assert (json.loads(pattern.stdout), pattern.stderr) == (json.loads(plain.stdout), HINT)
    assert "plain text" not in run(listing, "stars/*", "--after", "stars/*z").stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "action", ["show", f"start {CHANGE}", f"shorten --to 1h {CHANGE}", f"end {CHANGE}"]
)
def test_verification_gives_the_hint_for_a_pattern(store, action):
    result = run("verification", *action.split(), "--prefix", "jobs/*")
    assert result.exit_code == 0
    assert result.stderr.endswith(HINT)


def test_watch_gives_the_hint_before_it_waits_for_events(monkeypatch):
    class NoEvents(contextlib.nullcontext):
        revision = 1

        async def __aenter__(self):
            return self

        def watch(self, prefix, **_):
            return self

        def __aiter__(self):
            return self

        async def __anext__(self):
            raise StopAsyncIteration

    monkeypatch.setattr(watch, "connect", lambda endpoints: NoEvents())
    assert run("watch", "jobs/*").stderr.endswith(HINT)
