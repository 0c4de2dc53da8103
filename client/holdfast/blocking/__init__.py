"""The blocking API: `connect_sync`, for programs without asyncio.

Each file is the blocking form of the file with the same name one folder above. `loop_thread.py` runs the asynchronous client on a
thread, so both APIs behave alike. `share_docstring` gives each twin its documentation; write here only its first line and what
differs.
"""

from holdfast.blocking.client import Client, connect_sync
from holdfast.blocking.election import BlockingElection, BlockingLeadership
from holdfast.blocking.grant import BlockingGrant
from holdfast.blocking.lock import BlockingLock
from holdfast.blocking.watch import BlockingWatch

__all__ = [
    "BlockingElection",
    "BlockingGrant",
    "BlockingLeadership",
    "BlockingLock",
    "BlockingWatch",
    "Client",
    "connect_sync",
]
