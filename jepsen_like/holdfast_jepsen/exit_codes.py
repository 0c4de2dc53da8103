"""The exit codes of `holdfast-jepsen`, one for each verdict on a run: valid, invalid or unknown."""

from typing import Final

EXIT_CODES: Final = {"valid": 0, "invalid": 1, "unknown": 2}
