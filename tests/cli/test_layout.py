"""Tests of how the listings read in a terminal, and that a pipe gets the layout of earlier releases."""

from __future__ import annotations

import contextlib
import io
import re
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

import holdfast
from holdfast.cli import connection
from holdfast.cli.app import command
from holdfast.cli.layout import measure_text, wrap_line
from holdfast.cli.run.lock_runner import describe_conflict
from holdfast.results.parsing import parse_lock_page
from holdfast.results.refusals import build_acquire_error
from kit.command import run
from kit.payments import STATES, Payment, leave_every_state
from kit.terminal import Terminal

pytestmark = pytest.mark.slow

LONG_KEY = "pay/支払い a b/" + "0123456789" * 13
WIDE_KEY = "pay/" + "番" * 12
ARGUMENTS = '{"payment":"p","amount":5}'


class Screen(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture
def show_in_terminal(monkeypatch):
    """Return a function that runs the command in a terminal of some width, and returns the lines of its standard output."""

    def show(width, *arguments):
        monkeypatch.setenv("COLUMNS", str(width))
        with contextlib.redirect_stdout(Screen()) as screen:
            assert not command.main(list(arguments), standalone_mode=False)
        return screen.getvalue().splitlines()

    return show


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """Return the option that names a store with a payment in each state, and with results of `once`."""
    address = f"sqlite:///{tmp_path_factory.mktemp('layout') / 'locks.db'}"
    with holdfast.connect_sync(address) as hf:
        Payment(hf, LONG_KEY).call(fail="response")
        Payment(hf, WIDE_KEY).call()
        leave_every_state(hf, "pay/")
        hf.once("mail/{size}")(lambda size: "x" * size)(500)
    return f"--endpoints={address}"


def build_holder(token, owner, **fields):
    return {"token": token, "owner": owner, "mode": "exclusive", "remaining_ms": 4200} | fields


@pytest.fixture
def held_locks(monkeypatch):
    """Let the command read an exclusive lock, a semaphore, a lock with 100,000 readers, and a key that only has a waiter."""
    permits = [build_holder(n, f"worker-{n}", mode="shared", limit=5, held_ms=9000) for n in (2, 3)]
    readers = [build_holder(n, "reader", mode="shared") for n in range(100, 200)]
    locks = [
        {"key": "api", "holders": permits},
        {"key": "catalog", "holders": readers, "holder_count": 100_000},
        {"key": "plain", "holders": [build_holder(1, "a\x1b[2Jb", held_ms=200_000)]},
        {"key": "wanted", "queue_length": 1},
    ]

    class Client(contextlib.nullcontext):
        async def __aenter__(self):
            return self

        async def list_locks(self, prefix, **_):
            return parse_lock_page({"locks": [it for it in locks if it["key"].startswith(prefix)]})

        async def read_lock(self, key):
            return (await self.list_locks(key)).locks[0]

    monkeypatch.setattr(connection, "connect", lambda endpoints: Client())
    monkeypatch.delenv("COLUMNS", raising=False)
    return locks


def test_ls_in_a_terminal_counts_holders_and_shows_their_times(held_locks, show_in_terminal):
    assert show_in_terminal(80, "ls") == [
        "KEY      TOKEN   HELD   LEFT  WAITING  OWNER",
        "api                                 0  2 holders, limit 5",
        "         2        9 s  4.2 s           worker-2",
        "         3        9 s  4.2 s           worker-3",
        "catalog                             0  100,000 holders, shared",
        *(f"         {n}        -  4.2 s           reader" for n in range(100, 105)),
        "                                       and 99,995 more",
        r"plain    1      3 min  4.2 s        0  a\x1b[2Jb",
        "wanted   -          -      -        1  -",
    ]


def test_ls_in_a_terminal_keeps_long_keys_and_owners_whole(held_locks, show_in_terminal):
    held_locks[:] = [
        {"key": key, "holders": [build_holder(17, owner)]}
        for key, owner in ((LONG_KEY, "web"), (WIDE_KEY, "web"), ("short", "o" * 70))
    ]
    _, key, *rows, owner = show_in_terminal(100, "ls")
    assert (key, owner.strip()) == (LONG_KEY, "o" * 70)
    assert [measure_text(row.partition("17")[0]) for row in rows] == [30] * 3


def test_ls_shows_notes_as_text_and_only_in_a_terminal(held_locks, show_in_terminal):
    long_note = "n" * 60
    held_locks[:] = [
        {"key": "a", "holders": [build_holder(1, "web", context="order 7", held_ms=9000)]},
        {"key": "b", "holders": [build_holder(2, None, context="[b]\x1b[2J\nx")]},
        {"key": "c", "holders": [build_holder(3, "web", context=long_note, mode="shared")]},
    ]
    assert show_in_terminal(80, "ls") == [
        "KEY   TOKEN  HELD   LEFT  WAITING  OWNER",
        "a     1       9 s  4.2 s        0  web (order 7)",
        r"b     2         -  4.2 s        0  - ([b]\x1b[2J\nx)",
        "c                               0  1 holder, shared",
        "      3         -  4.2 s",
        f"    web ({long_note})",
    ]
    assert "(" not in run("ls").stdout


def test_ls_in_a_terminal_shows_the_note_that_a_lock_was_given(tmp_path, show_in_terminal):
    address = f"sqlite:///{tmp_path / 'locks.db'}"
    with holdfast.connect_sync(address, owner="web") as hf, hf.lock("k", context="order 7"):
        _, row = show_in_terminal(120, "ls", f"--endpoints={address}")
    assert re.fullmatch(r"k +\d+ +[\d.]+ m?s +[\d.]+ s +0  web \(order 7.*\)", row)


def test_ls_in_a_pipe_counts_further_holders_without_a_further_field(held_locks):
    assert run("ls").stdout.splitlines() == [
        "KEY      TOKEN  OWNER            LEFT  WAITING",
        "api      2      worker-2(+1)    4.2 s        0",
        "catalog  100    reader(+99999)  4.2 s        0",
        r"plain    1      a\x1b[2Jb       4.2 s        0",
        "wanted   -      -                   -        1",
    ]


def test_show_says_when_it_omits_holders(held_locks):
    assert "100,000 holders; the oldest 100 are shown" in run("show", "catalog").stderr
    assert run("show", "api").stderr == ""


def test_refusal_does_not_understate_the_holders():
    body = {"holders": [build_holder(n, "reader") for n in (1, 2)], "holder_count": 500}
    error = build_acquire_error("held", body, ("k",))
    assert str(error).endswith("(token 1) and 499 more")
    assert "and by others" in describe_conflict("k", error)


@pytest.mark.parametrize("width", [80, 120])
def test_closed_fits_a_terminal_and_keeps_what_an_operator_needs(store, show_in_terminal, width):
    lines = show_in_terminal(width, "closed", store)
    assert [line for line in lines if measure_text(line) > width] == [LONG_KEY]
    entries = {
        it.split()[0]: " ".join(it.split()) for it in re.split(r"\n(?=\S)", "\n".join(lines))
    }
    assert entries["mail/500"].endswith("xxx...")
    assert re.fullmatch(rf"{WIDE_KEY} done \d+ \d+ d paid: ch_1", entries[WIDE_KEY])
    for name, (label, details, booked, step) in STATES.items():
        entry = entries[f"pay/{name}"]
        assert ": ".join(filter(None, (label, details))) in entry
        if not name.startswith("finished"):
            assert all(each in entry for each in (f"booked: {booked}", step, "since: "))
    assert f"arguments: {ARGUMENTS}" in entries["pay/no-outcome"]


def test_empty_list_of_closed_keys_has_one_header_in_a_terminal(store, show_in_terminal):
    assert show_in_terminal(80, "closed", "none/", store) == ["KEY   BY  TOKEN  LEFT  RESULT"]


@pytest.mark.parametrize(
    "words", [["status"], ["doctor"], ["show", LONG_KEY]], ids=lambda it: it[0]
)
def test_sentences_are_broken_only_in_a_terminal_and_never_within_a_key(
    store, show_in_terminal, words
):
    lines = show_in_terminal(80, *words, store)
    # The line with the store's address is as long as the path of the temporary folder makes it.
    [too_wide] = (line for line in lines if measure_text(line) > 80 and "locks.db" not in line)
    assert too_wide.strip(" :") == LONG_KEY
    assert f"{LONG_KEY} " in run(*words, store).stdout.replace(":", " ")


def test_status_of_a_store_has_no_raft_terms_in_a_real_terminal(store):
    terminal = Terminal(sys.executable, "-m", "holdfast", "status", store)
    try:
        terminal.wait_for_output("holdfast closed --by in_doubt")
        assert terminal.wait() == 0
        shown = terminal.read_output()
    finally:
        terminal.end_session()
    assert "locks.db: the store responds" in shown
    assert not re.search(r"leader|term \d|APPLIED|COMMITTED|NODE", shown)
    assert run("status", store).stdout.splitlines()[0].endswith("locks.db: the store responds")
    assert '"leader": "sqlite"' in run("status", store, "--json").stdout


def test_force_in_a_terminal_counts_many_ended_holds(tmp_path, show_in_terminal):
    address = f"sqlite:///{tmp_path / 'locks.db'}"
    with contextlib.ExitStack() as stack:
        stack.enter_context(pytest.raises(holdfast.LockLost))
        for _ in range(6):
            reader = stack.enter_context(holdfast.connect_sync(address, ttl=300))
            stack.enter_context(reader.lock("k", mode="shared"))
        [line] = show_in_terminal(
            80, "force", "k", "--reason=hung", "--operator=olga", f"--endpoints={address}"
        )
    assert line.startswith("k: ended 6 holds; the floor is ")


@given(st.lists(st.text("ab番`5s", min_size=1, max_size=30), min_size=1), st.integers(10, 60))
def test_wrapping_keeps_every_word_and_overflows_only_for_one_long_word(words, width):
    words = [f"x{word}" for word in words]  # so that no word is the unit of a number
    lines = list(wrap_line(" ".join(words), width, 4))
    assert " ".join(lines).split() == words
    assert all(measure_text(line) <= width or len(line.split()) == 1 for line in lines)
