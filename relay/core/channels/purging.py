"""Deletes a channel's history, and the copies of its last value that each process keeps for lookups by pattern."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from relay.core.last_values.table import LastValueTable
from relay.errors import Unsupported
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.util.coroutines import defer_outcome
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.channels.histories import HistoryManager
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests

DISCARD_LAST_VALUE: Final = "discard purged last value"


class HistoryPurger:
    """Purges histories for operators."""

    def __init__(self, hub: Hub, histories: HistoryManager) -> None:
        self._hub = hub
        self._histories = histories

    def serve(self, requests: PeerRequests) -> None:
        """Take part in the purges of other processes."""
        requests.register(DISCARD_LAST_VALUE, tuple[str, str], lambda names: self._discard_last_value(*names))

    async def purge(self, realm: str, channel: str) -> None:
        """Delete a channel's publications and its last value. Raises ``RelayError``."""
        policy = self._histories.policy_for(channel)
        if policy is None:
            raise Unsupported(f"channel {channel} keeps no history; set `history` in its rule in `channels`")

        await defer_outcome(partial(self._histories.store_for(policy).purge, realm, channel))

        await self._discard_last_value(realm, channel)
        peers = self._hub.peer_requests
        if peers is not None:
            # The history is gone whatever they answer.
            await peers.call_each(peers.peers(), DISCARD_LAST_VALUE, (realm, channel), None)

    async def _discard_last_value(self, realm: str, channel: str) -> None:
        """Remove a last value from this process's table, unless it belongs to the current epoch of its history.

        The channel may have got a new value since the purge, and in a mesh this node has a history of its own.
        """
        last_values = self._histories.last_values
        if not isinstance(last_values, LastValueTable):
            return
        cached = last_values.get(realm, channel)
        policy = self._histories.policy_for(channel)
        if cached is None or cached.event is None or policy is None:
            return

        event = cached.event
        store = self._histories.store_for(policy)
        page: HistoryResult = await defer_outcome(partial(store.read, HistoryQuery(realm, channel, limit=0)))
        if cached.event is event and page.epoch != event.get(kinds.EPOCH):
            last_values.note_commit(realm, channel)
            last_values.remove(realm, channel)
