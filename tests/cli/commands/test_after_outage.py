"""Tests of `holdfast closed`, `holdfast resolve` and related commands after a provider outage, in memory and SQLite."""

from __future__ import annotations

import contextlib
import csv
import io
import json
from datetime import datetime

import pytest
from click.testing import CliRunner

import holdfast
from holdfast import wire
from holdfast.cli import connection, output
from holdfast.cli.app import command
from holdfast.cli.closed_keys import batch_resolution, resolve_file
from holdfast.cli.commands import history, resolve
from holdfast.cli.run import lock_runner
from holdfast.stores.memory import store
from kit.command import run, run_for_json

pytestmark = [pytest.mark.slow, pytest.mark.sampled("shop", per_file=True)]

SIGNED = ("--reason", "outage", "--operator", "olga")
on_every_store = pytest.mark.parametrize("shop", ["memory", "sqlite"], indirect=True)


class CardError(Exception):
    pass


class Shop:
    """A payment function whose provider answers with `self.answer`, and the decision file for `holdfast resolve`."""

    hours_ago = 0

    def __init__(self, client, file):
        self.client, self.file, self.answer = client, file, TimeoutError()
        self.idempotency_keys = []

        def respond(payment: str, amount: int) -> dict:
            self.idempotency_keys.append(holdfast.current_grant().idempotency_key)
            if isinstance(self.answer, Exception):
                raise self.answer
            return self.answer

        once = client.once(
            "payments/{payment}", recover=respond, verify=False, keep=True, final=(CardError,)
        )
        self.collect = once(respond)

    def attempt(self, *payments, answer=None):
        self.answer = TimeoutError() if answer is None else answer
        for payment in payments:
            with contextlib.suppress(TimeoutError, CardError, holdfast.Pending, holdfast.InDoubt):
                self.collect(payment, 100)

    def closed(self, payment):
        return self.client.read_lock(f"payments/{payment}").closed

    def decide(self, **decisions):
        rows = export()
        for row in rows:
            decision = decisions.get(row["key"].removeprefix("payments/"), "")
            row["decision"], _, row["result"] = decision.partition(" ")
        with self.file.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])

    def apply(self, *options):
        return run("resolve", "--from", self.file, *SIGNED, *options)

    def apply_for_statuses(self):
        result = self.apply("--yes", "--json")
        return result.exit_code, [row["status"] for row in json.loads(result.stdout)["rows"]]


@pytest.fixture
def shop(request, monkeypatch, tmp_path):
    is_file = getattr(request, "param", None) == "sqlite"
    url = f"sqlite:///{tmp_path}/locks.db" if is_file else "memory://outage"
    monkeypatch.setattr(store, "_tables", {})
    monkeypatch.setattr(batch_resolution, "RETRY_DELAYS_SECONDS", (0, 0))
    wall_ms = store.wall_time_ms
    monkeypatch.setattr(store, "wall_time_ms", lambda: wall_ms() - Shop.hours_ago * 3_600_000)
    for module in (connection, history, lock_runner):
        monkeypatch.setattr(module, "connect", lambda *_, **__: holdfast.connect(url))
    with holdfast.connect_sync(url, owner="worker") as client:
        yield Shop(client, tmp_path / "doubt.csv")


@pytest.fixture
def answer_at_terminal(monkeypatch):
    for module in (resolve, resolve_file):
        monkeypatch.setattr(module, "has_terminal", lambda: True)
    return lambda answer, *words: CliRunner().invoke(
        command, ["resolve", *map(str, words), *SIGNED], input=f"{answer}\n"
    )


def export(*options):
    result = run("closed", "--csv", *options)
    assert result.stdout_bytes.startswith(b"\xef\xbb\xbfkey,token,state,since,"), result.output
    return list(csv.DictReader(io.StringIO(result.stdout_bytes.decode("utf-8-sig"), newline="")))


def listed(*options):
    return [
        each["key"].removeprefix("payments/") for each in run_for_json("closed", *options)["closed"]
    ]


def intercept(monkeypatch, name, around):
    """Route the commands' calls of a client method through `around(call, number)`."""
    original, calls = getattr(holdfast.AsyncClient, name), []

    async def method(client, *args, **kwargs):
        calls.append(args)
        return await around(lambda: original(client, *args, **kwargs), len(calls))

    monkeypatch.setattr(holdfast.AsyncClient, name, method)


@on_every_store
def test_closed_exports_cause_attempts_and_arguments(shop):
    shop.attempt("a", "a")
    shop.attempt("b", answer=holdfast.Pending(check_after=3_600))
    shop.attempt("c", answer=holdfast.Pending(check_after=0))
    shop.attempt("d", answer=CardError())
    shop.attempt("e", answer={"id": 1})
    rows = export()
    assert [row["state"] for row in rows] == ["in_doubt", "pending", "overdue", "declined", "done"]
    first = rows[0]
    assert (first["token"], first["owner"]) == (f"t{shop.closed('a').token}", "worker")
    assert (first["error"], first["later_attempts"]) == ("TimeoutError", "1")
    assert datetime.fromisoformat(first["since"]) <= datetime.fromisoformat(first["last_attempt"])
    assert json.loads(first["arguments"])["amount"] == 100
    assert (rows[3]["error"], rows[4]["stored_result"]) == ("CardError", '{"id":1}')
    assert (listed("--by", "pending"), listed("--by", "declined")) == (["b"], ["d"])
    table = run("closed")
    assert all(each in table.stdout for each in ("TimeoutError", "CardError", '"amount":100'))
    assert "5 keys in total: 1 in_doubt, 1 pending" in table.stderr


def test_closed_lists_every_page_with_progress_unless_limited(shop, monkeypatch):
    monkeypatch.setattr(wire, "LIST_LIMIT_MAX", 2)
    monkeypatch.setattr(output, "PROGRESS_SECONDS", 0)
    shop.attempt(*"abcde")
    assert listed() == list("abcde")
    whole = run("closed")
    assert (len(whole.stdout.splitlines()), "read 4 keys so far" in whole.stderr) == (6, True)
    for options in ((), ("--since", "1h")):
        cut = run_for_json("closed", "--limit", 3, *options)
        assert (cut["total"], cut["next"]) == (3, "payments/c")
    assert listed("--after", "payments/c") == ["d", "e"]
    assert run_for_json("closed", "other/") == {"closed": [], "next": None, "total": 0}


def test_closed_filters_open_and_done_keys_by_time(shop, monkeypatch):
    for payments, hours in (("ab", 5), ("cd", 1)):
        monkeypatch.setattr(Shop, "hours_ago", hours)
        shop.attempt(payments[0])
        shop.attempt(payments[1], answer={})
    assert (listed("--since", "1h30m"), listed("--until", "2h")) == (["c", "d"], ["a", "b"])
    assert run("closed", "--since", "1h", "--until", "2h").exit_code == 2


def test_time_filter_keeps_and_reports_keys_of_unknown_time(shop, monkeypatch):
    async def refuse(call, number):
        raise holdfast.Unsuitable("this store has no history")

    shop.attempt("a", answer={})
    intercept(monkeypatch, "history_page", refuse)
    assert [row["since"] for row in export("--until", "2001-01-01")] == ["unknown"]
    assert "regardless of --since" in run("closed", "--until", "2001-01-01").stderr


@pytest.mark.parametrize("form", [(), ("--csv",), ("--json",)])
def test_list_that_breaks_off_does_not_look_complete(shop, monkeypatch, form):
    async def lose_second_page(call, number):
        if number == 2:
            raise holdfast.Unreachable("no node responded")
        return await call()

    shop.attempt(*"abc")
    monkeypatch.setattr(wire, "LIST_LIMIT_MAX", 2)
    intercept(monkeypatch, "closures", lose_second_page)
    result = run("closed", *form)
    assert (result.exit_code, "broke off after 2 keys" in result.stderr) == (69, True)
    if form == ("--json",):
        with pytest.raises(json.JSONDecodeError):
            json.loads(result.stdout)
    else:
        assert result.stdout.splitlines()[-1].startswith("INCOMPLETE")


@on_every_store
def test_key_that_was_reopened_meanwhile_is_not_reported_as_having_a_new_idempotency_key(shop):
    shop.attempt("a")
    shop.decide(a="reopen")
    assert shop.apply_for_statuses() == (0, ["applied"])
    shop.file.write_bytes(shop.file.read_bytes().replace(b"reopen", b"reopen-new-key"))
    assert shop.apply_for_statuses() == (1, ["skipped"])


@on_every_store
def test_list_is_applied_only_when_confirmed_and_only_once(shop):
    shop.attempt(*"abcde")
    first_keys = list(shop.idempotency_keys)
    shop.decide(a='done {"id": "ch_1"}', b="declined CardError", c="reopen", d="reopen-new-key")
    for options, exit_code in (((), 1), (("--dry-run", "--yes"), 0)):
        result = shop.apply(*options)
        assert (result.exit_code, listed("--by", "in_doubt")) == (exit_code, list("abcde"))
        assert 'row 2  payments/a  in_doubt -> done {"id": "ch_1"}' in result.stdout
    assert shop.apply_for_statuses() == (0, ["applied"] * 4)
    assert shop.apply_for_statuses() == (0, ["already_applied"] * 4)
    assert shop.collect("a", 100) == {"id": "ch_1"}
    with pytest.raises(CardError):
        shop.collect("b", 100)
    shop.attempt("c", "d", answer={"id": "again"})
    assert shop.idempotency_keys[-2] == first_keys[2]
    assert shop.idempotency_keys[-1] != first_keys[3]
    assert "applied" not in shop.apply_for_statuses()[1]
    assert listed("--by", "done") == list("abcd")


def test_second_run_recognizes_a_reopened_key_that_was_since_done(shop):
    shop.attempt("a")
    shop.decide(a="reopen")
    shop.apply("--yes")
    shop.attempt("a", answer={})
    assert shop.apply_for_statuses() == (0, ["already_applied"])


@on_every_store
def test_changed_rows_are_skipped_and_the_others_applied(shop):
    shop.attempt(*"abcd")
    shop.attempt("e", answer={"id": "old"})
    shop.decide(a="reopen", b="reopen", c="done 1", d="done 1", e="done 1")
    shop.attempt("a", "c", answer={"id": "found"})
    shop.attempt("b", answer=holdfast.Pending())
    shop.attempt("d")  # a failed lookup keeps the token
    assert shop.apply_for_statuses() == (1, ["skipped"] * 3 + ["applied", "skipped"])
    results = [shop.closed(each).result for each in "acde"]
    assert results == ['{"id":"found"}', '{"id":"found"}', "1", '{"id":"old"}']
    assert shop.closed("b").by == "pending"


def test_key_that_becomes_pending_after_the_preview_is_skipped(
    shop, monkeypatch, answer_at_terminal
):
    shop.attempt("a")
    shop.decide(a="reopen")
    monkeypatch.setattr(
        "click.confirm", lambda *_, **__: not shop.attempt("a", answer=holdfast.Pending())
    )
    result = answer_at_terminal("y", "--from", shop.file)
    assert (result.exit_code, shop.closed("a").by) == (1, "pending")
    assert "SKIPPED: it has become pending" in result.stdout


def test_one_invalid_row_stops_the_whole_file(shop):
    shop.attempt("a", "b")
    shop.decide(a="reopen", b="done ch_1")
    result = shop.apply("--yes")
    assert (result.exit_code, "row 3" in result.stderr, listed()) == (2, True, ["a", "b"])
    assert shop.apply("--yes", "--result-field", "id").exit_code == 0
    assert shop.collect("b", 100) == {"id": "ch_1"}


def test_token_confirms_a_key_with_added_space_but_not_an_altered_key(shop):
    shop.attempt("a")
    token = shop.closed("a").token
    shop.file.write_text(f"key,token,decision\npayments/a ,t{token},reopen\n02-Jan,t{token},reopen")
    result = shop.apply("--yes")
    assert (result.exit_code, listed()) == (1, [])
    assert "row 3  02-Jan  SKIPPED: the store does not know this key" in result.stdout


@pytest.mark.parametrize("has_effect", [True, False])
@pytest.mark.parametrize("decision", ["reopen", "done 1"])
def test_unknown_outcome_is_checked_and_applied_once(shop, monkeypatch, decision, has_effect):
    async def lose_first_response(call, number):
        resolved = await call() if has_effect or number > 1 else None
        if number == 1:
            raise holdfast.UnknownOutcome("no response")
        return resolved

    shop.attempt("a")
    shop.decide(a=decision)
    intercept(monkeypatch, "resolve", lose_first_response)
    assert shop.apply_for_statuses() == (0, ["applied"])
    assert [each.kind for each in shop.client.history("payments/a")].count("resolved") == 1


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (holdfast.UnknownOutcome("no response"), (69, ["unknown"])),
        (holdfast.Unreachable("no node"), (69, ["ready"])),
        (holdfast.NotAllowed("needs the right force", code="forbidden"), (1, ["refused"])),
    ],
)
def test_lasting_failure_is_reported_as_what_it_is(shop, monkeypatch, error, expected):
    async def always_fail(call, number):
        raise error

    shop.attempt("a")
    shop.decide(a="reopen")
    intercept(monkeypatch, "resolve", always_fail)
    assert shop.apply_for_statuses() == expected


@on_every_store
def test_key_under_recovery_is_busy_and_applied_by_the_next_run(shop):
    shop.attempt("a")
    shop.decide(a="done 1")
    seen = []

    def apply_meanwhile(payment: str, amount: int) -> dict:
        seen.append(shop.apply_for_statuses())
        raise TimeoutError

    once = shop.client.once("payments/{payment}", recover=apply_meanwhile, verify=False)
    with pytest.raises((TimeoutError, holdfast.InDoubt)):
        once(shop.collect.__wrapped__)("a", 100)
    assert (seen, shop.apply_for_statuses()) == ([(1, ["busy"])], (0, ["applied"]))


def test_key_that_is_briefly_busy_is_retried(shop, monkeypatch):
    async def refuse_once(call, number):
        return number > 1 and await call()

    shop.attempt("a")
    shop.decide(a="done 1")
    intercept(monkeypatch, "resolve", refuse_once)
    assert shop.apply_for_statuses() == (0, ["applied"])


def test_list_warns_and_asks_at_a_terminal_before_deleting_a_result(shop, answer_at_terminal):
    shop.attempt("a", answer={"id": 1})
    shop.decide(a="reopen-new-key")
    refused = answer_at_terminal("n", "--from", shop.file)
    assert (refused.exit_code, listed()) == (1, ["a"])
    assert "for 1 key: the stored result is deleted" in refused.stdout
    assert (answer_at_terminal("y", "--from", shop.file).exit_code, listed()) == (0, [])


def test_replacing_a_result_asks_at_a_terminal_and_is_in_the_history(shop, answer_at_terminal):
    shop.attempt("a", answer={"id": 1})
    words = ("payments/a", "--token", shop.closed("a").token, "--result", '{"id":2}')
    refused = answer_at_terminal("n", *words)
    assert (refused.exit_code, shop.closed("a").result) == (1, '{"id":1}')
    assert '{"id":1}\nholdfast: after:  done: {"id":2}' in refused.stderr
    assert answer_at_terminal("y", *words).exit_code == 0
    token = f"t{shop.closed('a').token}"
    renewed = answer_at_terminal(
        "", "payments/a", "--token", token, "--new-idempotency-key", "--yes"
    )
    assert renewed.exit_code == 0
    replaced, deleted = run("history", "payments/a").stdout.splitlines()[-2:]
    assert replaced.endswith('result before: {"id":1}  result after: {"id":2}')
    assert "reopened with a new idempotency key" in deleted
    assert deleted.endswith('result before: {"id":2}')


def test_reopening_asks_for_a_pending_key_but_not_for_one_in_doubt(shop, answer_at_terminal):
    shop.attempt("a")
    shop.attempt("b", answer=holdfast.Pending())
    for payment in "ab":
        answer_at_terminal("n", f"payments/{payment}", "--token", shop.closed(payment).token)
    assert listed() == ["b"]


@pytest.mark.parametrize(
    "words",
    [
        (),
        ("k",),
        ("k", "--token", 1, "--result", "1", "--declined", "CardError"),
        ("k", "--token", 1, "--result", "", "--new-idempotency-key"),
        ("k", "--token", 1, "--declined", ""),
        ("k", "--token", 1, "--dry-run"),
        ("k", "--from", __file__),
    ],
)
def test_resolve_refuses_contradictory_options(words):
    result = run("resolve", *words, *SIGNED, "--endpoints", "memory://")
    assert (result.exit_code, "Usage:" in result.stderr) == (2, True)


def test_declined_key_is_named_and_is_no_success_for_lock(shop):
    shop.attempt("a")
    run(
        "resolve",
        "payments/a",
        "--token",
        shop.closed("a").token,
        "--declined",
        "CardError",
        *SIGNED,
    )
    assert "payments/a: declined with CardError" in run("show", "payments/a").stdout
    assert "marked declined" in run("history", "payments/a").stdout
    locked = run("lock", "-n", "-E", 0, "payments/a", "true")
    assert (locked.exit_code, "declined with CardError" in locked.stderr) == (1, True)


def test_explain_and_history_name_errors_attempts_and_pending_work(shop):
    shop.attempt("a", "a")
    shop.attempt("b", answer=holdfast.Pending())
    shop.attempt("c", answer=CardError())
    explained = run("explain", "payments/a").stdout
    assert "  error: TimeoutError\n  later attempts: 1, last at " in explained
    assert "holdfast reconcile" in explained
    assert "pending at the provider" in run("show", "payments/b").stdout
    assert "released (pending)" in run("history", "payments/b").stdout
    assert "completed (declined: CardError)" in run("explain", "payments/c").stdout
