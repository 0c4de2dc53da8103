"""A journal writer whose writes finish only when the test ends them."""

from __future__ import annotations

from holdfast_coordinator.raft.storage.writer import JournalWrite


class HeldWriter:
    """A `Writer` that holds each write until `end` is called, or until the journal waits for it."""

    def __init__(self) -> None:
        self.write: JournalWrite | None = None
        self.wait_count = 0

    def start(self, write: JournalWrite) -> None:
        assert self.write is None, "only one write may be in flight"
        self.write = write

    def wait(self) -> None:
        self.wait_count += 1
        self.end()

    def end(self) -> None:
        """Run the held write. The journal counts it only in `finish_write`."""
        write, self.write = self.write, None
        assert write is not None, "no write is held"
        write.run()
