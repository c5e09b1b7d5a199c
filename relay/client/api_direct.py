"""What an application calls to talk with another client directly; a part of ``relay.client.api.Client``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from relay.client.api_channels import ChannelCalls
from relay.client.events import Event, compose
from relay.wire import handshake, kinds

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct
    from relay.client.direct.manager import ConversationManager
    from relay.client.direct.nat_report import NatReport
    from relay.wire.signaling import CallInvite

RING_S: Final = 120.0
"""Longer than a node lets it ring, unless it is told otherwise."""

Pulling = Callable[..., Awaitable[Event]]
"""Calls a procedure of the node: name, value, and perhaps ``timeout_s``."""


class DirectCalls(ChannelCalls):
    """Conversations that begin through the node and leave its way when the network allows (``docs/nat.md``)."""

    async def direct(
        self, user: str = "", *, session: str = "", device: str = "", info: Any = None, timeout_s: float = RING_S
    ) -> Direct:  # Any: a small JSON value
        """A conversation with the first of a user's clients that accepts, or with one session; ``info`` is for the
        other side's ``accept``. Raises ``Denied``, ``NoReceiver`` or ``Refused``."""
        target = {"user": user, "session": session, "device": device, "info": info}
        return await self._conversations.call(target, timeout_s)

    def on_direct(
        self, handler: Callable[[Direct], Any], *, accept: Callable[[CallInvite], Any] | None = None
    ) -> Callable[[], None]:  # Any: they may be coroutines
        """Take conversations: ``handler(direct)`` for each for which ``accept(ring)`` does not give False. Returns a
        function that stops it."""
        return self._conversations.take(handler, accept)

    async def network(self) -> NatReport:
        """What this client's network is like, as the node's STUN servers see it."""
        from relay.client.direct.nat_report import StunServers, examine
        from relay.client.direct.signaling import node_host

        servers = handshake.read((await self._pull_node("$direct.servers", {})).message, StunServers)
        return await examine(self._driver.runtime, node_host(self._driver), servers)

    @cached_property
    def _conversations(self) -> ConversationManager:
        from relay.client.direct.manager import ConversationManager  # imports cryptography: only for who needs it

        return ConversationManager(self._driver, self._pull_node)

    async def _pull_node(self, name: str, value: object, timeout_s: float | None = None) -> Event:
        return Event(await self._ask(compose(kinds.PULL, name, value, {}), timeout_s))
