"""The lock table: a deterministic state machine that turns log entries into outcomes.

Start with `machine.py` (the order of work within an entry), then read `table.py` (granting a waiter) and `rules/lock_rules.py`
(sessions, acquire and release). `operations.py` and `outcomes.py` define the inputs and outputs of the machine, and `entities.py`
and `state.py` define its state. Nothing in this package uses a clock, a socket or a disk.

The folders have no order of imports, because they are topics. A topic such as `once/`, `redis/` or `limits/` has both data, which
`state.py` imports, and rules, which import `state.py`. An order would scatter each topic. The modules have no import cycles.

Mistakes to avoid:
* Keeping state for a key that nobody holds. Every payment has a key of its own, so such state would grow until the nodes run out of
  memory. Give it a limit, and drop it by a rule that all replicas share.
* Taking a key for free because it is not in `State.occupants`. Done keys are in the record store instead, so finished work would
  run again. Ask `State.find_occupant`. A done key can also have waiters: payments that may reopen it.
* Taking a session or a hold for alive because it is in the table. An ended session stays there with its holds until the cleanup
  reaches it, and so does an expired Redis key (`cleanup.py`). Use `State.find_open_session`, and read a key through `overdue.py`. A
  new operation that names keys needs a case in `_list_named_keys` of `cleanup.py`, and a new quota needs one in `limits/room.py`.
* Looping over the holds of a shared key. There can be 100,000, and every node would stall on that entry. Find a hold by its token,
  and the ended ones through `readers.py`. They are not cleaned up in the order of their ends (`shared_ends.py`).
* Assigning the deadline of a session. Several indexes are sorted by it, and would then miss the session's end. Call
  `State.move_deadline`.
* Changing `closures` or `recoveries` without calling `State.note_changed_closure`. Listings of open keys read an index
  (`once/open_keys.py`) that no decision uses. Locks would still work, but the reconciler could miss the key.
* Giving a free key a holder or a record without an event. Listings and exports learn of new keys from the event log
  (`queries/key_index.py`), and would miss the key.
* Adding a field to an operation without adding it to `FIELD_LEVELS` (`formats/levels.py`). The field's encoding follows from that
  entry, and so does the format level that keeps it from nodes that cannot read it.
* Rewording the refusal of an acquire. The table stores that text to answer repeats of the request, so nodes of two releases would
  have different states. A new text needs a new format level. Results are left out of stored refusals (`stored_refusals.py`).
* Using a plain dict for a large cache. When items keep entering and leaving a dict, Python rebuilds it from time to time, in one
  long pause. All nodes would pause at the same entry. Use `ChainedDict`.

To add an operation, define it in `operations.py`, `outcomes.py` and `FIELD_LEVELS`, and register a function of `rules/` in
`HANDLERS` (`machine.py`). Then add its call to `protocol/calls.py`, teach it to the harness's reference model, and write a
transcript in tests/table/transcripts.
"""
