"""Authorization: the access rule of each route, and checks of identities against those rules.

`ROUTE_ACCESS_RULES` is the only definition. A route without a rule is denied, and prevents the application from
starting. Decisions depend only on the rules and the request, never on the lock table's content. Routes are names such
as `POST /v1/locks/acquire`, so that HTTP requests and stream entries share the checks.

Call `authorize` once before reading the body, and again with the requested keys before acting. Restrict listings and
event streams to `select_readable_keys`.

A 403 error reveals only the identity, the missing right, and keys that the request itself contained.
"""

from __future__ import annotations

import re
from enum import Enum
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.protocol.problems import Problem
from holdfast.table.redis.redis_keys import (
    DATABASE_PREFIX,
    has_database_prefix,
    strip_database_prefix,
)
from holdfast.wire import Code
from holdfast_coordinator.access import PREFIXES_MAX, Identity, Right

if TYPE_CHECKING:
    from collections.abc import Iterable

QUOTED_KEY_CHARS_MAX: Final = 240
"""The length to which a 403 error truncates a key, so that the remedy still fits into the error's `detail`."""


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


_DATABASE_NUMBER_BEGUN: Final = re.compile(rf"{DATABASE_PREFIX}[1-9][0-9]*")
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
    # Any refused acquire shows the seal too.
    "GET /v1/move": _AUTHENTICATED_RULE,
    "POST /v1/move": AccessRule(
        AccessScope.ALL, Right.ADMIN, audited=True, additional_right=Right.FORCE
    ),
    "GET /v1/history": _READ_KEY_RULE,
    "POST /v1/history/read": _READ_KEY_RULE,
    # An export's hash chain covers every record, so it cannot be filtered by key.
    "GET /v1/history/export": AccessRule(AccessScope.ALL, Right.READ),
    "GET /v1/events": _LIST_KEYS_RULE,
    "GET /v1/cluster": _AUTHENTICATED_RULE,
    "GET /v1/cluster/node": _AUTHENTICATED_RULE,
    "GET /v1/cluster/findings": _AUTHENTICATED_RULE,
    "POST /v1/cluster/backup/confirm": AccessRule(
        AccessScope.ALL, Right.ADMIN, audited=True, additional_right=Right.READ
    ),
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
    "GET /v1/cluster/founding": AccessRule(AccessScope.ALL, Right.ADMIN),
    "POST /v1/cluster/founding": _ADMIN_RULE,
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

    If `keys` is None, as before the body is read, having the right on any key suffices. For a prefix, use `select_readable_keys`.

    Raises:
        Problem: The identity lacks a required right (403).
    """
    rule = ROUTE_ACCESS_RULES.get(call)
    if rule is None:
        raise Problem(Code.FORBIDDEN, f"permission denied: no right allows {call}")
    right = rule.right
    if right is None:
        return
    if rule.scope is _ALL:
        require_rights_on_all_keys(identity, filter(None, (right, rule.additional_right)), call)
    for key in keys or ():
        if not identity.can_access(right, key):
            raise build_forbidden_error(identity, right, f"the key {quote_key(key)}")
    if right not in identity.rights:
        raise build_forbidden_error(identity, right, f"any key, which {call} needs")


def require_rights_on_all_keys(identity: Identity, rights: Iterable[Right], action: str) -> None:
    """Raise a 403 `Problem` unless `identity` has all of `rights` on every key. The error lists the missing rights."""
    missing = [
        f"the right '{right}'" + ("" if right is Right.ADMIN else " for all keys")
        for right in rights
        if not identity.can_access_all_keys(right)
    ]
    if missing:
        raise _build_denial(identity, f"{' and '.join(missing)}, which {action} needs")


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


class ReadableKeys(NamedTuple):
    """The keys that a listing or an event stream may show: those under `prefixes` that pass `permits`.

    The prefixes are sorted and do not overlap. `permits` is needed because a right on `a/` also covers `redis-db/N/a/` for every
    Redis database N, which a list of prefixes cannot express.
    """

    identity: Identity
    prefixes: tuple[str, ...]

    def permits(self, key: str) -> bool:
        """Return whether the client may see `key`, which the caller has already matched against `prefixes`."""
        return not key.startswith(DATABASE_PREFIX) or self.identity.can_access(Right.READ, key)

    def includes(self, key: str) -> bool:
        """Return whether `key` may be shown. Unlike `permits`, this also checks that the key is under `prefixes`."""
        return key.startswith(self.prefixes) and self.permits(key)


def select_readable_keys(identity: Identity, prefix: str) -> ReadableKeys:
    """Return the keys under `prefix` that `identity` may read.

    Raises:
        Problem: The identity may read nothing under `prefix`, whether or not such keys exist (403).
    """
    prefixes = find_readable_prefixes(identity, prefix)
    if not prefixes:
        raise build_forbidden_error(identity, Right.READ, describe_prefix(prefix))
    return ReadableKeys(identity, prefixes)


def find_readable_prefixes(identity: Identity, prefix: str) -> tuple[str, ...]:
    """Return the sorted, disjoint prefixes to scan for the readable keys under `prefix`. They may cover unreadable keys too."""
    found = list(identity.permitted_prefixes(Right.READ, prefix))
    if has_database_prefix(prefix):
        if identity.can_access(Right.READ, prefix):
            return (prefix,)
        name = strip_database_prefix(prefix)
        database = prefix.removesuffix(name)
        found = [each for each in identity.rights.get(Right.READ, ()) if each.startswith(prefix)]
        found += (database + each for each in identity.permitted_prefixes(Right.READ, name))
    elif identity.has_right_on_any_key(Right.READ):
        if DATABASE_PREFIX.startswith(prefix):
            found.append(DATABASE_PREFIX)
        elif _DATABASE_NUMBER_BEGUN.fullmatch(prefix):
            found.append(prefix)
    disjoint: list[str] = []
    for each in sorted(found):
        if not disjoint or not each.startswith(disjoint[-1]):
            disjoint.append(each)
    return tuple(disjoint)


def list_force_prefixes(identity: Identity, keys: Iterable[str]) -> tuple[str, ...]:
    """Return the key prefixes that `identity` may force-release, adding the `redis-db/N/` forms that `keys` need.

    The added forms are needed because the lock table matches prefixes as plain text. The number of prefixes is bounded, because
    they go into the Raft log.
    """
    granted = identity.rights[Right.FORCE]
    in_databases = {
        key.removesuffix(name) + prefix: None
        for key in keys
        if (name := strip_database_prefix(key)) != key
        for prefix in granted
        if name.startswith(prefix)
    }
    return (*granted, *islice(in_databases, PREFIXES_MAX))


def quote_key(key: str) -> str:
    """Quote a requested key for an error message, truncated to `QUOTED_KEY_CHARS_MAX` characters."""
    quoted = repr(key[:QUOTED_KEY_CHARS_MAX])
    return quoted if len(quoted) <= QUOTED_KEY_CHARS_MAX else f"{quoted[:QUOTED_KEY_CHARS_MAX]}..."


def describe_prefix(prefix: str) -> str:
    """Return a phrase for an error message, such as "the keys under 'a/'", or "any key" if `prefix` is empty."""
    return f"the keys under {quote_key(prefix)}" if prefix else "any key"


def build_forbidden_error(identity: Identity, right: Right, keys: str) -> Problem:
    """Build the 403 error for a missing `right`. `keys` describes the requested keys, and must reveal no stored data."""
    return _build_denial(identity, f"the right '{right}' for {keys}")


def _build_denial(identity: Identity, missing: str) -> Problem:
    return Problem(
        Code.FORBIDDEN,
        f"permission denied: the identity {identity.name!r} lacks {missing}; "
        "use another credential, or grant this under access in cluster.yml",
    )
