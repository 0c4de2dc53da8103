"""A workload for `once` and `payment`, which run a handler at most once per key: workers collect and refund payments under faults.

`backend` combines the message queue (`orders`), a simulated payment `provider` and the ledger. A `worker` passes messages and
webhooks to the `handlers`, runs `reconcile`, and injects faults between their steps. `checker.payments` compares the provider's
records of the money that moved with the ledger and the cluster.
"""

from typing import Final

ONCE: Final = "once"
"""The name of the workload in which webhooks and reconcilers finish every payment. They need format level 8."""
PAYMENT: Final = "payment"
"""The name of the workload that is `ONCE` with a `payment` handler, and with outcomes that change. It needs format level 9."""
WITH_OPERATOR: Final = "once-with-operator"
"""The name of the workload that uses only the options of format level 5, and leaves doubt to redelivery and an operator.

Its provider may execute a request arbitrarily late. The checker counts such charges without failing.
"""
CONTROL: Final = "lock-and-complete"
"""The name of the control workload, whose handler uses only `lock` and `complete`. Its runs must be invalid."""
UNVERIFIED: Final = "once-without-verify"
"""The name of the workload that is `ONCE` with `verify=False`. After a loss of records, it is refused until an operator acts."""
RECONCILED: Final = (ONCE, PAYMENT, UNVERIFIED)
NAMES: Final = (ONCE, PAYMENT, WITH_OPERATOR, CONTROL, UNVERIFIED)
