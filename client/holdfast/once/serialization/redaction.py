"""Recognition of the parts of an exception that must not be stored: credentials, card data, and raw requests and responses.

An exception of another library declares no secrets, so they are recognized by the names of attributes and keys, and by the shape
of well-known credentials in text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

REDACTED: Final = "[redacted]"
"""The replacement for a secret inside a text."""

_WORD_START: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[^A-Za-z0-9]+")

_SECRET_NAME: Final = re.compile(
    r"secret|passw(or)?d|passphrase|credential"
    r"|(^|_)(token|authorization|auth|cookie|signature|jwt|dsn|cvc|cvv2?|pan|pin|iban|ssn"
    r"|(api|private|access|signing|hmac|encryption)_?key|(card|account)_?number)s?$"
)
_RAW_NAME: Final = re.compile(
    r"^raw(_|$)|(^|_)(body|headers?|request|response|req|resp|payload|environ"
    r"|(request|response|http)_(text|data|content|json|params))$"
)

# Each alternative starts with a literal or at a word boundary, and is bounded, so that the search stays linear.
_CREDENTIAL: Final = re.compile(
    r"\b(?:[sr]k_(?:live|test)|whsec|(?:pi|seti|src|cs)_\w{1,80}?_secret)_[\w*]+"
    r"|(?<=\bBearer )[\w.~+/=-]{12,}"
    r"|(?<=\bBasic )(?=[A-Za-z]{0,80}[0-9+/=])[A-Za-z0-9+/=]{12,}"
    r"|(?<=://)[^\s/:@]{0,200}:[^\s/@]{1,200}(?=@)"
)
_ASSIGNMENT: Final = re.compile(
    r"""((?:secret|password|api[_-]?key|token|authorization)(?:=|["']\s?:\s?["']|=["']))[^\s"'&,]+""",
    re.IGNORECASE,
)


def is_secret_name(name: str) -> bool:
    """Return whether an attribute or key with this name holds a credential or card data."""
    return _SECRET_NAME.search(_to_snake_case(name)) is not None


def is_raw_name(name: str) -> bool:
    """Return whether an attribute or key with this name holds a whole request or response, or its body or headers."""
    return _RAW_NAME.search(_to_snake_case(name)) is not None


def redact(text: str, known_secrets: Iterable[str], length_max: int) -> str:
    """Return the start of `text`, without the known secrets and without anything that has the shape of a credential."""
    for secret in sorted(known_secrets, key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    text = _CREDENTIAL.sub(REDACTED, text[:length_max])
    return _ASSIGNMENT.sub(rf"\1{REDACTED}", text)


def _to_snake_case(name: str) -> str:
    return _WORD_START.sub("_", name).strip("_").lower()
