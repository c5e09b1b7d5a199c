"""Creates a client's peer-to-peer conversations and routes the node's notifications to them.

A disconnected client waits for its peer for at least as long as its session can be resumed. If the peer has crashed,
``rejoin_timeout_s`` starts only when its session ends on the node.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from relay.client.direct.conversation import Direct
from relay.client.direct.hole_punch import HolePunchPath
from relay.client.direct.interfaces import DirectPath, PathOwner
from relay.client.direct.sequencing import BinaryEncoding, FrameEncoding, TextEncoding
from relay.client.direct.signaling import NodeSignaling
from relay.client.direct.webrtc import WebRtcPath
from relay.client.driver import Driver
from relay.client.events import Call, Event
from relay.client.protocol.incoming_calls import LocalRoute
from relay.client.subscriptions import Registration
from relay.errors import ConfigError, Conflict, Gone, NoReceiver, Refused, RelayError, RemoteProtocolError
from relay.util.bounded_table import BoundedTable
from relay.wire import handshake
from relay.wire.signaling import _LOST, _REJOIN, _REJOIN_WAY, PUNCH, CallAccepted, CallInvite, service_key

if TYPE_CHECKING:
    from relay.client.api import Pulling

EARLY_MAX: Final = 8192
"""The maximum number of early notifications to buffer.

A notification is early if it arrives before the client has processed the response to its invitation.
"""
_ENDED_MAX: Final = 256
"""The number of ended conversations that are remembered, to answer a client that tries to rejoin one."""
_WAYS: Final = (PUNCH, _REJOIN_WAY)
_APPLICATION: Final = ""
"""The service key of an invitation that names none of relay's own services."""


class _Acceptor(NamedTuple):
    handler: Callable[[Direct], Any]
    accept: Callable[[CallInvite], Any]


class ConversationManager:
    """Owns one client's conversations.

    The client's protocol core passes ``$direct.*`` pushes to this object, and calls ``end`` when the client closes.
    """

    def __init__(self, driver: Driver, pull: Pulling) -> None:
        self._driver = driver
        self._call_node = pull
        self._conversations: dict[str, tuple[Direct, FrameEncoding]] = {}
        self._pending_invites = 0
        self._early_events: deque[Event] = deque(maxlen=EARLY_MAX)
        self._invite_route: LocalRoute | None = None
        self._acceptors: dict[str, _Acceptor] = {}  # By service key.
        self._ended_cleanly: BoundedTable[tuple[str, str], bool] = BoundedTable(
            _ENDED_MAX
        )  # By call ID and rejoin key.
        rejoin_registration = Registration(driver, _REJOIN, self._handle_rejoin, None)
        driver.core.calls.pulls.add(_REJOIN, LocalRoute(_REJOIN, rejoin_registration))
        for name in ("signal", "frames", "end"):
            driver.core.calls.listen(LocalRoute(f"$direct.{name}", self))

    async def call(self, target: dict[str, Any], timeout_s: float) -> Direct:
        """Invite another client and wait until it accepts."""
        self._pending_invites += 1
        try:
            reply = await self._call_node("$direct.call", {**target, "ways": _WAYS}, timeout_s=timeout_s)
        finally:
            self._pending_invites -= 1
            early = list(self._early_events)
            if not self._pending_invites:
                self._early_events.clear()

        direct = self._start_conversation(handshake.read(reply.message, CallInvite), calling=True)
        self._early_events.clear()  # deliver() buffers the events of other pending invitations again.
        for event in early:
            self.deliver(event)
        direct.begin()
        return direct

    async def find_provider(self, user: str, key: str, *, device: str = "", timeout_s: float | None = None) -> str:
        """Return the ID of the session that offers this user the service ``key``, or raise ``NoReceiver``."""
        call_id = self._driver.runtime.random_bytes(16).hex()
        lookup = {"call": call_id, "key": key, "user": user, "device": device}
        reply = await self._call_node(_REJOIN, lookup, timeout_s=timeout_s)
        return handshake.read(reply.message, CallInvite).session

    def take(self, handler: Callable[[Direct], Any], accept: Callable[[CallInvite], Any] | None) -> Callable[[], None]:
        """Start accepting the application's invitations, and return a function that stops it."""
        if _APPLICATION in self._acceptors:
            raise ConfigError("on_direct already has a handler; remove it before setting another")
        return self._add_acceptor(_APPLICATION, _Acceptor(handler, (lambda invite: True) if accept is None else accept))

    def provide(self, key: str, handler: Callable[[Direct], Any], admits: Callable[[str], bool]) -> Callable[[], None]:
        """Offer the service ``key`` to each user for whom ``admits`` is true, and return a function that stops it."""
        if key in self._acceptors:
            raise ConfigError(f"this client already offers {key}; stop that first, or use another client")
        return self._add_acceptor(key, _Acceptor(handler, lambda invite: admits(invite.user)))

    def deliver(self, event: Event) -> None:
        """Route a notification from the node to its conversation."""
        call_id, _, payload = event.message.body.partition(b" ")
        conversation = self._conversations.get(call_id.decode("ascii", "replace"))
        if conversation is None:
            if self._pending_invites:
                self._early_events.append(event)
            return

        direct, encoding = conversation
        paths = direct.paths
        if paths.over:
            return

        if event.name == "$direct.signal":
            paths.signalled(payload)
        elif event.name == "$direct.end" and payload == _LOST:
            paths.interrupt_relaying()
        elif event.name == "$direct.end":
            paths.unreachable()
        else:
            try:
                records = encoding.split(payload)
            except RemoteProtocolError as error:
                paths.end(error)
            else:
                paths.heard(records)

    def end(self, error: RelayError | None) -> None:
        """End all conversations because the client has closed."""
        self._invite_route = None
        self._acceptors.clear()
        for direct, _ in list(self._conversations.values()):
            direct.paths.end(error)

    def _add_acceptor(self, key: str, acceptor: _Acceptor) -> Callable[[], None]:
        call_routes = self._driver.core.calls.pulls
        if self._invite_route is None:
            registration = Registration(self._driver, "$direct.ring", self._handle_invite, None)
            self._invite_route = LocalRoute("$direct.ring", registration)
            call_routes.add(self._invite_route.pattern, self._invite_route)
        self._acceptors[key] = acceptor

        def stop() -> None:
            if self._acceptors.get(key) is acceptor:
                del self._acceptors[key]
            if not self._acceptors and self._invite_route is not None:
                call_routes.remove(self._invite_route.pattern, self._invite_route)
                self._invite_route = None

        return stop

    async def _handle_invite(self, request: Call) -> CallAccepted:
        invite = handshake.read(request.message, CallInvite)
        acceptor = self._acceptors.get(service_key(invite.info)) or self._acceptors.get(_APPLICATION)
        if acceptor is None:
            raise Refused("declined")

        verdict = acceptor.accept(invite)
        if inspect.isawaitable(verdict):
            verdict = await verdict
        if not verdict:
            raise Refused("declined")

        direct = self._start_conversation(invite, calling=False)
        runtime = self._driver.runtime
        # Deferred until this reply is sent, because until then the node rejects the conversation's messages.
        runtime.call_at(runtime.now(), partial(self._start_handler, acceptor.handler, direct))
        return CallAccepted(_WAYS)

    def _handle_rejoin(self, request: Call) -> None:
        peer = handshake.read(request.message, CallInvite)
        service = None if peer.info == _APPLICATION else self._acceptors.get(peer.info)
        if service is not None and service.accept(peer):
            return  # This is a lookup of a service that the caller may use.

        has_ended_cleanly = self._ended_cleanly.get((peer.call, peer.info))
        if has_ended_cleanly:
            raise Gone("the other side has closed the conversation")
        if has_ended_cleanly is not None:
            raise Conflict("the other side has ended the conversation, and messages may have been lost")

        if peer.call in self._conversations:
            direct, _ = self._conversations[peer.call]
            rejoiner = direct._rejoiner
            is_open = direct.paths.can_relay and not direct.paths.over
            if is_open and rejoiner is not None and rejoiner.key == peer.info:
                rejoiner.accept(peer)
                return
        raise NoReceiver("this client is not in that conversation")

    def _start_handler(self, handler: Callable[[Direct], Any], direct: Direct) -> None:
        callbacks = self._driver.callbacks
        callbacks.launch(callbacks.guard(self._run_handler(handler, direct), "the handler of a conversation"))

    async def _run_handler(self, handler: Callable[[Direct], Any], direct: Direct) -> None:
        if direct.paths.over:
            return  # Another client of this user accepted first.
        direct.begin()
        result = handler(direct)
        if inspect.isawaitable(result):
            await result

    def _start_conversation(self, invite: CallInvite, calling: bool) -> Direct:
        driver = self._driver
        encoding: FrameEncoding = BinaryEncoding() if PUNCH in invite.ways else TextEncoding()
        direct = Direct(driver, invite, calling, encoding, self._path_factory(invite, calling))
        self._conversations[invite.call] = direct, encoding
        self._spawn(self._remove_when_closed(invite.call, direct))
        direct.paths.start()
        return direct

    def _path_factory(self, invite: CallInvite, calling: bool) -> Callable[[PathOwner], DirectPath] | None:
        """Return a factory for direct path attempts, or None if they are disabled or unsupported."""
        driver = self._driver
        if not driver.core.options.direct.attempts:
            return None
        signaling = NodeSignaling(driver, self._call_node, invite, calling)
        if PUNCH in invite.ways:
            loopback_only = driver.core.options.direct._loopback_only
            return partial(HolePunchPath, driver.runtime, signaling, _loopback_only=loopback_only)
        if find_spec("aiortc"):
            return partial(WebRtcPath, driver.runtime, calling, signaling.ice_servers)
        return None

    async def _remove_when_closed(self, call: str, direct: Direct) -> None:
        error = await direct.wait_closed()
        del self._conversations[call]
        if direct._rejoiner is not None:
            self._ended_cleanly[call, direct._rejoiner.key] = error is None and not direct.paths.counted.kept_bytes

    def _spawn(self, coroutine: Any) -> None:
        self._driver.callbacks.spawn(coroutine, "the handler of a conversation")
