"""Which right each call needs, and whether an identity has it.

Rule: only `CALLS` defines this. A call that is missing there is refused to everybody, and an application with such a route is not
created. A refusal depends on the rules and on what the caller itself sent, never on the content of the lock table. Pure. A call
is a name (`POST /v1/locks/acquire`) and not a request, so that the router can ask for a request, and a stream for each message.

The order for one call: `authorize(identity, call)` before its body is read, then `authorize(identity, call, keys)` with the keys
that it names, before anything else is done. Lists and streams are reduced to `readable(identity, prefix)`.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.access import Identity, Right

if TYPE_CHECKING:
    from collections.abc import Iterable


class Scope(Enum):
    """For what the right is needed."""

    NOBODY = "nobody"
    """It is open: no identity is asked for."""
    KNOWN = "known"
    """Any identity, whatever it may do."""
    SOME = "some"
    """The right for some key. The call names no key, but a session, which answers to its own identity alone (`ownership`)."""
    KEYS = "keys"
    """The right for each key that the call names."""
    WITHIN = "within"
    """The right for some key under the prefix that is asked for; what is outside is not shown."""
    ALL = "all"
    """The right for every key."""


class Need(NamedTuple):
    scope: Scope
    right: Right | None = None
    audited: bool = False
    """It changes what others have, or the cluster: the log says who did it."""
    also: Right | None = None
    """A second right that is needed in the same scope."""


_OPEN: Final = Need(Scope.NOBODY)
_KNOWN: Final = Need(Scope.KNOWN)
_OWN: Final = Need(Scope.SOME, Right.ACQUIRE)
_READ: Final = Need(Scope.KEYS, Right.READ)
_LIST: Final = Need(Scope.WITHIN, Right.READ)
_FORCE: Final = Need(Scope.KEYS, Right.FORCE, audited=True)
_ADMIN: Final = Need(Scope.ALL, Right.ADMIN, audited=True)

CALLS: Final[dict[str, Need]] = {
    "POST /v1/sessions": _OWN,
    "POST /v1/sessions/renew": _OWN,
    "POST /v1/sessions/close": _OWN,
    "POST /v1/locks/acquire": Need(Scope.KEYS, Right.ACQUIRE),
    "POST /v1/locks/release": _OWN,
    "POST /v1/locks/complete": _OWN,
    "POST /v1/locks/checkpoint": _OWN,
    "POST /v1/locks/cancel": _OWN,
    "POST /v1/locks/late-write": Need(Scope.KEYS, Right.ACQUIRE),
    "POST /v1/locks/force-release": _FORCE,
    "POST /v1/locks/resolve": _FORCE,
    "POST /v1/locks/read": _LIST,  # one key, or a listing
    "GET /v1/locks": _LIST,
    "GET /v1/locks/check": _READ,
    "GET /v1/locks/explain": _READ,
    "POST /v1/locks/explain": _READ,
    "POST /v1/locks/top": _LIST,
    "POST /v1/locks/wait-chain": _READ,
    "POST /v1/sessions/read": _LIST,
    "GET /v1/closed": _LIST,
    "POST /v1/closed/read": _LIST,
    "GET /v1/history": _READ,
    "POST /v1/history/read": _READ,
    # The hashes of an export cover every record: nothing can be left out of it.
    "GET /v1/history/export": Need(Scope.ALL, Right.READ),
    "GET /v1/events": _LIST,
    "GET /v1/cluster": _KNOWN,
    "GET /v1/cluster/node": _KNOWN,
    "GET /v1/cluster/findings": _KNOWN,
    # It holds every key, owner and result, and the whole history: `admin` is not trusted with those.
    "POST /v1/cluster/backup": Need(Scope.ALL, Right.ADMIN, audited=True, also=Right.READ),
    "POST /v1/cluster/reload": _ADMIN,
    "POST /v1/cluster/step-down": _ADMIN,
    "POST /v1/cluster/replace-node": _ADMIN,
    "POST /v1/cluster/members/add": _ADMIN,
    "POST /v1/cluster/members/remove": _ADMIN,
    "GET /v1/openapi.yaml": _KNOWN,
    # Of no use to a stranger, and their callers (a supervisor, a load balancer) often have no credential.
    "GET /healthz": _OPEN,
    "GET /readyz": _OPEN,
    # The load of a cluster is not public. `access.metrics_open` makes it so.
    "GET /metrics": _KNOWN,
    # The console's files, which tell nothing of this cluster. What its page asks for, it asks for as everybody.
    "GET /": _OPEN,
    "GET /ui": _OPEN,
    "GET /ui/": _OPEN,
    "GET /ui/{file}": _OPEN,
    "GET /v1/stream": _KNOWN,  # each call in it is authorized by itself
}


def authorize(identity: Identity, call: str, keys: Iterable[str] | None = None) -> None:
    """Raises `Problem` (403) unless `identity` may make this call, for each of `keys`; None: for some key, which is what can be
    said before the keys are known. (`Scope.WITHIN`: keys that are named are looked at alone; for a prefix see `readable`.)"""
    need = CALLS.get(call)
    if need is None:
        raise forbidden()
    right = need.right
    if right is None:
        return
    if need.scope is Scope.ALL:
        if not all(identity.may_all(each) for each in (right, need.also) if each is not None):
            raise forbidden()
    elif not identity.has(right) or (
        keys is not None and not all(identity.may(right, key) for key in keys)
    ):
        raise forbidden()


def may_always(identity: Identity, call: str) -> bool:
    """Whether `authorize` lets `identity` make this call whatever the keys are."""
    need = CALLS[call]
    rights = (right for right in (need.right, need.also) if right is not None)
    return all(identity.may_all(right) for right in rights)


def readable(identity: Identity, prefix: str) -> tuple[str, ...]:
    """The prefixes under which `identity` may read, of those keys that begin with `prefix`: at least one, sorted. Raises `Problem`
    (403) if it may read nothing there, whether there is something or not."""
    within = identity.within(Right.READ, prefix)
    if not within:
        raise forbidden()
    return within


def forbidden() -> Problem:
    """Always the same words."""
    return Problem(Code.FORBIDDEN, "this identity may not do that; its rights are in cluster.yml")
