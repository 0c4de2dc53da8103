"""The `once` workload: workers collect and refund payments, and the provider's books decide the verdict.

`backend` joins the queue (`orders`), the `provider` and the ledger. A `worker` passes messages to the `handlers` and injects
faults between their steps. `checker.payments` compares the books.
"""

from typing import Final

ONCE: Final = "once"
CONTROL: Final = "lock-and-complete"
"""The same orders and faults with a handler made of `lock` and `complete`. Its runs must be invalid."""
NAMES: Final = (ONCE, CONTROL)
