"""`holdfast resolve` for the keys of a `payment` handler, which must book what the operator decides."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

import holdfast
from holdfast.cli.app import command
from holdfast.cli.formatting import format_closed_key_reason
from kit.payments import PAID, Shop

KEY = "payments/p"


@pytest.fixture
def site(tmp_path):
    """A payment in doubt, its shop, and a function that runs `resolve` on its store."""
    address, shop = f"sqlite:///{tmp_path / 'locks.db'}", Shop()

    def resolve(*arguments, flags=("--yes",)):
        common = ["--reason", "checked", "--operator", "ops", *flags, "--endpoints", address]
        return CliRunner().invoke(command, ["resolve", *map(str, arguments), *common])

    with holdfast.connect_sync(address) as hf:
        collect = hf.payment("payments/{payment}", find=None, book=shop.book, resend_for=0)(
            shop.send
        )
        shop.fail("response")
        with pytest.raises(TimeoutError):
            collect("p", 5)
        yield hf, collect, shop, resolve


def test_command_says_that_the_key_stays_open_until_it_is_booked(site):
    hf, collect, shop, resolve = site
    done = resolve(KEY, "--token", hf.read_lock(KEY).closed.token, "--result", "ch_1")
    assert (done.exit_code, done.stderr) == (0, "")
    assert "stays open until" in done.stdout
    assert [collect("p", 5)] == shop.booked == [PAID]


def test_list_can_be_repeated_and_never_closes_a_key_that_awaits_its_booking(site, tmp_path):
    hf, collect, shop, resolve = site
    file = tmp_path / "decisions.csv"

    def export():
        token = hf.read_lock(KEY).closed.token
        file.write_text(f"key,token,state,decision,result\n{KEY},t{token},overdue,done,ch_1\n")

    export()
    assert [resolve("--from", file, "--text").exit_code for _ in range(2)] == [0, 0]
    export()
    skipped = resolve("--from", file, "--text")
    assert (skipped.exit_code, "recorded outcome" in skipped.output) == (1, True)
    assert [collect("p", 5)] == shop.booked == [PAID]


def test_second_resolve_without_a_terminal_drops_the_booking_only_with_yes(site):
    hf, _, _, resolve = site

    def decide(*flags):
        return resolve(
            KEY, "--token", hf.read_lock(KEY).closed.token, "--result", "ch_1", flags=flags
        )

    first, second = decide(), decide()
    assert (first.exit_code, second.exit_code, "--yes" in second.stderr) == (0, 1, True)
    assert "`holdfast reconcile` books" in format_closed_key_reason(hf.read_lock(KEY).closed)
    assert (decide("--yes").exit_code, hf.read_lock(KEY).closed.by) == (0, "done")
