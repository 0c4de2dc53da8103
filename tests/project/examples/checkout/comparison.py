"""Plays scenarios with Holdfast and with two designs without it, and lists the results that docs/guide/why-holdfast.md summarizes.

Each design replaces billing/payments.py of examples/oscar. Unless a scenario says otherwise, the provider has idempotency keys
and a lookup, and Holdfast's store is the shop's database. Without keys Holdfast has `resend_for=0`, and without a lookup
`find=None`. A timeout in PostgreSQL ends the held lock of a stalled worker. Days pass only in the mock, so no scenario reaches a
deadline of a design or the expiry of Holdfast's records. The reconciler's next lookup is due at once, instead of after the
default hour.

A design's size is that of its file, without the docstring, imports, comments and blank lines. It leaves out what all designs
share: the calls of the provider, `book`, the webhook, the sweep and the command that rechecks recent transfers.
"""

from pathlib import Path

from .rig import EXAMPLE, Variant

DESIGNS = {
    "held lock": Path(__file__).parent / "served" / "held_lock.py",
    "sent mark": Path(__file__).parent / "served" / "sent_mark.py",
    "Holdfast": EXAMPLE / "billing" / "payments.py",
}

RESULTS = {
    # "paid" means charged once and booked. A later sweep finishes a pending order once the cluster is back or the lock has ended;
    # Holdfast's lease lasts 10 s. Without a lookup, a person must check the charge, and the sent mark would have to do without its
    # deadline, at which it declines a transfer that has no answer. The held lock is unsafe without keys, because its rollback
    # erases the evidence of a request.
    "Crashes and timeouts": {
        "three clicks, an outage, a lost request, then concurrent sweeps": ["paid", "paid", "paid"],
        "lost response; retry after the provider has forgotten the key": ["paid", "paid", "paid"],
        "worker killed after the charge; immediate sweep": ["paid", "paid", "charged, pending"],
        "worker stalled after the charge; immediate sweep": [
            "charged, pending",
            "paid",
            "charged, pending",
        ],
        "worker stalled beyond its lock; its request arrives after the sweep": [
            "paid",
            "paid",
            "paid",
        ],
        "the same, at a provider without idempotency keys": ["charged twice", "paid", "paid"],
        "neither keys nor lookup; lost response": [
            "charged twice",
            "charged, pending",
            "charged, pending",
        ],
        "neither keys nor lookup; `book` fails once": ["charged twice", "paid", "paid"],
        "other pages during four slow checkouts, with a PgBouncer pool of four": [
            "hang",
            "load",
            "load",
        ],
        "database connections of four slow checkouts": ["4", "4", "8 or more"],
        "Holdfast uses a cluster, which is unreachable": ["paid", "paid", "pending"],
    },
    # "correct" means that the webhook, the sweep and the reconciler bring the order and the books into agreement with the provider.
    # The designs tie because each webhook makes a new lookup, and `book` never returns to an earlier state. In the one other
    # row, the reconciler keeps looking up a payment whose answer has changed; the others could do so with a flag for the sweep.
    # All three need the recheck anyway.
    "Late outcomes and reversals": {
        "a debit succeeds later; webhook lost": ["correct", "correct", "correct"],
        "a debit fails later; webhook lost": ["correct", "correct", "correct"],
        "a declined card succeeds later, and must be refunded": ["correct", "correct", "correct"],
        "the same; webhook lost": ["after the recheck", "after the recheck", "after the recheck"],
        'the same; a webhook reports "processing", and the final one is lost': [
            "after the recheck",
            "after the recheck",
            "correct",
        ],
        "a refund is reversed; webhooks repeated and out of order": [
            "correct",
            "correct",
            "correct",
        ],
        "a refund is reversed; webhook lost": [
            "after the recheck",
            "after the recheck",
            "after the recheck",
        ],
        "a charge is reversed; a stalled worker then gets its earlier success": [
            "correct",
            "correct",
            "correct",
        ],
    },
    # Each row says before what the backup was taken, with `pg_dump`. Holdfast notices this restore, and pauses its grants.
    # Without a lookup, it then refuses every payment that has no record, even a new one, until an operator ends the verification
    # period.
    "A restore of the only database": {
        "the charge; the provider has forgotten the key": ["correct", "correct", "correct"],
        "the charge; neither keys nor lookup": [
            "charged twice",
            "charged twice",
            "charged, pending",
        ],
        "the reversal of a refund": ["after the recheck", "after the recheck", "after the recheck"],
        "the order; the customer orders again": ["charged twice", "charged twice", "charged twice"],
    },
    # The sent marks and Holdfast's records are in a second database, on SQLite, which is not restored. A cluster would keep its
    # records too, and the held lock has none. Holdfast's record says that the payment is booked, so only the recheck books it
    # again; that takes four of the counted lines. A handler with `find=None` cannot be settled, so the recheck calls the handler
    # itself. That sends a transfer of which Holdfast has no record, unless the store has noticed a restore.
    "A restore that spares the records": {
        "the charge; the provider has forgotten the key": [
            "correct",
            "correct",
            "after the recheck",
        ],
        "the charge; neither keys nor lookup": ["charged twice", "correct", "after the recheck"],
        "the reversal of a refund": ["after the recheck", "after the recheck", "after the recheck"],
        "the order; the customer orders again": ["charged twice", "charged twice", "charged twice"],
    },
}
"""The result of each scenario, in the order of `DESIGNS`."""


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
