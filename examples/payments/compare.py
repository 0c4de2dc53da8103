"""Compare Stripe's books with the ledger, transfer by transfer, and exit with status 1 if they differ by a cent."""

import sys
from collections import Counter

from handlers import api, hf, is_withdrawn, ledger, read_orders


def compare() -> bool:
    """Print the cents that each side has for each of Stripe's ids, and return whether they agree."""
    ledger.check_balanced()
    paid, booked = Counter[str](), Counter[str]()
    for intent in api.payment_intents.list({"limit": 100}).auto_paging_iter():
        paid[intent.id] = intent.amount_received
    refund_ids = {}  # the ledger gets Stripe's id of a refund only when it has succeeded
    for refund in api.refunds.list({"limit": 100}).auto_paging_iter():
        paid[refund.id] = 0 if refund.status in ("failed", "canceled") else -refund.amount
        for order in read_orders(refund):
            refund_ids[f"{order.payment}/{order.refund_id}"] = refund.id
    for dispute in api.disputes.list({"limit": 100}).auto_paging_iter():
        paid[dispute.id] = -dispute.amount if is_withdrawn(dispute) else 0
    page = ledger.bookings()
    while page:
        for each in page:
            name = f"{each.payment}/{each.booking_id}"
            booked[each.reference or refund_ids.get(name, name)] += each.net_amount
        page = ledger.bookings(after=page[-1])
    row = "{:10} {:>8} {:>8}{}\n".format
    sys.stdout.write(row("transfer", "stripe", "ledger", ""))
    for name in sorted({*paid, *booked}):
        mark = "" if paid[name] == booked[name] else "  differs"
        sys.stdout.write(row(name, paid[name], booked[name], mark))
    return paid == booked


if __name__ == "__main__":
    with hf, ledger:
        sys.exit(0 if compare() else 1)
