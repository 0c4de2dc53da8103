"""Installation hints for Holdfast's optional dependencies.

The distribution's name appears only here and in `pyproject.toml`. Holdfast need not be on a package index: pip keeps the
installed distribution and fetches only what the extra adds.
"""

from __future__ import annotations

from typing import Final

DISTRIBUTION: Final = "holdfast-locks"


def install_command(extras: str) -> str:
    """Return the pip command that installs the given comma-separated extras."""
    return f"pip install '{DISTRIBUTION}[{extras}]'"
