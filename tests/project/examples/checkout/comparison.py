"""Plays scenarios with Holdfast and with two designs without it, and reads the tables of docs/internals/row-lock.md."""

import re
from pathlib import Path

from .rig import EXAMPLE, ROOT, Variant

DESIGNS = {
    "held lock": Path(__file__).parent / "served" / "held_lock.py",
    "sent mark": Path(__file__).parent / "served" / "sent_mark.py",
    "Holdfast": EXAMPLE / "billing" / "payments.py",
}


def play(shop, scenario, design):
    shop.database.execute("DELETE FROM billing_transfer")  # some scenarios leave one pending
    shop.lose_events()
    shop.variant = Variant()
    shop.vary(design=design)
    return scenario(shop)


def play_table(shop, scenarios):
    """Return a row for each scenario, with the cell that the scenario returns for each design."""
    return {
        name: [play(shop, scenario, design) for design in DESIGNS]
        for name, scenario in scenarios.items()
    }


def read_table(heading):
    page = (ROOT / "docs/internals/row-lock.md").read_text()
    section = page.partition(f"\n## {heading}\n")[2].partition("\n#")[0]
    lines = re.findall(r"^\| (.*) \|$", section.replace("**", ""), re.MULTILINE)
    head, _, *rows = (line.split(" | ") for line in lines)
    assert head[1:] == list(DESIGNS)
    return {name: cells for name, *cells in rows}
