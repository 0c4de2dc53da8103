"""Authorization: the access rule of each route, and checks of identities against those rules.

`ROUTE_ACCESS_RULES` is the only definition. A route without a rule is denied, and prevents the application from
starting. Decisions depend only on the rules and the request, never on the lock table's content. Routes are names such
as `POST /v1/locks/acquire`, so that HTTP requests and stream entries share the checks.

Call `authorize` once before reading the body, and again with the requested keys before acting. Restrict listings and
event streams to `get_readable_prefixes`.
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
    """The set of lock keys on which a route requires a right."""

    NOBODY = "nobody"
    """A public route that needs no authentication."""
    KNOWN = "known"
    """A route open to any authenticated identity, regardless of its rights."""
    SOME = "some"
    """A route that needs the right on at least one key, because it names only the client's own session."""
    KEYS = "keys"
    """A route that needs the right on every key named in the request."""
    WITHIN = "within"
    """A route that needs the right on some key under the requested prefix; other keys are filtered out."""
    ALL = "all"
    """A route that needs the right on all keys."""


class Need(NamedTuple):
    """The rights that a route requires, and whether its requests are audited."""

    scope: Scope
    right: Right | None = None
    audited: bool = False
    """Whether requests are written to the audit log, because they affect other clients or the cluster."""
    also: Right | None = None
    """A second right that the route requires on the same keys."""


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
    # An export's hash chain covers every record, so it cannot be filtered by key.
    "GET /v1/history/export": Need(Scope.ALL, Right.READ),
    "GET /v1/events": _LIST,
    "GET /v1/cluster": _KNOWN,
    "GET /v1/cluster/node": _KNOWN,
    "GET /v1/cluster/findings": _KNOWN,
    # A backup contains every key, owner and result and the history, so `admin` alone is not enough.
    "POST /v1/cluster/backup": Need(Scope.ALL, Right.ADMIN, audited=True, also=Right.READ),
    "POST /v1/cluster/reload": _ADMIN,
    "POST /v1/cluster/step-down": _ADMIN,
    "POST /v1/cluster/replace-node": _ADMIN,
    "POST /v1/cluster/members/add": _ADMIN,
    "POST /v1/cluster/members/remove": _ADMIN,
    "GET /v1/openapi.yaml": _KNOWN,
    # Probes reveal nothing sensitive, and supervisors and load balancers often have no credential.
    "GET /healthz": _OPEN,
    "GET /readyz": _OPEN,
    # Metrics are public only with `access.metrics_open`.
    "GET /metrics": _KNOWN,
    # The console's static files contain no cluster data. Its API requests are authorized as usual.
    "GET /": _OPEN,
    "GET /ui": _OPEN,
    "GET /ui/": _OPEN,
    "GET /ui/{file}": _OPEN,
    "GET /v1/stream": _KNOWN,  # each entry is authorized separately
}


def authorize(identity: Identity, call: str, keys: Iterable[str] | None = None) -> None:
    """Check that `identity` may use a route on all of `keys`.

    With `keys` None, as before the body is read, the right on any key suffices. For a prefix, use
    `get_readable_prefixes`.

    Raises:
        Problem: The identity lacks a required right (403).
    """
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
    """Return whether `identity` may use a route on every possible key."""
    need = CALLS[call]
    rights = (right for right in (need.right, need.also) if right is not None)
    return all(identity.may_all(right) for right in rights)


def readable(identity: Identity, prefix: str) -> tuple[str, ...]:
    """Return the sorted key prefixes within `prefix` that `identity` may read.

    Raises:
        Problem: The identity may read nothing under `prefix`, whether or not such keys exist (403).
    """
    within = identity.within(Right.READ, prefix)
    if not within:
        raise forbidden()
    return within


def forbidden() -> Problem:
    """Build the 403 error, whose fixed text reveals nothing about keys or rights."""
    return Problem(
        Code.FORBIDDEN,
        "permission denied; check this identity's rights under access in cluster.yml",
    )
