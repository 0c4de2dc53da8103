"""The requests and responses of the lock API, shared by all transports.

A body (`bodies`) or query string (`queries`) is validated (`fields`) and becomes a table operation or a read (`operations`). An
outcome becomes a response (`views`, `history_views`) or an error (`problems`).
A client converts a response back to its type (`decoding`). The package does no I/O and reads no clock.

The paths, media types, error codes and request limits are in `holdfast.wire`, because lower layers need them too.

Mistakes to avoid:
* Defining message types in a module that does not end with `wire.prepare_structs`. msgspec analyzes a type when it first decodes
  it, and the process crashes if two threads do that at once.
"""
