"""Units of time. The harness counts time in integer nanoseconds."""

from typing import Final

SECOND: Final = 1_000_000_000
MILLISECOND: Final = 1_000_000
