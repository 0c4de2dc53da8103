"""The SQL transactions of a store: one short transaction for each call, and those of the sweep and of the check for lost data.

Begin with `acquires.py`. A function here gets a connection with an open transaction; `runner/` commits and repeats it.

Three mistakes in a new transaction can let two callers hold a key, or run finished work again:
* Changing a key's hold, record or queue without first rewriting the key's row. `FOR UPDATE` is not enough for a free key: it
  leaves the row's `xmin` as it is, from which PostgreSQL's fast path concludes that nothing has changed. Call
  `key_rows.create_and_lock_rows` first.
* Deciding from a key's row or its holder's deadline that the key is free. A renewal may be about to commit (`acquires.py` has
  the timeline), and the row may name a group, whose members have leases of their own. Call `attempts.read_locked_keys`, which
  ends overdue sessions in this transaction.
* Adding a reason to refuse a grant only here. The fast paths grant without running `acquires.py`, so the reason also belongs in
  `dialect/fast_conditions.py`. A new rule for a mark or a completion also belongs in `postgresql/fast_attempts.py`.

Send statements by the rules of `connections/pipeline.py`, and write them by those of `schema/lookups.py`.
"""
