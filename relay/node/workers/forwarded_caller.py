"""The session that stands in, in worker 0, for a caller that is connected to another worker."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from relay.core.realm import LocalDirectory, Realm
from relay.core.sessions.session import Session

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity


class ForwardedCaller(Session):
    """Has the caller's realm, user and permissions as they were at the call, but not its role or connection.

    Attributes:
        check_channel: Takes an action and a channel, and checks them for the real session, with its present
            permissions and its authorizer.
    """

    __slots__ = ("check_channel",)

    def __init__(
        self, hub: Hub, id_: str, identity: Identity, check_channel: Callable[[str, str], Awaitable[None]]
    ) -> None:
        realm = Realm(identity.realm, LocalDirectory())
        super().__init__(hub, id_, identity, realm, device="", started_at=0.0, end=lambda *_: None)
        self.check_channel = check_channel
