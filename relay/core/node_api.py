"""What code in this node may do: ``INode`` over the router and the sessions."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay import errors
from relay.core.node_api_channels import REALM, NodeChannels
from relay.core.rpc.pending_calls import NodeCall
from relay.interfaces import INode
from relay.wire import internode, kinds
from relay.wire.events import History
from relay.wire.handshake import SubscribeOptions
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.names import check_pattern

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session


Operate = Callable[[str, Mapping[str, Any], str], Coroutine[Any, Any, Any]]  # Any: what the operation takes and gives
"""Carries out an operation, by name, with its request, in a realm."""


async def no_operations(name: str, request: Mapping[str, Any], realm: str) -> Any:  # Any: as above
    """For a core without an administration."""
    raise errors.NotFound(f"there is no operation {name!r}")

FRESH: Final = frozenset((kinds.TTL_MS, kinds.CONFLATION_KEY))
"""What a push may have that is not worth sending for ever."""
MEMBERS: Final = "members"
"""The table of users' memberships that all nodes of a cluster have."""


@implementer(INode)
class NodeApi:
    """One per node. Messages come from nobody: a receiver sees no ``from_…``, unless the caller stamped a sender."""

    def __init__(self, hub: Hub, router: Router, sessions: SessionManager, operate: Operate = no_operations) -> None:
        self._hub = hub
        self._operate = operate
        self._router = router
        self._sessions = sessions
        self._channels = NodeChannels(hub, router)

    def push_session(self, session: Session, message: Message) -> None:
        """Send a push to one session. Raises ``NoReceiver`` when it has ended."""
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        push = msgspec.structs.replace(self._hub.check_made(message), kind=kinds.PUSH, seq=0)
        if push.flags or (push.fields is not None and not FRESH.isdisjoint(push.fields)):
            self._hub.deliver(push, (session,))
        else:
            session.send(push)

    def pull_session(self, session: Session, message: Message, deadline_s: float | None) -> Deferred[Message]:
        """Ask one session; see ``INode``."""
        limits = self._hub.config.limits
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        if len(session.pending) >= limits.pending_pulls_max:
            raise errors.LimitExceeded(
                f"the session has {len(session.pending)} unanswered calls, its limit (limits.pending_pulls_max)",
                temporary=True,
            )
        asked = self._hub.fit(self._hub.check_made(message), session)
        pending = NodeCall(self._hub, session)
        wait_s = limits.deadline_s_default if deadline_s is None else min(deadline_s, limits.deadline_s_max)
        self._hub.wheel.add(pending, wait_s)
        try:
            session.send(msgspec.structs.replace(asked, kind=kinds.PULL, seq=pending.provider_seq))
        except Exception:
            pending.finish()
            raise
        return pending.deferred

    def push_user(self, realm: str, user: str, device: str, message: Message) -> tuple[int, int]:
        """Send a push to a user's sessions, or to one device; how many were addressed, reached."""
        push = msgspec.structs.replace(self._hub.check_made(message), kind=kinds.PUSH, seq=0)
        addressed = self._sessions_of(realm, user, device)
        others = 0
        if self._hub.elsewhere is not None:
            others = self._hub.elsewhere.tell(realm, Target(internode.USER, user, device or None), push, None, None)
        return len(addressed) + others, self._hub.deliver(push, addressed) + others

    def _sessions_of(self, realm: str, user: str, device: str) -> list[Session]:
        place = self._hub.realms.get(realm)
        sessions = list(place.users.get(user, ())) if place is not None else []
        return [each for each in sessions if not device or each.device == device]

    def publish(self, *given: Any, **options: Any) -> Any:  # Any: see ``INode``, it has two forms
        """Publish on a channel; how many sessions it reached. Later, where it is stored on the disk first."""
        message = given[1] if len(given) == 2 else options.get("message")
        if not isinstance(message, Message):
            return self._channels.publish(*given, **options)
        realm = given[0] if given else options["realm"]
        return self._router.channels.send(realm, self._hub.check_made(message))

    def history(
        self, channel: str, after: int = 0, before: int = 0, since_time: int = 0, limit: int = 100,
        backwards: bool = False, realm: str = REALM,
    ) -> Deferred[History]:  # fmt: skip
        """Read what was published; see ``INode``."""
        return Deferred.fromCoroutine(
            self._channels.history(channel, after, before, since_time, limit, backwards, realm)
        )

    def operate(self, operation: str, request: Mapping[str, Any], realm: str = "") -> Deferred[Any]:  # Any: as above
        """Do what an operator may; see ``INode``."""
        return Deferred.fromCoroutine(self._operate(operation, request, realm))

    def bind(self, session: Session, user: str) -> None:
        """Bind a session to a user, to another one, or with '' unbind it."""
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        self._sessions.bind(session, user)

    def subscribe(self, session: Session, channel: str, role: str = "") -> None:
        """Make a session a member of a channel or pattern."""
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        check_pattern(channel)
        self._router.channels.join(session, channel, SubscribeOptions(role=role))

    def unsubscribe(self, session: Session, channel: str) -> bool:
        """End a session's membership; False when there was none."""
        return self._router.channels.part(session, channel)

    def subscribe_user(self, realm: str, user: str, channel: str, role: str = "") -> None:
        """Make a user a member: all sessions, present and future."""
        self._sessions.memberships.join(realm, user, channel, role)
        if self._hub.shared is not None:
            value = msgspec.json.encode((realm, user, channel, role))
            self._hub.shared.want(MEMBERS, _membership(realm, user, channel), value)

    def unsubscribe_user(self, realm: str, user: str, channel: str) -> bool:
        """End a user's membership; False when there was none."""
        found = self._sessions.memberships.part(realm, user, channel)
        if found and self._hub.shared is not None:
            self._hub.shared.want(MEMBERS, _membership(realm, user, channel), None)
        return found


def _membership(realm: str, user: str, channel: str) -> str:
    return f"{realm}\0{user}\0{channel}"
