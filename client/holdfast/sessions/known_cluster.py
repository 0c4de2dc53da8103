"""Detection of a replaced cluster by the cluster id that a client sends with each new session. See `table/once/succession.py`.

Every acquire needs a session, and a new cluster has none of the old one's. So no other request needs a check.
"""

from __future__ import annotations

import functools
import logging
import re
from dataclasses import dataclass
from typing import Final

log: Final = logging.getLogger("holdfast")

SHARED_MEMORIES_MAX: Final = 256
"""The maximum number of combinations of endpoints and bearer token for which a process remembers a cluster id."""

_LOCAL_PLAINTEXT: Final = re.compile(r"http://(localhost|127[.\d]+|\[::1\])([:/]|$)", re.IGNORECASE)


@dataclass(eq=False, slots=True)
class KnownCluster:
    """The id of the cluster that has the records of a client's earlier work. A forked or spawned child gets a copy."""

    id: str | None = None
    _reported_id: str | None = None

    def learn(self, named: str | None, told: str | None) -> None:
        """Adopt the id that the cluster reported (`told`), provided that the session was opened with the known id (`named`)."""
        if told is not None and told != named == self.id:
            self.id = told
            if named is not None:
                log.warning(
                    "the cluster was restored or replaced, so records may be missing; see `holdfast verification`. "
                    "Without a restore or an import, its fences began again"
                )

    def report_replacement(self, endpoint: str) -> None:
        """Log, once, that another cluster responds in place of the known one."""
        if self._reported_id != self.id:
            self._reported_id = self.id
            log.error(
                "%s is not the cluster that this process has used before: its records are missing, and fences began again. "
                "Locks work, but once and payment are refused. Check the endpoints, and run `holdfast doctor`",
                endpoint,
            )


def recall_cluster(endpoints: tuple[str, ...], token: str | None) -> KnownCluster:
    """Return the `KnownCluster` for a new client. Clients of a process share it, as a program may create a client per message.

    An unprotected cluster on this machine is the exception: test suites start one after another on the same ports.
    """
    if token is None and all(map(_LOCAL_PLAINTEXT.match, endpoints)):
        return KnownCluster()
    return get_shared_memory(frozenset(endpoints), token)


@functools.lru_cache(SHARED_MEMORIES_MAX)
def get_shared_memory(_endpoints: frozenset[str], _token: str | None) -> KnownCluster:
    """Return the process-wide `KnownCluster` for these endpoints and this bearer token."""
    return KnownCluster()
