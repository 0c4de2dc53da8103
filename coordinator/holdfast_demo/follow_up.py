"""Scheduling of the provider's webhooks and the `reconcile` job, and detection of the end of the demo.

The demo ends when the provider and the cluster report no open work, not after a fixed time, so a slow machine gets the same result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast.errors import HoldfastError
from holdfast_demo.link import DeliveryOutcome
from holdfast_demo.messages.message_queue import RETRY_DELAY_SECONDS, ReconcileJob

if TYPE_CHECKING:
    from collections.abc import Collection

    from holdfast import AsyncClient
    from holdfast_demo.faults import LossSchedule
    from holdfast_demo.link import DeliveryReport
    from holdfast_demo.messages.message_queue import Delivery, MessageQueue
    from holdfast_demo.provider.provider_client import ProviderClient
    from holdfast_demo.provider.provider_rules import Webhook
    from holdfast_demo.state import WebhookCounts

RECONCILE_PAUSE_SECONDS: Final = 0.5
OLDER_THAN_SECONDS: Final = 1.0
"""The `older_than` argument of `reconcile`. It just exceeds the provider's timeout; production needs a far higher value."""


async def list_open_keys(client: AsyncClient) -> set[str]:
    """Return the keys of unfinished payments. Pending keys are read before in-doubt keys, as a pending key can become in doubt."""
    return {each.key for by in ("pending", "in_doubt") async for each in client.all_closures(by=by)}


class FollowUpScheduler:
    """A scheduler that queues webhooks and the periodic `reconcile` job for the workers, and requeues failed webhooks."""

    def __init__(
        self,
        queue: MessageQueue,
        running: Collection[Delivery],
        losses: LossSchedule,
        counts: WebhookCounts,
    ) -> None:
        """Create a scheduler that feeds `queue`; `running` is a live view of the deliveries that workers are processing."""
        self._queue = queue
        self._running = running
        self._losses = losses
        self._counts = counts
        self._has_reconciler = False
        self._is_provider_busy = False
        self._last_delivery_before_quiet = 0
        self._last_complete_pass = 0
        self.bounced: set[str] = set()
        """The payments whose charge has bounced, even if that webhook was lost."""

    @property
    def may_book_more(self) -> bool:
        """Whether a webhook or the `reconcile` job may still add a charge to the ledger."""
        return self._has_reconciler or self._is_provider_busy or self._queue.has_webhooks

    def start_reconciler(self, timeout_factor: int) -> None:
        """Queue the reconcile job."""
        self._has_reconciler = True
        self._queue.add(ReconcileJob(OLDER_THAN_SECONDS * timeout_factor))

    async def relay_webhooks(self, provider: ProviderClient, client: AsyncClient) -> bool:
        """Fetch the provider's new webhooks and queue them. Return True once no work remains, so that the demo can end."""
        # Read before the provider is asked, so that its answer covers every call of a message.
        was_drained = self._is_queue_drained()
        page = await provider.fetch_webhooks(after=self._counts.sent)
        for webhook in page.webhooks:
            self._queue_or_lose(webhook)
        self._is_provider_busy = bool(page.webhooks or page.undecided)
        if self._is_provider_busy:
            self._last_delivery_before_quiet = self._queue.deliveries
            return False
        return was_drained and (not self._has_reconciler or await self._is_reconciled(client))

    def ack_or_repeat(
        self, task: Webhook | ReconcileJob, report: DeliveryReport, now: float
    ) -> bool:
        """Acknowledge `task` and return True if it is a finished webhook. Otherwise requeue `task` and return False."""
        has_ended = report.outcome in (DeliveryOutcome.DONE, DeliveryOutcome.ALREADY_DONE)
        if isinstance(task, ReconcileJob):
            if has_ended:
                self._last_complete_pass = max(self._last_complete_pass, report.delivery)
            self._queue.requeue_with_delay(report.delivery, now, RECONCILE_PAUSE_SECONDS)
        elif has_ended:
            return self._queue.ack(report.delivery, now)
        else:
            self._queue.requeue_with_delay(report.delivery, now, RETRY_DELAY_SECONDS)
        return False

    def _queue_or_lose(self, webhook: Webhook) -> None:
        counts, copies = self._counts, self._losses.draw_webhook_copies(webhook)
        if webhook.type == "bounced":
            self.bounced.add(webhook.charge.payment)
        counts.sent += 1
        counts.lost += copies == 0
        counts.repeated += copies > 1
        counts.raced += copies > 0 and any(each.message == webhook.charge for each in self._running)
        for _ in range(copies):
            self._queue.add(webhook)

    def _is_queue_drained(self) -> bool:
        is_working = any(not isinstance(each.message, ReconcileJob) for each in self._running)
        return self._queue.is_done and not (self._queue.has_webhooks or is_working)

    async def _is_reconciled(self, client: AsyncClient) -> bool:
        """Return whether `reconcile` has run since the provider's last webhook, and no key is held, pending or in doubt."""
        if self._last_complete_pass <= self._last_delivery_before_quiet:
            return False
        try:
            # The attempt of a killed worker is not in doubt until its lease ends, so look for held keys first.
            held = await client.list_locks("payments/", limit=1)
            return not held.locks and not await list_open_keys(client)
        except HoldfastError:
            return False  # as during an election; the caller asks again
