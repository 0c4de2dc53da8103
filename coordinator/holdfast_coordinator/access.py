"""Client identities, credentials and permissions from the `access` section of cluster.yml.

The rules are pure and identical on every node, so each node authorizes requests by itself. Bearer tokens are stored
only as SHA-256 digests. Anything not granted is denied; there are no deny rules. `http/auth` maps requests to the
rights that they need.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast import wire
from holdfast.table.limits.prefixes import covers_key, names_databases
from holdfast.table.redis.redis_keys import has_database_prefix

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

IDENTITIES_MAX: Final = 1_000
"""Maximum number of configured identities; one is needed per kind of worker, not per worker."""

PREFIXES_MAX: Final = 64
"""Maximum number of key prefixes per identity and right, since a listing scans each prefix in turn."""

DIGESTS_MAX: Final = 4
"""Maximum number of bearer tokens per identity: the old and the new one during rotation, and two spare."""

CERTIFICATE_NAMES_MAX: Final = 16
"""Maximum number of certificate names per identity."""

EMPTY_PREFIXES_REMEDY: Final = (
    "list the prefixes, or leave it out to grant every key. "
    "To withdraw the rights, remove the whole entry of `may`"
)

_DIGEST_PREFIX_BYTES: Final = 8
_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_NAME_RULE: Final = "1 to 63 letters, digits, '.', '_' or '-', beginning with a letter or digit"
_DIGEST_PATTERN = re.compile(r"[0-9a-fA-F]{64}")


class Right(StrEnum):
    """A permission that can be granted to a client identity."""

    ACQUIRE = "acquire"
    """Permission to open sessions and to acquire, release, complete and checkpoint locks.

    A rejected acquire reveals the key's holder.
    """
    READ = "read"
    """Permission to read lock state and history."""
    FORCE = "force"
    """Permission to release another owner's lock and to reopen a closed key."""
    ADMIN = "admin"
    """Permission to administer the cluster; it cannot be limited to key prefixes."""


class AccessConfigError(ValueError):
    """An invalid setting in the `access` configuration; `where` is its path within that section."""

    def __init__(self, where: str, detail: str) -> None:
        super().__init__(detail)
        self.where = where


@dataclass(frozen=True, slots=True)
class Identity:
    """An authenticated client and its permissions.

    `rights` maps each right to sorted key prefixes, where `""` matches every key. `name` is None if
    access control is disabled.
    """

    name: str | None
    rights: Mapping[Right, tuple[str, ...]]

    def has_right_on_any_key(self, right: Right) -> bool:
        """Return whether this identity has the permission for at least one key."""
        return right in self.rights

    def can_access(self, right: Right, key: str) -> bool:
        """Return whether this identity has `right` for `key`. A Redis key also matches without its database prefix."""
        prefixes = self.rights.get(right, ())
        if not has_database_prefix(key):
            return key.startswith(prefixes)
        return any(covers_key(each, key) for each in prefixes)

    def can_access_all_keys(self, right: Right) -> bool:
        """Return whether this identity has the permission for every possible key."""
        return self.rights.get(right) == ("",)

    def find_tenant_prefixes(self) -> tuple[str, ...] | None:
        """Return the prefixes to which this identity's counts are limited, or None if it sees those of the whole cluster.

        They are the prefixes that it may read or, without `read`, those of its other rights. An administrator is not limited, and
        neither is an identity without any right, which exists for monitoring.
        """
        granted = {prefix for prefixes in self.rights.values() for prefix in prefixes}
        own = self.rights.get(Right.READ) or tuple(sorted(granted))
        return None if Right.ADMIN in self.rights or not own or "" in own else own

    def covers(self, other: Identity) -> bool:
        """Return whether this is the same client as `other`, with at least its permissions."""
        return self.name == other.name and all(
            self.can_access(right, prefix)
            for right, prefixes in other.rights.items()
            for prefix in prefixes
        )

    def permitted_prefixes(self, right: Right, prefix: str) -> tuple[str, ...]:
        """Return the sorted key prefixes under `prefix` for which this identity has `right`, ignoring Redis databases."""
        granted = self.rights.get(right, ())
        if prefix.startswith(granted):
            return (prefix,)
        return tuple(each for each in granted if each.startswith(prefix))


UNRESTRICTED_IDENTITY: Final = Identity(None, dict.fromkeys(Right, ("",)))
"""The identity with all permissions that every client gets when access control is disabled."""


@dataclass(frozen=True, slots=True)
class IdentityRegistry:
    """The cluster's client identities, indexed by bearer token digest and certificate name."""

    identities: tuple[Identity, ...]
    metrics_open: bool = False
    """Whether `/metrics` is served without authentication."""
    by_digest: Mapping[bytes, tuple[tuple[bytes, Identity], ...]] = field(
        default_factory=dict, repr=False
    )
    by_certificate: Mapping[str, Identity] = field(default_factory=dict, repr=False)

    def identify_by_token(self, token: bytes) -> Identity | None:
        """Return the identity that owns a bearer token, or None."""
        return self.identify_by_digest(hash_token(token))

    def identify_by_digest(self, digest: bytes) -> Identity | None:
        """Return the identity that owns the bearer token with this digest, or None."""
        # The lookup's timing may leak the first bytes of a stored digest. That makes no token easier to guess,
        # and the full digest is compared in constant time.
        found = None
        for known, identity in self.by_digest.get(digest[:_DIGEST_PREFIX_BYTES], ()):
            if hmac.compare_digest(known, digest):
                found = identity
        return found

    def identify_by_certificate(self, names: Iterable[str]) -> Identity | None:
        """Return the identity that matches a certificate's names, or None if none or several match."""
        found = {
            identity.name: identity for name in names if (identity := self.by_certificate.get(name))
        }
        return next(iter(found.values())) if len(found) == 1 else None


class AccessRules:
    """The identities in force on a node, which a reload replaces; `registry` is None without access control."""

    def __init__(self, registry: IdentityRegistry | None) -> None:
        self.registry = registry
        self._listeners: list[Callable[[IdentityRegistry], None]] = []

    def on_replaced(self, listener: Callable[[IdentityRegistry], None]) -> None:
        """Register a callback that applies new identities to connections that are already authenticated."""
        self._listeners.append(listener)

    def replace(self, registry: IdentityRegistry) -> None:
        """Replace the identities in force and notify the listeners. Access control cannot be turned off this way."""
        if registry != self.registry:
            self.registry = registry
            for listener in self._listeners:
                listener(registry)


def hash_token(token: bytes) -> bytes:
    """Return the digest under which a bearer token is configured."""
    return hashlib.sha256(token).digest()


_BLANK_TOKEN_DIGESTS: Final = frozenset(map(hash_token, (b"", b"\n", b"\r\n", b" ", b" \n")))
"""The digests that `echo $TOKEN | sha256sum` gives for an empty variable. Accepting one would make a blank Redis password valid."""


class PermissionSettings(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One `may` entry in cluster.yml: permissions and the key prefixes that they apply to."""

    rights: list[str]
    prefixes: list[str] | None = None


class IdentitySettings(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """One client identity as written in cluster.yml, before validation."""

    name: str
    bearer_sha256: list[str] = []
    certificate_names: list[str] = []
    may: list[PermissionSettings] = []


class AccessSettings(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The `access` section as written in cluster.yml, before validation."""

    identities: list[IdentitySettings]
    metrics_open: bool = False


def parse_access(configured: AccessSettings, *, by_certificate: bool) -> IdentityRegistry:
    """Validate the `access` configuration and index its identities, or raise `AccessConfigError`.

    `by_certificate` states whether the server requests client certificates.
    """
    if not configured.identities:
        raise AccessConfigError(
            ".identities",
            "is empty, so every client would be rejected; add an identity or remove the access section",
        )
    if len(configured.identities) > IDENTITIES_MAX:
        raise AccessConfigError(
            ".identities", f"has more than {IDENTITIES_MAX} entries; remove some"
        )
    identities: list[Identity] = []
    names: set[str] = set()
    digests: dict[bytes, Identity] = {}
    certificates: dict[str, Identity] = {}
    for number, each in enumerate(configured.identities):
        where = f".identities[{number}]"
        identity = _parse_identity(where, each)
        if each.name in names:
            raise AccessConfigError(
                f"{where}.name", f"{each.name!r} is already the name of another identity"
            )
        names.add(each.name)
        identities.append(identity)
        _index_token_digests(f"{where}.bearer_sha256", each.bearer_sha256, identity, digests)
        _index_certificate_names(
            f"{where}.certificate_names", each.certificate_names, identity, certificates
        )
        if each.certificate_names and not by_certificate:
            detail = (
                "require http_tls with a ca; without it, client certificates are never requested"
            )
            raise AccessConfigError(f"{where}.certificate_names", detail)
        if not each.bearer_sha256 and not each.certificate_names:
            detail = "has no credentials; set bearer_sha256 (holdfast credential new) or certificate_names"
            raise AccessConfigError(where, f"{each.name!r} {detail}")
    index: dict[bytes, tuple[tuple[bytes, Identity], ...]] = {}
    for digest, identity in digests.items():
        prefix = digest[:_DIGEST_PREFIX_BYTES]
        index[prefix] = (*index.get(prefix, ()), (digest, identity))
    return IdentityRegistry(tuple(identities), configured.metrics_open, index, certificates)


def _parse_identity(where: str, configured: IdentitySettings) -> Identity:
    if not _NAME_PATTERN.fullmatch(configured.name):
        raise AccessConfigError(
            f"{where}.name", f"{configured.name!r} is not a valid identity name: use {_NAME_RULE}"
        )
    granted: dict[Right, set[str]] = {}
    for number, grant in enumerate(configured.may):
        here = f"{where}.may[{number}]"
        if not grant.rights:
            raise AccessConfigError(
                f"{here}.rights", f"is empty; list one or more of {', '.join(Right)}"
            )
        prefixes = _parse_prefixes(here, grant)
        for name in grant.rights:
            if name not in list(Right):
                raise AccessConfigError(
                    f"{here}.rights",
                    f"{name!r} is not a known right; use one of {', '.join(Right)}",
                )
            right = Right(name)
            if right is Right.ADMIN and grant.prefixes is not None:
                detail = "admin cannot be limited to key prefixes; grant it in a separate entry without prefixes"
                raise AccessConfigError(f"{here}.prefixes", detail)
            granted.setdefault(right, set()).update(prefixes)
    rights = {right: _drop_covered_prefixes(prefixes) for right, prefixes in granted.items()}
    for right, shortest in rights.items():
        if len(shortest) > PREFIXES_MAX:
            raise AccessConfigError(
                f"{where}.may", f"{right} has more than {PREFIXES_MAX} prefixes"
            )
    return Identity(configured.name, rights)


def _parse_prefixes(where: str, grant: PermissionSettings) -> list[str]:
    """Validate and return the key prefixes of a permission entry; omitted prefixes mean every key."""
    if grant.prefixes is None:
        return [""]
    if not grant.prefixes:
        raise AccessConfigError(f"{where}.prefixes", f"is empty; {EMPTY_PREFIXES_REMEDY}")
    for prefix in grant.prefixes:
        if not 1 <= len(prefix.encode()) <= wire.KEY_BYTES_MAX:
            detail = f"must each be 1 to {wire.KEY_BYTES_MAX} bytes long; omit prefixes to grant every key"
            raise AccessConfigError(f"{where}.prefixes", detail)
    return grant.prefixes


def _drop_covered_prefixes(prefixes: Iterable[str]) -> tuple[str, ...]:
    """Return the prefixes in sorted order, without those that a shorter prefix already covers."""
    kept: list[str] = []
    for prefix in sorted(prefixes):
        is_covered = bool(kept) and prefix.startswith(kept[-1])
        if not is_covered or (names_databases(prefix) and not names_databases(kept[-1])):
            kept.append(prefix)
    return tuple(kept)


def _index_token_digests(
    where: str, configured: list[str], identity: Identity, digests: dict[bytes, Identity]
) -> None:
    if len(configured) > DIGESTS_MAX:
        raise AccessConfigError(where, f"has more than {DIGESTS_MAX} entries; remove some")
    for text in map(str.strip, configured):
        if not _DIGEST_PATTERN.fullmatch(text):
            # The value is not echoed, because it may be the token itself.
            detail = "has an entry that is not a SHA-256 digest of 64 hexadecimal digits (holdfast credential new prints one)"
            raise AccessConfigError(where, detail)
        if bytes.fromhex(text) in _BLANK_TOKEN_DIGESTS:
            detail = "has the digest of an empty token, as an unset variable gives it; make a token with: holdfast credential new"
            raise AccessConfigError(where, detail)
        if digests.setdefault(bytes.fromhex(text), identity) is not identity:
            raise AccessConfigError(
                where, "has the credential of another identity; give each identity its own token"
            )


def _index_certificate_names(
    where: str, configured: list[str], identity: Identity, certificates: dict[str, Identity]
) -> None:
    if len(configured) > CERTIFICATE_NAMES_MAX:
        raise AccessConfigError(
            where, f"has more than {CERTIFICATE_NAMES_MAX} entries; remove some"
        )
    for text in configured:
        name = text if "://" in text else text.lower()
        if not name or "*" in name:
            raise AccessConfigError(
                where,
                f"{text!r} is not a valid certificate name; names are compared exactly, without wildcards",
            )
        if certificates.setdefault(name, identity) is not identity:
            raise AccessConfigError(
                where, f"{text!r} is already a certificate name of another identity"
            )
