"""The Holdfast server: one node of a lock service replicated with Raft.

Begin with `server.py`, which wires a node together.

The server is built on the lower layers of the client's package `holdfast`: `table`, `protocol`, `wire`, `runtime` and `text`. A
node also imports parts of `health`, `results`, `once` and `payments`, so a change there can affect it. The server's commands also
use `cli`, `connection` and the public client. The client never imports the server.
"""

from holdfast.runtime.posix import HAS_POSIX, explain_missing_posix

if not HAS_POSIX:
    raise ImportError(
        explain_missing_posix(
            "the Holdfast server", "run the nodes there, and connect to them from this system"
        )
    )
