"""Finds settings in cluster.yml that are valid, but are probably mistakes or leave the cluster exposed.

A cluster may already run with such settings, so they never make loading the file fail. `cli.placeholder_check` keeps a new cluster
from starting with a placeholder as its secret or token, and `reloading` keeps a reload from adding one.
"""

from __future__ import annotations

import re
import unicodedata
from typing import TYPE_CHECKING, Final

from holdfast.runtime.text import spelling
from holdfast.runtime.text.placeholders import has_variable, is_placeholder
from holdfast_coordinator.access import hash_token
from holdfast_coordinator.config.types import Concern, Secret

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from holdfast_coordinator.access import AccessSettings
    from holdfast_coordinator.config.file import QuotaSection
    from holdfast_coordinator.config.types import NodeConfig

_WILDCARD: Final = re.compile(r"\*|\.\+|^\^|%$")
"""Matches the wildcards of globs, regular expressions and SQL's LIKE."""

_TOKEN_VARIABLES: Final = (
    *("TOKEN", "BEARER", "BEARER_TOKEN", "SECRET", "PASSWORD", "API_TOKEN", "ADMIN_TOKEN"),
    *("HOLDFAST_TOKEN", "HOLDFAST_BEARER", "HOLDFAST_BEARER_TOKEN"),
    *("WORKER_TOKEN", "WORKERS_TOKEN", "OPERATOR_TOKEN", "METRICS_TOKEN"),
)
_VARIABLE_FORMS: Final = (
    *("X", "$X", "${X}", "$(X)", "%X%", "<X>", "__X__"),
    *("{{X}}", "{{ X }}", "{{ .Values.X }}", "${{ secrets.X }}"),
)
_TOKEN_PHRASES: Final = (
    *("CHANGEME", "CHANGE_ME", "CHANGE-ME", "REPLACEME", "REPLACE_ME", "REPLACE-ME", "TODO"),
    *("PLACEHOLDER", "YOUR_TOKEN_HERE", "YOUR-TOKEN-HERE", "None", "null", "undefined"),
)
_PLACEHOLDER_DIGESTS: Final = frozenset(
    hash_token(token.encode() + end).hex()
    for spell in (str, str.lower)
    for token in (
        *map(spell, _TOKEN_PHRASES),
        *(form.replace("X", spell(name)) for form in _VARIABLE_FORMS for name in _TOKEN_VARIABLES),
    )
    for end in (b"", b"\n")
)
"""The digests of common placeholders. cluster.yml has only the digests of tokens, so no other placeholder can be recognized."""


def find_placeholder_secret(setting: str, secret: Secret | None) -> Iterator[Concern]:
    """Yield a warning if `secret`, which was loaded from `setting`, is placeholder text that was never replaced."""
    if secret is not None and is_placeholder(secret.reveal()):
        detail = (
            "is a placeholder that was not replaced, so anybody can guess it and act as a node. "
            "Variables and templates are not expanded; make a secret with: openssl rand -hex 32"
        )
        yield Concern("placeholder_secret", setting, detail, secret)


def find_in_access(access: AccessSettings | None) -> Iterator[Concern]:
    """Yield a `Concern` for each placeholder token and each suspicious key prefix in the `access` section."""
    for number, identity in enumerate(() if access is None else access.identities):
        where = f"$.access.identities[{number}]"
        for digest in (each.strip().lower() for each in identity.bearer_sha256):
            if digest in _PLACEHOLDER_DIGESTS:
                detail = (
                    f"has the digest of a placeholder, so anybody can guess the token of {identity.name!r}; "
                    "make one with: holdfast credential new"
                )
                yield Concern(
                    "placeholder_token", f"{where}.bearer_sha256", detail, Secret(digest.encode())
                )
        for entry, grant in enumerate(identity.may):
            for place, prefix in enumerate(grant.prefixes or ()):
                yield from _find_pattern(f"{where}.may[{entry}].prefixes[{place}]", prefix)


def find_in_quotas(quotas: Sequence[QuotaSection]) -> Iterator[Concern]:
    """Yield a warning for each quota whose prefix or owner looks like a wildcard pattern, because both are matched literally."""
    for number, quota in enumerate(quotas):
        for name, text in (("prefix", quota.prefix), ("owner", quota.owner)):
            if text is not None:
                yield from _find_pattern(f"$.quotas[{number}].{name}", text)


def find_plaintext_raft(nodes: Sequence[NodeConfig], *, is_encrypted: bool) -> Iterator[Concern]:
    """Yield a warning if Raft uses a non-loopback address without encryption."""
    exposed = [node.raft for node in nodes if not node.raft.is_loopback]
    if exposed and not is_encrypted:
        detail = (
            f"is not set although Raft uses {exposed[0]}, so keys, results and session ids travel between the nodes "
            "in plain text; set it, or `encrypted_by: network` if the network encrypts them (docs/operations/security.md)"
        )
        yield Concern("plaintext_raft", "$.raft_tls", detail)


def _find_pattern(where: str, text: str) -> Iterator[Concern]:
    wildcard = _WILDCARD.search(text)
    if has_variable(text):
        remedy = "variables and templates are not expanded, so write the value itself"
    elif not where.endswith("owner") and not unicodedata.is_normalized("NFC", text):
        composed = spelling.normalize_short_text("NFC", text)
        remedy = f"keys are in Unicode's composed form (NFC), so write {composed!r}"
    elif wildcard is None:
        return
    elif where.endswith("owner"):
        remedy = f"{wildcard[0]} is no wildcard, so write the owner's whole name"
    elif start := re.split(r"\.?\*|\.\+|%$", text.removeprefix("^"))[0]:
        remedy = f"{wildcard[0]} is no wildcard, so write {start!r} for all keys that begin with it"
    else:
        remedy = f"{wildcard[0]} is no wildcard, so write the beginning of the keys"
        if "prefixes" in where:
            remedy += ", or leave out prefixes to grant every key"
    yield Concern("literal_pattern", where, f"{text!r} is compared literally; {remedy}")
