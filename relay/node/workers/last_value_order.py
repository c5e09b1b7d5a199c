"""Makes worker 0 the authority for the other workers' last values.

Two workers that publish to one channel at once would each keep the other's value. Worker 0 therefore repeats the
changes of its table to all, and they treat those as a cluster's nodes treat their log. In a replicated cluster, it
passes on the log itself. A worker that may have missed any of this fetches a copy of worker 0's table.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from relay.core.hub import Hub
from relay.core.last_values.copies import Covers, Page, TablePages, TablePart, read_pages
from relay.core.last_values.replicated import ReplicatedLastValues
from relay.core.last_values.table import ChannelKey, LastValueCache, record_of
from relay.errors import RelayError, Unavailable
from relay.interfaces.records import LastValue
from relay.internode.peer_rpc import Answer, WorkerRpc
from relay.node.workers.last_value_batches import split_into_batches
from relay.util.coroutines import start_coroutine

COMMITTED: Final = "learn"
READ: Final = "committed last values"
"""The request for a page of worker 0's table. It has the page's token, or None for a mere confirmation."""
ECHO_DELAY_S: Final = 0.05
"""How long worker 0 gathers changes. A channel that changes several times meanwhile is repeated once."""


class ValueEcho:
    """Sends worker 0's changes of channels without a history to the other workers, of which there are ``count``."""

    def __init__(self, hub: Hub, table: LastValueCache, rpc: WorkerRpc, count: int) -> None:
        self._hub = hub
        self._table = table
        self._rpc = rpc
        self._count = count
        self._changed: dict[ChannelKey, None] = {}
        table.on_committed.append(self._note_change)

    async def flush(self) -> None:
        """Send the changes so far, so that they precede any answer."""
        self._send()

    def _note_change(self, realm: str, channel: str) -> None:
        if not self._changed:
            self._hub.wheel.call_later(ECHO_DELAY_S, self._send)
        self._changed[realm, channel] = None

    def _send(self) -> None:
        changed, self._changed = self._changed, {}
        # A worker without a link fetches a copy when it returns.
        workers = [worker for worker in range(1, self._count) if self._rpc.is_linked(worker)]
        if not workers:
            return

        table = self._table
        values = [
            record_of(table.get_committed(realm, name)) for realm, name in changed if not table.history_kind(name)
        ]
        for batch in split_into_batches(values):
            for worker in workers:
                self._rpc.notify(worker, COMMITTED, batch)


class ValueServer:
    """Answers the other workers' requests for confirmations and copies.

    Args:
        catch_up: Brings worker 0 up to date, and sends what it has committed to the others. Raises ``RelayError``.
    """

    def __init__(
        self, hub: Hub, table: LastValueCache, rpc: WorkerRpc, catch_up: Callable[[], Awaitable[None]]
    ) -> None:
        self._pages = TablePages(hub, table)
        self._catch_up = catch_up
        rpc.register_callback(
            READ, str | None, lambda worker, token, answer: start_coroutine(self._serve(token, answer))
        )

    async def _serve(self, token: str | None, answer: Answer) -> None:
        try:
            await self._catch_up()
            page: Page = ([], "") if token is None else self._pages.next_page(token, lambda realm, channel: True)
        except RelayError as error:
            answer(None, error)
        else:
            answer(page, None)


class PrimaryValues:
    """The ``Authority`` of a secondary worker, for the channels that ``covers`` selects."""

    def __init__(self, hub: Hub, values: ReplicatedLastValues, rpc: WorkerRpc, covers: Covers) -> None:
        self._rpc = rpc
        self._part = TablePart(hub, values, covers, partial(read_pages, self._request))
        values.table.completeness.add(self)
        rpc.register_callback(COMMITTED, list[LastValue], lambda worker, batch, answer: values.apply_committed(batch))

    def invalidate(self) -> None:
        """Fetch a copy of worker 0's table, because changes may have been missed."""
        self._part.invalidate()

    async def confirm(self) -> None:
        """Raise ``RelayError`` unless the table has every value that worker 0 has committed so far."""
        await self._request(None)
        self._part.check()

    async def _request(self, token: str | None) -> Page:
        # A buffered request would overtake the changes that this worker hands over when the link is back.
        if not self._rpc.is_linked(0):
            raise Unavailable("the node's first worker cannot be reached now")
        page: Page = await self._rpc.call(0, READ, token, Page)
        return page
