"""The order of events in this process, by which a call tells its own database statements from earlier ones."""

from __future__ import annotations

import itertools
from typing import Final

next_position: Final = itertools.count(2).__next__
"""Return a number that orders an event, such as a statement or the start of a call, after all earlier ones of this process."""
