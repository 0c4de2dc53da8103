"""A provider without idempotency keys, for the tests of records that may be missing."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import holdfast


@dataclass
class Provider:
    """Its books are `charges`. A lookup raises the next of `search_errors`, if there is one."""

    charges: list[str] = field(default_factory=list)
    searches: list[str] = field(default_factory=list)
    search_errors: list[Exception] = field(default_factory=list)

    def charge(self, payment: str) -> int:
        self.charges.append(payment)
        return len(self.charges)

    def find(self, payment: str) -> int | holdfast.NotDone:
        self.searches.append(payment)
        if self.search_errors:
            raise self.search_errors.pop(0)
        return self.charges.index(payment) + 1 if payment in self.charges else holdfast.NOT_DONE

    def handler(self, client: Any, *, verify: bool = True) -> Any:
        return client.once("{payment}", recover=self.find, verify=verify)(self.charge)
