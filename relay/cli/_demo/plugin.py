"""The demo's plugin, which runs inside each node."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from zope.interface import implementer

from relay.app import Context, singleton
from relay.errors import NotFound
from relay.interfaces import IConnectableNode, IRelayPlugin

QUEUE: Final = "invoices"
ADDRESSES: Final = {"ann": "1 Orchard Lane"}
INVOICE: Final = {"order": 1724442618569203714, "customer": "anne"}
"""The job that fails, because the customer's name is misspelled. A corrected copy succeeds."""


def find_address(customer: str) -> str:
    """Return a customer's billing address. Raises ``NotFound``."""
    if customer not in ADDRESSES:
        raise NotFound(f"there is no customer {customer!r}; the customers are: {', '.join(ADDRESSES)}")
    return ADDRESSES[customer]


class Customers:
    """The procedures ``customers.…``."""

    def address(self, ctx: Context, customer: str) -> str:
        """Return a customer's billing address."""
        return find_address(customer)


@implementer(IRelayPlugin)
class Billing:
    """Provides a procedure on every node, and sends invoices from one of them."""

    name = "billing"

    def start(self, node: IConnectableNode) -> None:
        """Remember the node."""
        self._node = node

    def routes(self) -> list[object]:
        """Return the plugin's procedures."""
        return [Customers()]

    @singleton
    async def send_invoices(self) -> None:
        """Work through the queue of invoices."""
        async with await self._node.connect(user="billing") as client:
            # The key keeps the next node that runs this task from adding the job again.
            await client.enqueue(QUEUE, INVOICE, idempotency_key="the first invoice")
            async for delivery in client.consume(QUEUE):
                # Leaving the inner block with an exception has recorded it as the job's last error.
                with suppress(Exception):
                    async with delivery:
                        find_address(delivery.value["customer"])
