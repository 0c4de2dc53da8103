"""Detects placeholders left in place of a real secret: unexpanded variables, templates, and phrases like CHANGE_ME.

A random secret may contain `$`, `%` or `<` by chance. So such a character indicates a placeholder in only three cases: brackets
like `{{ }}` enclose the whole value; "secret", "token" or "password" follows; or the rest of the value looks like words.
"""

from __future__ import annotations

import re
from typing import Final

TEMPLATE: Final = re.compile(
    r"\$\{.*?\}|\$\(.*?\)|\{\{.*?\}\}|\{%.*?%\}|<%.*?%>|%\(\w+\)s|%(?:[A-Z_]{3,}|[a-z_]{3,})%"
)
"""Matches an expression of a shell or a template engine."""
_VARIABLE: Final = re.compile(
    rf"{TEMPLATE.pattern}|\$[A-Z_]{{2,}}|(?:^|/)\$[a-z]\w*(?:/|$)|%[A-Z][A-Z0-9_]{{2,}}%|<[\w .-]+>"
)
"""Matches `TEMPLATE`, and shorter forms such as `$NAME` and `<name>`, which only a random secret has by chance."""

_MARKER: Final = re.compile(
    r"\$[A-Za-z_][\w:.-]*|[\w.=-]+[-_=]\$[A-Z_]{3,}[\w.-]*|(?:[\w.-]+[-_=])?<.+>|#?\{.+\}#?|\[.+\]|\(.+\)|`.+`"
    r"|%[\w.]+%|@[\w.]+@|__\w+__|[A-Z0-9_]*(?:SECRET|TOKEN|PASSWORD)[A-Z0-9_]*"
)
"""Matches a value in the form of a variable or of a gap to fill in, which a random one may have by chance."""
_REFERENCE: Final = re.compile(
    r"(?:vault|file|env):[\w/-]+[/_#][\w/#.-]*$|(?:op|vault|ref\+[a-z]+)://|arn:aws:|ENC\[AES|\$ANSIBLE_VAULT;"
    r"|/(?:run|etc|var)/[\w./-]+$|openssl rand |(?i:(?:[a-z]+\.)?env(?:iron)?(?:\.|\W['\"]?))[A-Z]+_[A-Z_]{3,}"
)
"""Matches the start of a value that says where the secret is, or how to make it."""
_MARKED_NAME: Final = re.compile(
    r"(?!(?:\D*\d){5})(?:[$%<{\[(@#!\\]|[.~]?/).*(?:secret|token|password)", re.IGNORECASE
)
"""Matches a variable in any syntax, or a path, that is named for a secret. Five digits would suggest a random part."""
_PHRASE: Final = re.compile(
    r"changeme|changethis|replaceme(?!nt)|replacethis|replacewith|placeholder"
    r"|(?<![a-z])(?:(?:change|replace)[-_. ](?:me|this|it|with)|your[-_. ](?:[a-z]+[-_. ])?(?:secret|token|password)"
    r"|(?:secret|token|password|goes)[-_. ]here|fill[-_. ](?:me|in)|to[-_. ]be[-_. ](?:replaced|changed|defined|set))(?![a-z])"
    r"|yoursecret|secrethere|^(?:x[x-]*|\*+|\.+)$",
    re.IGNORECASE,
)
_REMINDERS: Final = frozenset({"todo", "fixme", "tbd", "redacted"})

_SEPARATORS: Final = re.compile(r"[\s_.,:/='\"-]+")
_MARKER_CHARACTERS: Final = re.compile(r"[$%<>{}\[\]()`@#]")
_WORD: Final = re.compile(
    r"(?:[A-Z]{2,}|[A-Z]?[a-z]{2,}(?:[A-Z][a-z]{2,})*)[0-9]{0,3}|[0-9]{1,4}|[A-Z][0-9]S?|[a-z][0-9]s?"
)
_WORD_CHARS_MAX: Final = 24
"""A longer run of letters is a random string in one case, and no word."""
_WORDS_PER_LETTER_MAX: Final = 0.25
"""Words are four characters long on average or more, whereas punctuation cuts random text into shorter pieces."""


def is_placeholder(secret: bytes) -> bool:
    """Return whether `secret` is a placeholder, such as CHANGE_ME or an unexpanded variable, rather than a real secret."""
    text = secret.decode("utf-8", "replace").strip().strip("\"'")
    if TEMPLATE.fullmatch(text) or _PHRASE.search(text):
        return True
    if _REFERENCE.match(text) or _MARKED_NAME.match(text):
        return True
    rest, templates = TEMPLATE.subn(" ", text)
    if templates and _reads_as_words(_MARKER_CHARACTERS.sub(" ", rest)):
        return True
    words = _MARKER_CHARACTERS.sub(" ", text)
    has_marker = _MARKER.fullmatch(text) or _REMINDERS & set(_SEPARATORS.split(words.lower()))
    return bool(has_marker) and _reads_as_words(words)


def has_variable(text: str) -> bool:
    """Return whether a path or a key prefix contains a variable or a template that nothing has expanded."""
    return _VARIABLE.search(text) is not None


def _reads_as_words(text: str) -> bool:
    words = [word for word in _SEPARATORS.split(text) if word]
    return len(words) <= _WORDS_PER_LETTER_MAX * sum(map(len, words)) + 1 and all(
        word == "a" or (len(word) <= _WORD_CHARS_MAX and _WORD.fullmatch(word)) for word in words
    )
