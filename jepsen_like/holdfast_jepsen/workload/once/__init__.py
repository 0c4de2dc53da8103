"""A workload for `once`, the API that runs a handler at most once per key: workers collect and refund payments under faults.

`backend` combines the message queue (`orders`), a simulated payment `provider` and the ledger. A `worker` passes messages to the
`handlers` and injects faults between their steps. `checker.payments` compares the provider's records of the money that moved with
the ledger and the cluster.
"""

from typing import Final

ONCE: Final = "once"
CONTROL: Final = "lock-and-complete"
"""The name of the control workload, whose handler uses only `lock` and `complete`. Its runs must be invalid."""
NAMES: Final = (ONCE, CONTROL)
