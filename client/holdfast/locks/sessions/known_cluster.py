"""Detection of a replaced cluster by the cluster id that a client sends with each new session. See `table/once/succession.py`.

Every acquire needs a session, and a new cluster knows none of the old sessions. So checking the id when a session opens is enough.
"""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass, field
from typing import Final

from holdfast.locks.sessions.endpoint_check import EndpointEvidence
from holdfast.runtime.clock import BootClock, Clock
from holdfast.runtime.logs import log
from holdfast.runtime.wall_clock import wall_time_ns

SHARED_MEMORIES_MAX: Final = 256
"""The maximum number of combinations of endpoints and bearer token for which a process remembers a cluster id."""

_LOCAL_PLAINTEXT: Final = re.compile(r"http://(localhost|127[.\d]+|\[::1\])([:/]|$)", re.IGNORECASE)


@dataclass(eq=False, slots=True)
class KnownCluster:
    """The id of the cluster that a client has used so far, kept to detect a replaced cluster. A child process gets a copy."""

    id: str | None = None
    endpoints: EndpointEvidence = field(default_factory=EndpointEvidence)
    clock: Clock = field(default_factory=BootClock)
    _reported_id: str | None = None
    _heard_at: tuple[float, int] | None = None  # seconds on `clock`, and wall time in nanoseconds

    def __reduce__(self) -> tuple[type[KnownCluster], tuple[str | None, EndpointEvidence]]:
        # The times stay behind, because another machine's clocks cannot be compared with them.
        evidence = EndpointEvidence(self.endpoints.confirmed, self.endpoints.conflict)
        return KnownCluster, (self.id, evidence)

    def measure_silence_ms(self) -> int | None:
        """Return the time since the cluster last told its id, if known. The wall clock covers a paused virtual machine."""
        if self.id is None or (heard := self._heard_at) is None:
            return None
        return round(max(self.clock.now() - heard[0], (wall_time_ns() - heard[1]) / 1e9) * 1e3)

    def learn(self, named: str | None, told: str | None, sent_at: float) -> None:
        """Remember the cluster id from a response (`told`), if the id sent in the request (`named`) is still the remembered one."""
        if told is not None and told != named == self.id:
            self.id = told
            if named is not None:
                log.warning(
                    "the cluster was restored or replaced, so records may be missing; see `holdfast verification`. "
                    "Without a restore or an import, its fences began again"
                )
        if told is not None and told == self.id:
            self._heard_at = (sent_at, wall_time_ns() - round((self.clock.now() - sent_at) * 1e9))

    def report_replacement(self, endpoint: str) -> None:
        """Log an error, once, saying that `endpoint` now belongs to a different cluster than the one this process used before."""
        if self._reported_id != self.id:
            self._reported_id = self.id
            log.error(
                "%s is not the cluster that this process has used before: it lacks those records, and has other fences. "
                "Locks work, but once and payment are refused. Check the endpoints; a refused call names the remedy",
                endpoint,
            )


def recall_cluster(endpoints: tuple[str, ...], token: str | None) -> KnownCluster:
    """Return the remembered cluster id for `endpoints`. It is kept per process, as a program may create a client per message.

    For a local cluster without TLS or `token` the id is kept per client, because test suites start new clusters on the same ports.
    """
    if token is None and all(map(_LOCAL_PLAINTEXT.match, endpoints)):
        return KnownCluster()
    return get_shared_memory(frozenset(endpoints), token)


@functools.lru_cache(SHARED_MEMORIES_MAX)
def get_shared_memory(_endpoints: frozenset[str], _token: str | None) -> KnownCluster:
    """Return the process-wide `KnownCluster` for these endpoints and this bearer token."""
    return KnownCluster()
