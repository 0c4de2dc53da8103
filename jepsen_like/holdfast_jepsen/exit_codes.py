"""The exit code of the command for each verdict."""

from typing import Final

EXIT_CODES: Final = {"valid": 0, "invalid": 1, "unknown": 2}
