"""Calls between nodes, both to remote providers and from remote callers.

    caller ─▶ OutboundRemoteCall ══ IRemoteNodes.pull ══▶ ILocalNode.pull ─▶ InboundRemoteCall ─▶ provider
       ── further chunks ═══════════════════════════════════════════════════════════════════════▶──
       ◀── partial replies, reply, error ═══════════════════════════════════════════════════════◀──

The caller's node enforces the deadline and chooses a node, which then chooses one of its providers. If that node has no
provider after all, the call goes to another, unless further chunks have already been sent. If the provider's node is
lost, the call may have started, so it fails with ``provider_lost``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.core.hub import FORWARDED
from relay.core.internode.outbound import NOBODY_THERE, addressed, sessions_of, target_of, targets
from relay.core.rpc.pending_calls import ASKED_FLAGS, PendingCall, RoutedCall, check_able, may_decline
from relay.wire import internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Realm, Registration
    from relay.core.rpc.procedures import ProcedureRouter
    from relay.core.sessions.session import Session

CANCEL_S: Final = 5.0
"""Seconds past its deadline after which an inbound call is ended. The caller's node normally cancels it first."""


class OutboundRemoteCall(PendingCall):
    """A call from a local session to a provider on another node.

    Args:
        retry: Retries the call when the given node has no provider. Returns False if there is no alternative.
    """

    __slots__ = ("_asked", "_open", "_retry", "_started", "_stop", "_target")

    caller: Session

    def __init__(
        self, session: Session, seq: int, asked: Message, target: Target, retry: Callable[[int], bool]
    ) -> None:
        super().__init__(session.hub, session, seq)
        self._asked = asked
        self._target = target
        self._retry = retry
        self._started = False  # the provider has replied in part, or was sent a further chunk
        self._open = bool(asked.flags & kinds.MORE)
        self._stop: Callable[..., None] | None = None
        session.asked_bytes += len(asked.body)

    def ask(self, node: int) -> None:
        """Send the call to ``node``."""
        remote_nodes = self.hub.remote_nodes
        assert remote_nodes is not None
        self._stop = remote_nodes.pull(
            node, self.caller.realm.name, self._target, self._asked, self.caller,
            lambda reply: self._on_response(node, reply),
        )

    def further(self, message: Message) -> None:
        """Forward the next chunk to the same provider."""
        if not self._open:
            super().further(message)
        fields = self.hub.forwarded(message.fields, by=self.caller)
        flags = message.flags & ASKED_FLAGS
        self._open = bool(flags & kinds.MORE)
        self._started = True
        assert self._stop is not None
        name, sender = self._asked.name, self.caller.sender
        self._stop(Message(kinds.PULL, name, message.body, message.codec, flags, 0, fields, sender))

    def _on_response(self, node: int, reply: Message | None) -> None:
        """Handle a response from ``node``. None means that the node was lost."""
        if self.done:
            return
        if reply is None:
            self.refuse(errors.ProviderLost("the connection to the provider's node was lost"))
            return
        if (
            not self._started and reply.kind == kinds.ERROR and reply.get(kinds.OUTCOME) == "not_done"
            and reply.get(kinds.ERROR_CODE) in (errors.NoProvider.code, errors.NoReceiver.code)
        ):  # fmt: skip
            if self._retry(node):
                return
        self._started = True
        try:
            self.answer(reply)
        except errors.RelayError as error:
            self.refuse(errors.ProviderLost(f"the provider's answer was refused: {error}"))

    def finish(self) -> None:
        """Mark the call as done and remove it from the caller's table."""
        if not self.done:
            self.caller.asked_bytes -= len(self._asked.body)
        self._retry = _no_retry  # break the reference cycle, which would keep the session alive too
        super().finish()

    def stop_provider(self) -> None:
        """Cancel the call on the other node."""
        if self._stop is not None:
            self._stop()


class InboundRemoteCall(RoutedCall):
    """A call from another node to a local session. ``reply`` sends responses back to that node."""

    __slots__ = ("_reply",)

    def __init__(
        self, hub: Hub, provider: Session, registration: Registration | None, reply: Callable[[Message], object]
    ) -> None:
        super().__init__(hub, None, 0, provider, registration)
        self._reply = reply

    def to_caller(self, message: Message) -> None:
        """Send a response to the caller's node."""
        self._reply(message)

    def proceed(self, part: Message | None = None) -> None:
        """Forward the next chunk, or cancel the call if ``part`` is None. A chunk that cannot be sent fails the call.
        """
        if part is None:
            self.forget()
            return
        try:
            self.further(part)
        except errors.RelayError as error:
            self.abort(error)


class RemoteCallRouter:
    """Routes calls to and from other nodes on behalf of ``ProcedureRouter``."""

    def __init__(self, hub: Hub, procedures: ProcedureRouter) -> None:
        self._hub = hub
        self._procedures = procedures

    def pull(
        self, session: Session, message: Message, wanted: str, deadline_s: float, passed: int = 0, here: bool = True
    ) -> bool:
        """Send a call to a provider on another node. Return False if it should be handled locally.

        Args:
            passed: A bitmask of nodes that turned out to have no provider.
            here: Whether to consider this node's providers.
        """
        remote_nodes, realm = self._hub.remote_nodes, session.realm
        offer = self._procedures.offer if here else _no_offer
        assert remote_nodes is not None
        if wanted in self._hub.local:
            return False
        own = offer(realm, wanted, message)
        if message.flags & kinds.MORE and own is not None and not remote_nodes.knows(internode.PARTS):
            return False
        first = remote_nodes.choose(realm.name, wanted, own, message, passed)
        if not first:
            return False

        def retry(node: int) -> bool:
            nonlocal passed
            passed |= node
            node = remote_nodes.choose(realm.name, wanted, offer(realm, wanted, message), message, passed)
            if node:
                pull.ask(node)
            elif offer(realm, wanted, message) is None and not (here and self._hub.local_unknown is not None):
                return False
            else:
                pull.finish()
                self._call_locally(session, message, wanted, deadline_s, passed)
            return True

        target = Target(internode.PROCEDURE, wanted, deadline_ms=int(deadline_s * 1000))
        pull = self._begin(session, message, target, deadline_s, retry)
        pull.ask(first)
        return True

    def pull_session(self, session: Session, message: Message, deadline_s: float) -> bool:
        """Call a user or session on another node. Return False if the target is local or cannot be found."""
        remote_nodes = self._hub.remote_nodes
        fields = message.fields
        assert remote_nodes is not None and fields is not None
        if fields.get(kinds.SESSION, "") in self._hub.sessions:
            return False
        target = target_of(session, message, "call")
        if target.what == internode.USER and targets(session, fields, "call", message.name):
            return False
        nodes = remote_nodes.find(session.realm.name, target)
        if not nodes:
            return False
        target = msgspec.structs.replace(target, deadline_ms=int(deadline_s * 1000))
        passed = 0

        def retry(node: int) -> bool:
            """Look for the target again, since its session may have just migrated."""
            nonlocal passed
            passed |= node
            if self._is_here(session, target):
                pull.finish()
                try:
                    self._procedures.pull_session(session, message, deadline_s)
                except errors.RelayError as error:
                    self._hub.refuse(session, message, error)
                return True
            nodes = remote_nodes.find(session.realm.name, target, passed)
            if nodes:
                pull.ask(nodes & -nodes)
            return bool(nodes)

        pull = self._begin(session, message, target, deadline_s, retry)
        pull.ask(nodes & -nodes)
        return True

    def _is_here(self, caller: Session, target: Target) -> bool:
        if target.what == internode.SESSION:
            return target.name in self._hub.sessions
        return bool(sessions_of(self._hub, caller.realm, target))

    def _call_locally(self, session: Session, message: Message, wanted: str, deadline_s: float, passed: int) -> None:
        """Fall back to a local provider after a remote node turned out to have none."""
        try:
            local, registration = self._procedures.find(session.realm, wanted, message)
            if local is not None:
                self._procedures.call_local(session, self._hub.for_handler(message), local, deadline_s)
            elif registration is not None:
                self._procedures.ask(session, message, registration.session, registration, deadline_s).nodes = passed
            else:
                raise errors.NoProvider(f"no provider is registered for procedure {wanted}")
        except errors.RelayError as error:
            self._hub.refuse(session, message, error)

    def _begin(
        self, session: Session, message: Message, target: Target, deadline_s: float, retry: Callable[[int], bool]
    ) -> OutboundRemoteCall:
        fields = self._hub.forwarded(message.fields, FORWARDED | {kinds.PROVIDER}, session)
        remote_nodes = self._hub.remote_nodes
        if message.flags & kinds.MORE and remote_nodes is not None and not remote_nodes.knows(internode.PARTS):
            raise errors.Unsupported("a node of the cluster runs an older version that does not support streamed calls")
        flags = message.flags & ASKED_FLAGS
        asked = Message(kinds.PULL, message.name, message.body, message.codec, flags, 0, fields, session.sender)
        pull = OutboundRemoteCall(session, message.seq, asked, target, retry)
        self._hub.wheel.add(pull, deadline_s)
        return pull

    def serve(
        self, realm: Realm, target: Target, message: Message, reply: Callable[[Message], object]
    ) -> InboundRemoteCall:
        """Send a call from another node to a local provider, user or session. Raises ``RelayError``."""
        hub = self._hub
        registration = None
        if target.what == internode.PROCEDURE:
            _, registration = self._procedures.find(realm, target.name, message)
            if registration is None:
                raise errors.NoProvider(f"no provider is registered for procedure {target.name}")
            provider = registration.session
        else:
            there = addressed(hub, realm, target, "call", message.name)
            if not there:
                raise errors.NoReceiver(NOBODY_THERE)
            provider = next((each for each in there if each.peer is not None), there[0])
        if len(provider.pending) >= hub.config.limits.pending_pulls_max:
            raise errors.LimitExceeded(
                f"the provider has {len(provider.pending)} unanswered calls, its limit (limits.pending_pulls_max)",
                temporary=True,
            )
        fields = message.fields
        named = fields is not None and kinds.PROVIDER in fields
        if fields is not None and named:
            fields = {number: value for number, value in fields.items() if number != kinds.PROVIDER} or None
        bare = msgspec.structs.replace(message, fields=fields)
        asked = hub.fit(bare, provider)
        if message.flags & kinds.MORE or (fields is not None and kinds.METADATA in fields):
            check_able(provider, asked)
        pending = InboundRemoteCall(hub, provider, registration, reply)
        if message.flags & kinds.MORE:
            pending.open = message.name
        elif registration is not None and not named and may_decline(provider):
            pending.keep(bare, 0.0)
        asked.seq = pending.provider_seq
        hub.wheel.add(pending, target.deadline_ms / 1000 + CANCEL_S)
        try:
            provider.send(asked)
        except Exception:
            pending.finish()  # the call was never sent, so the exception is the only response
            raise
        return pending


def _no_retry(node: int) -> bool:
    """Decline to retry a call that has finished."""
    return False


def _no_offer(realm: Realm, name: str, message: Message) -> tuple[str, int, int] | None:
    """Report no local providers."""
    return None
