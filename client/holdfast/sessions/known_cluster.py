"""Detection of a replaced cluster by the cluster id that a client sends with each new session. See `table/once/succession.py`.

Every acquire needs a session, and a new cluster knows none of the old sessions. So checking the id when a session opens is enough.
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
    """The id of the cluster that a client has used so far, kept to detect a replaced cluster. A child process gets a copy."""

    id: str | None = None
    _reported_id: str | None = None

    def learn(self, named: str | None, told: str | None) -> None:
        """Remember the cluster id from a response (`told`), if the id sent in the request (`named`) is still the remembered one."""
        if told is not None and told != named == self.id:
            self.id = told
            if named is not None:
                log.warning(
                    "the cluster was restored or replaced, so records may be missing; see `holdfast verification`. "
                    "Without a restore or an import, its fences began again"
                )

    def report_replacement(self, endpoint: str) -> None:
        """Log an error, once, saying that `endpoint` now belongs to a different cluster than the one this process used before."""
        if self._reported_id != self.id:
            self._reported_id = self.id
            log.error(
                "%s is not the cluster that this process has used before: its records are missing, and fences began again. "
                "Locks work, but once and payment are refused. Check the endpoints, and run `holdfast doctor`",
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
