"""The hint for a prefix that was typed as a pattern, such as `jobs/*`.

A key may contain any of these characters, so no command refuses or changes such a prefix.
"""

from __future__ import annotations

import re
import shlex
from typing import Final

from holdfast.cli.output import print_notice

_PATTERN_START: Final = re.compile(r"\.\*|[*?]|%$")
"""A wildcard of a regular expression, a shell or SQL. Braces are none, because real keys have them, as for Redis Cluster."""


def print_hint_if_pattern(prefix: str) -> None:
    """If `prefix` looks like a pattern, say that it is none, and name the prefix that was probably meant.

    A command that lists keys calls this if it has found none. Any other cannot tell, and always calls it.
    """
    if (found := _PATTERN_START.search(prefix)) is None:
        return
    meant = prefix[: found.start()]
    remedy = f"try {shlex.quote(meant)}" if meant else "omit it for all keys"
    print_notice(f"a prefix is plain text, so {found[0]!r} in it matches only itself; {remedy}")
