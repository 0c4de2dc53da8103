"""The blocking API: `connect_sync`, for programs without asyncio.

The package has the blocking form of each public class, and the threads that serve them. `loop_thread.py` runs the asynchronous
client on a thread, and `driver.py` lets the calling thread make a first try without it. `share_docstring` copies the documentation
of an asynchronous method to its blocking form; write here only the first line and what differs.
"""

from holdfast.api.blocking.client import Client, connect_sync
from holdfast.api.blocking.grant import BlockingGrant
from holdfast.api.blocking.lock import BlockingLock

__all__ = ["BlockingGrant", "BlockingLock", "Client", "connect_sync"]
