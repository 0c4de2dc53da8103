"""The requests and responses of the lock API, shared by all transports.

A body (`bodies`) or query string (`queries`) is validated (`fields`) and becomes a table operation or a read (`operations`). An
outcome becomes a response (`views`, `history_views`) or an error (`problems`).
A client converts a response back to its type (`decoding`). The package does no I/O and reads no clock.

The paths, media types, error codes and request limits are in `holdfast.wire`, because lower layers need them too.

Mistakes to avoid:
* Defining message types in a module that does not end with `wire.prepare_structs`. msgspec analyzes a type when it first decodes
  it, and the process crashes if two threads do that at once.

To add a field to a message, append it to its type here or in `wire.py`, and run `make generate`. The docstring below the field
is its description, and `wire.document` states its bounds. A request that the stream carries has a second type, and becomes an
operation; both need the field too. A new field of a response needs a default, because the previous release does not send it.

* A field in the grant of an attempt goes into `wire.AttemptDetails`, and is set in `describe_inheritance`
  (`table/once/attempts.py`). The SQL stores call that too, with a clock of another origin, so send a duration and not a time.
  Teach it to the harness's reference model, and add it to stream.md and, if clients must act on it, once-protocol.md.
* A detail in a refusal, such as `queue_length`, goes into `ProblemBody` (`views.py`). A node sets it in `problems.py`, SQL in
  `stores/base.py` (where `convert_table_refusal` copies only the fields that it names), and Redis in the table `more` of
  `stores/redis/scripts.py`. `results/refusals.py` passes it to its exception. Test it on a repeated request too.
  Transcripts show it only if tests/table/test_transcripts.py prints it.
* The lock table stores the refusals of acquires. So a detail that does not follow from the fields of `Refused` needs a new
  field there and in the reference model, set only from a new format level on. Without its encoding in
  `table/refused_acquires.py`, a retry or a restarted node loses it. SQL and Redis store the whole response.
"""
