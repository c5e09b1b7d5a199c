"""Channels for code in this node, with values and keywords as clients have them; a part of ``NodeAccess``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater

from relay import errors
from relay.core.channels.histories import event_of
from relay.core.channels.history_requests import next_of
from relay.core.timestamps import check_ms
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.wire import kinds
from relay.wire.events import Event, History, compose

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.session import Session

REALM: Final = "default"
"""Of listeners that say no other."""


class NodeChannels:
    """One per node."""

    def __init__(self, hub: Hub, router: Router) -> None:
        self._hub = hub
        self._router = router

    def publish(
        self,
        channel: str,
        value: Any = b"",  # Any: whatever the codec can carry
        *,
        realm: str = REALM,
        sender: Session | None = None,
        codec: str | int | None = None,
        flags: Iterable[str] = (),
        **extras: Any,  # Any: the fields of ``Extras``
    ) -> Deferred[int]:
        """See ``INode``."""
        message = compose(kinds.PUBLISH, channel, value, extras, codec, flags)
        if sender is not None:
            message.sender = sender.sender
        reached = self._router.channels.send(realm, self._hub.check_made(message))
        return reached if isinstance(reached, Deferred) else succeed(reached)

    async def history(
        self, channel: str, after: int, before: int, since_time: int, limit: int, backwards: bool, realm: str
    ) -> History:
        """See ``INode``."""
        histories = self._router.histories
        plan = histories.plan(channel)
        if plan is None:
            raise errors.Unsupported(f"channel {channel} keeps no history; set `history` in its rule in `channels`")
        check_ms("since_time", since_time)
        store = histories.store(plan)
        limits = self._hub.config.history
        events: list[Event] = []
        while True:
            most = min(limit - len(events), limits.page_messages_max)
            wanted = HistoryQuery(realm, channel, after, before, since_time, most, limits.page_bytes_max, backwards)
            read: Deferred[HistoryResult] = Deferred()
            store.read(wanted, read.callback)
            page = await read
            if page.error is not None:
                raise page.error
            now_ms = int(self._hub.wall() * 1000)
            events += [Event(event_of(each, page.epoch, now_ms)) for each in page.publications]
            following = next_of(wanted, page)
            if not following or len(events) >= limit:
                return History(tuple(events), page.epoch, page.first, page.last, following)
            if backwards:
                before = following
            else:
                after = following
            await deferLater(self._hub.clock, 0)  # others have their turn between two pages
