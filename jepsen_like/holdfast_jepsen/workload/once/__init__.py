"""The `once` workload: workers collect and refund payments, and the provider's records decide the verdict.

`backend` joins the queue (`orders`), the `provider` and the ledger. A `worker` passes messages to the `handlers` and injects
faults between their steps. `checker.payments` compares the provider's records with the ledger and the cluster.
"""

from typing import Final

ONCE: Final = "once"
CONTROL: Final = "lock-and-complete"
"""The name of the control workload, whose handler uses only `lock` and `complete`. Its runs must be invalid."""
NAMES: Final = (ONCE, CONTROL)
