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


class AccessScope(Enum):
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


class AccessRule(NamedTuple):
    """The rights that a route requires, and whether its requests are audited."""

    scope: AccessScope
    right: Right | None = None
    audited: bool = False
    """Whether requests are written to the audit log, because they affect other clients or the cluster."""
    additional_right: Right | None = None
    """A second right that the route requires on the same keys."""
    is_batch: bool = False
    """Whether a request is one of many in an export or import. Its handler must audit `records` and `floor`."""


_ALL: Final = AccessScope.ALL  # looking up a member of an enum is slow before Python 3.12
_PUBLIC_RULE: Final = AccessRule(AccessScope.NOBODY)
_AUTHENTICATED_RULE: Final = AccessRule(AccessScope.KNOWN)
_OWN_SESSION_RULE: Final = AccessRule(AccessScope.SOME, Right.ACQUIRE)
_READ_KEY_RULE: Final = AccessRule(AccessScope.KEYS, Right.READ)
_LIST_KEYS_RULE: Final = AccessRule(AccessScope.WITHIN, Right.READ)
_FORCE_RELEASE_RULE: Final = AccessRule(AccessScope.KEYS, Right.FORCE, audited=True)
_ADMIN_RULE: Final = AccessRule(AccessScope.ALL, Right.ADMIN, audited=True)

ROUTE_ACCESS_RULES: Final[dict[str, AccessRule]] = {
    "POST /v1/sessions": _OWN_SESSION_RULE,
    "POST /v1/sessions/renew": _OWN_SESSION_RULE,
    "POST /v1/sessions/close": _OWN_SESSION_RULE,
    "POST /v1/locks/acquire": AccessRule(AccessScope.KEYS, Right.ACQUIRE),
    "POST /v1/locks/release": _OWN_SESSION_RULE,
    "POST /v1/locks/complete": _OWN_SESSION_RULE,
    "POST /v1/locks/checkpoint": _OWN_SESSION_RULE,
    "POST /v1/locks/mark": _OWN_SESSION_RULE,
    "POST /v1/locks/cancel": _OWN_SESSION_RULE,
    "POST /v1/locks/late-write": AccessRule(AccessScope.KEYS, Right.ACQUIRE),
    "POST /v1/locks/force-release": _FORCE_RELEASE_RULE,
    "POST /v1/locks/resolve": _FORCE_RELEASE_RULE,
    "POST /v1/locks/read": _LIST_KEYS_RULE,  # one key, or a listing
    "GET /v1/locks": _LIST_KEYS_RULE,
    "GET /v1/locks/check": _READ_KEY_RULE,
    "GET /v1/locks/explain": _READ_KEY_RULE,
    "POST /v1/locks/explain": _READ_KEY_RULE,
    "POST /v1/locks/top": _LIST_KEYS_RULE,
    "POST /v1/locks/wait-chain": _READ_KEY_RULE,
    "POST /v1/sessions/read": _LIST_KEYS_RULE,
    "GET /v1/closed": _LIST_KEYS_RULE,
    "POST /v1/closed/read": _LIST_KEYS_RULE,
    "GET /v1/verification": _LIST_KEYS_RULE,
    "POST /v1/verification": _FORCE_RELEASE_RULE,
    # Like a backup, an export has the digests of all keys.
    "POST /v1/records/read": AccessRule(
        AccessScope.ALL, Right.ADMIN, audited=True, additional_right=Right.READ, is_batch=True
    ),
    # An import sets results, as `resolve` does, and raises the fences of all keys.
    "POST /v1/records/import": AccessRule(
        AccessScope.ALL, Right.ADMIN, audited=True, additional_right=Right.FORCE, is_batch=True
    ),
    "GET /v1/history": _READ_KEY_RULE,
    "POST /v1/history/read": _READ_KEY_RULE,
    # An export's hash chain covers every record, so it cannot be filtered by key.
    "GET /v1/history/export": AccessRule(AccessScope.ALL, Right.READ),
    "GET /v1/events": _LIST_KEYS_RULE,
    "GET /v1/cluster": _AUTHENTICATED_RULE,
    "GET /v1/cluster/node": _AUTHENTICATED_RULE,
    "GET /v1/cluster/findings": _AUTHENTICATED_RULE,
    # A backup contains every key, owner and result and the history, so `admin` alone is not enough.
    "POST /v1/cluster/backup": AccessRule(
        AccessScope.ALL, Right.ADMIN, audited=True, additional_right=Right.READ
    ),
    "POST /v1/cluster/reload": _ADMIN_RULE,
    # Quotas name key prefixes and owners, so reading them needs `admin` too.
    "GET /v1/cluster/limits": AccessRule(AccessScope.ALL, Right.ADMIN),
    "POST /v1/cluster/limits/preview": AccessRule(AccessScope.ALL, Right.ADMIN),
    "POST /v1/cluster/limits": _ADMIN_RULE,
    "POST /v1/cluster/step-down": _ADMIN_RULE,
    "POST /v1/cluster/replace-node": _ADMIN_RULE,
    "POST /v1/cluster/members/add": _ADMIN_RULE,
    "POST /v1/cluster/members/remove": _ADMIN_RULE,
    "GET /v1/openapi.yaml": _AUTHENTICATED_RULE,
    # Probes reveal nothing sensitive, and supervisors and load balancers often have no credential.
    "GET /healthz": _PUBLIC_RULE,
    "GET /readyz": _PUBLIC_RULE,
    # Metrics are public only with `access.metrics_open`.
    "GET /metrics": _AUTHENTICATED_RULE,
    # The console's static files contain no cluster data. Its API requests are authorized as usual.
    "GET /": _PUBLIC_RULE,
    "GET /ui": _PUBLIC_RULE,
    "GET /ui/": _PUBLIC_RULE,
    "GET /ui/{file}": _PUBLIC_RULE,
    "GET /v1/stream": _AUTHENTICATED_RULE,  # each entry is authorized separately
}


def authorize(identity: Identity, call: str, keys: Iterable[str] | None = None) -> None:
    """Check that `identity` may use a route on all of `keys`.

    With `keys` None, as before the body is read, the right on any key suffices. For a prefix, use
    `get_readable_prefixes`.

    Raises:
        Problem: The identity lacks a required right (403).
    """
    rule = ROUTE_ACCESS_RULES.get(call)
    if rule is None:
        raise build_forbidden_error()
    right = rule.right
    if right is None:
        return
    prefixes = identity.rights.get(right)
    if prefixes is None or (rule.scope is _ALL and not is_authorized_for_all_keys(identity, call)):
        raise build_forbidden_error()
    for key in keys or ():
        if not key.startswith(prefixes):
            raise build_forbidden_error()


def is_always_authorized(identity: Identity, call: str) -> bool:
    """Return whether `authorize` accepts every request of `identity` to a route, so that a connection may skip it."""
    rule = ROUTE_ACCESS_RULES[call]
    if rule.scope is AccessScope.SOME and rule.right is not None:
        return identity.has_right_on_any_key(rule.right)
    return is_authorized_for_all_keys(identity, call)


def is_authorized_for_all_keys(identity: Identity, call: str) -> bool:
    """Return whether `identity` may use a route on every possible key."""
    rule = ROUTE_ACCESS_RULES[call]
    rights = (right for right in (rule.right, rule.additional_right) if right is not None)
    return all(identity.can_access_all_keys(right) for right in rights)


def get_readable_prefixes(identity: Identity, prefix: str) -> tuple[str, ...]:
    """Return the sorted key prefixes within `prefix` that `identity` may read.

    Raises:
        Problem: The identity may read nothing under `prefix`, whether or not such keys exist (403).
    """
    within = identity.permitted_prefixes(Right.READ, prefix)
    if not within:
        raise build_forbidden_error()
    return within


def build_forbidden_error() -> Problem:
    """Build the 403 error, whose fixed text reveals nothing about keys or rights."""
    return Problem(
        Code.FORBIDDEN,
        "permission denied; check this identity's rights under access in cluster.yml",
    )
