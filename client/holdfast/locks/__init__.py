"""Takes, keeps and releases a lock. A part imports only those below it in this list.

framework_hooks.py, transactions/   keep a lock until the caller's transaction ends
acquiring/                          turns a call into requests, and a response into a grant
lock.py, async_grant.py             the asynchronous lock and its grant; `election.py` and `watch.py` are beside them
settings.py                         the checked arguments of `connect`
sessions/, options.py, grant.py     leases and their holds, the options of a lock, and what every grant offers
tracing.py, timings.py, spans.py    measure waits and holds
keys/                               builds keys from templates

To add an option of a lock:
1. In `options.py`, add it to `HoldKeywords` and `LockOptions`, check it in `__post_init__`, and list a duration in `_DURATIONS`.
   That is all if only the client acts on it. Otherwise `LockOptions.body` sets its field, unless it has the default value.
2. Append the field to `AcquireBody` (`protocol/bodies.py`), and to a new subclass of the longest acquire entry, which replaces
   that entry in `ENTRY_TYPES` and `AnyOperationEntry` (`protocol/stream_entries.py`). Add it to docs/reference/stream.md.
3. Append it to `Terms` (`table/operations.py`), and as a new group to `Terms` in `FIELD_LEVELS`, with a level that no finished
   release has. Check it in `_parse_mode_and_unclean_policy` (`protocol/operations.py`) and in `table/rules/validation.py`.
4. Give it its effect in `table/rules/lock_rules.py`, or in `check_options_allow_grant`, which also runs for waiters. Repeat the
   effect in the harness's reference model, and the level in its `required_format_level`.
5. Run `make generate`, and test it in tests/conformance.

Rights, the codec and the fast paths need no change. Nodes below that level, and SQL and Redis stores, refuse requests that set
the option. These steps do not give it to `once`, `payment`, the command or the TypeScript client.
"""
