"""Fast failure of a node whose event loop is blocked, usually by a disk that hangs.

The loop itself writes a very fast journal, snapshots and small files, and it waits for a write of the journal that
hangs on its thread. While such a call hangs, the operating system still accepts connections, so clients and proxies would wait for
their timeouts. A thread therefore refuses requests on the loop's behalf:

    watchdog     the thread, which samples the loop and logs stalls
    calls        identifies the call that blocks the loop, and its cause
    detector     tells a hung call from a slow one
    responder    answers new connections with an error

The thread touches neither the lock table nor any file, and adds no work to a request or a sync.
"""

from holdfast_coordinator.stalls.watchdog import StallWatchdog

__all__ = ["StallWatchdog"]
