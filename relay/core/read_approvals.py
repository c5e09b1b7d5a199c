"""Asks the application whether a session may read a channel: first its plugins, and then its HTTP subscribe hook.

``relay.core.channel_access`` says when an approval is needed. Permissions are checked first, so the application never
sees a request that they deny.

A subscription that was restored without an approval is asked about when its client returns, rather than at start-up.
Only then are its cookies known, and a node with many stored sessions does not flood the application. Until then the
subscription only fills the session's buffer.

If a hook fails for one of the permitted names within a wider MQTT filter, the filter is refused. If another of its
names has already been accepted, the connection is closed instead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec import structs
from twisted.internet.task import deferLater

from relay import errors
from relay.core.authorization import subscription_request
from relay.core.channel_access import (
    ReadAction,
    authorize_read,
    awaits_approval,
    guard_of,
    http_hook_decides,
    needs_approval,
    pending_approvals,
    read_needs_approval,
)
from relay.wire import kinds, names
from relay.wire._http_hooks import DeniedByHook, HookResponse
from relay.wire._subscribe_fields import HOOK_DATA, HOOK_RESPONSE
from relay.wire.handshake import LastValuesOptions, SubscribeOptions, read
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

AskOverHttp = Callable[["Session", str, "Identity", "IPeer | None", bytes], Awaitable[HookResponse]]
"""Asks the subscribe hook about a session, a channel, a login, its connection and the client's data for the hook."""

APPROVALS_PER_TURN: Final = 100
"""A hook that answers at once must not keep the reactor from other clients."""
READ_ACTIONS: Final[dict[int, ReadAction]] = {
    kinds.HISTORY: "history",
    kinds.PRESENCE: "presence",
    kinds.LAST_VALUES: "subscribe",
}


class ReadApprovals:
    """The built-in plugin that holds a subscription or a read until the application has approved it."""

    name = "read_approvals"

    def __init__(self, ask_over_http: AskOverHttp) -> None:
        self._ask_over_http = ask_over_http
        self._refusals: dict[Session, dict[str, errors.RelayError]] = {}
        """The subscriptions that were refused in a running pass of ``settle``, and that end with it."""

    def _selects_route(self, kind: int, name: str) -> bool:
        """Return False, because no publication, push or call needs an approval. See ``relay.hooks``."""
        return False

    def before_message(self, session: Session, message: Message) -> Awaitable[Message | None] | None:
        """Ask about ``message`` if it would reveal a guarded channel."""
        if session.is_in_process:
            return None
        if message.kind == kinds.SUBSCRIBE:
            return self._check_subscription(session, message)
        if message.kind == kinds.LAST_VALUES and read(message, LastValuesOptions).view:
            return self._check_view(session, message)
        if message.kind in READ_ACTIONS:
            return self._check_read(session, message)
        return None

    async def settle(self, channels: Channels, session: Session, identity: Identity, peer: IPeer) -> None:
        """Confirm or end each pending subscription of the session that ``peer`` wants to continue with ``identity``.

        Raises:
            Unavailable: If a hook fails. The answers so far are kept for the client's next attempt.
        """
        _check_is_here(session)
        while pending := pending_approvals(session, identity):
            try:
                for count, name in enumerate(pending, start=1):
                    await self._settle_one(channels, session, identity, peer, name)
                    if count % APPROVALS_PER_TURN == 0:
                        await deferLater(session.hub.clock, 0)
            finally:
                # These end together, because each ending has to search the session's buffer.
                refusals = self._refusals.pop(session, {})
                if _is_here(session):
                    current = {
                        name: error for name, error in refusals.items() if awaits_approval(session, identity, name)
                    }
                    channels.revoke_all(session, current)
            _check_is_here(session)

    async def _settle_one(
        self,
        channels: Channels,
        session: Session,
        identity: Identity,
        peer: IPeer,
        name: str,
    ) -> None:
        """Confirm a subscription, or record its refusal. Another connection may settle it during any wait."""
        _check_is_here(session)
        if not self._is_undecided(session, identity, name):
            return
        try:
            approval = await self._ask(session, "subscribe", subscription_request(name).name, identity, peer)
            _check_is_here(session)
            if self._is_undecided(session, identity, name):
                channels.confirm(session, name, approval)
        except errors.RelayError as error:
            if error.temporary:
                raise errors.Unavailable(f"the subscription to {name} could not be checked: {error}") from None
            self._refusals.setdefault(session, {})[name] = errors.Denied(str(error))

    def _is_undecided(self, session: Session, identity: Identity, name: str) -> bool:
        return name not in self._refusals.get(session, ()) and awaits_approval(session, identity, name)

    async def _check_subscription(self, session: Session, message: Message) -> Message | None:
        name = message.name
        names.check_pattern(name)
        # A subscription token is already the application's approval. ``grant_for`` rejects any other token.
        if read(message, SubscribeOptions).token or not needs_approval(session, session.identity, name):
            return None

        channel = subscription_request(name).name
        _check_before_asking(session, "subscribe", channel)
        data = message.get(HOOK_DATA, b"")
        response = await self._ask(session, "subscribe", channel, session.identity, session.peer, data)
        return structs.replace(message, fields={**(message.fields or {}), HOOK_RESPONSE: response})

    async def _check_view(self, session: Session, message: Message) -> Message | None:
        """Ask about a view of last values as about any read. The view keeps the approval, as a subscription does."""
        channel = message.name
        names.check_pattern(channel)
        if read(message, LastValuesOptions).token or not read_needs_approval(session, "subscribe", channel):
            return None

        _check_before_asking(session, "subscribe", channel)
        response = await self._ask(session, "subscribe", channel, session.identity, session.peer)
        return structs.replace(message, fields={**(message.fields or {}), HOOK_RESPONSE: response})

    async def _check_read(self, session: Session, message: Message) -> None:
        """Let a session read from a channel only if it is subscribed, or would be allowed to subscribe."""
        if message.kind == kinds.PRESENCE and message.get(kinds.USER) is not None:
            return
        channel = message.name
        action = READ_ACTIONS[message.kind]
        names.check_pattern(channel)
        if read_needs_approval(session, action, channel):
            _check_before_asking(session, action, channel)
            await self._ask(session, action, channel, session.identity, session.peer)

    async def _ask(
        self,
        session: Session,
        action: ReadAction,
        channel: str,
        identity: Identity,
        peer: IPeer | None,
        data: bytes = b"",
    ) -> HookResponse:
        """Return the approval of everybody who guards ``channel``, or raise the first refusal."""
        before_read = session.hub.hooks.before_read
        if before_read is not None:
            deciding = before_read(_with_login(session, identity, peer), channel)
            if deciding is not None:
                await deciding

        response = HookResponse()
        if http_hook_decides(session, action, channel):
            response = await self._ask_over_http(session, channel, identity, peer, data)

        if session.user != identity.user:
            raise errors.Denied(
                f"the session changed its user while the application decided about {channel}; try again"
            )
        return response


class _ReturningSession:
    """Shows a plugin a stored session with the login and the connection that it will have if its client is admitted."""

    def __init__(self, session: Session, identity: Identity, peer: IPeer | None) -> None:
        self._session = session
        self.identity = identity
        self.peer = peer

    def __getattr__(self, name: str) -> Any:
        return getattr(self._session, name)


def _is_here(session: Session) -> bool:
    return not session.ended and session.migration is None


def _check_is_here(session: Session) -> None:
    if not _is_here(session):
        raise errors.Unavailable("the session ended or moved while its subscriptions were checked; reconnect")


def _with_login(session: Session, identity: Identity, peer: IPeer | None) -> Session:
    if identity is session.identity and peer is session.peer:
        return session
    return cast("Session", _ReturningSession(session, identity, peer))


def _check_before_asking(session: Session, action: ReadAction, channel: str) -> None:
    """Raise ``Denied`` for a request that no approval could allow."""
    names.refuse_own(channel)
    if names.is_pattern(channel):
        guard = guard_of(session, channel)
        raise DeniedByHook(f"{channel} includes channels that need approval ({guard}); name each channel")
    authorize_read(session, action, channel)
