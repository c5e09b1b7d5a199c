"""Forwards ``$raft.…``, ``$keys.…``, ``$config.…`` and ``$backup.…`` calls from secondary workers to worker 0.

Access is checked in the worker to which the client is connected. If a procedure finds a further target in its
arguments, worker 0 asks that worker about it, because only the real session has a role and a connection.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Literal

from twisted.internet.defer import Deferred
from zope.interface import implementer

from relay import errors
from relay.app.replies import FORWARDED_CALLER_ID
from relay.app.routing import routes_of
from relay.config._local_access import LocalAccess
from relay.config.auth import Permit
from relay.core.hub import Hub
from relay.core.identity import Identity
from relay.core.internode.interfaces import PeerRequests
from relay.core.permissions import permissions_for
from relay.core.rpc.key_group_access import KeyGroupGuard
from relay.core.rpc.local_access import create_guard
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.core.sessions.session import Session
from relay.interfaces import ILocalProvider, IResponder
from relay.keys.procedures import ClusterProcedures, KeyValueProcedures
from relay.keys.replica import KeyGroupProcedures
from relay.node.cluster.backup import BackupProcedures
from relay.node.config_sources.app_config import AppConfig, check_channel
from relay.node.workers.forwarded_caller import ForwardedCaller
from relay.util.coroutines import AcyclicDeferred, error_as_result
from relay.wire import key_groups, kinds
from relay.wire.message import Message

ForwardedCall = tuple[int, str, bytes, int, str, str, Permit]
"""A forwarded call: its ID, name, body and codec, and the caller's realm, user and permissions."""
ChannelCheck = tuple[int, Literal["publish", "subscribe"], str]
"""The ID of a forwarded call, and an action and channel that its caller needs."""
ReplyBody = tuple[bytes, int]
CLUSTER_CLASSES = (KeyValueProcedures, ClusterProcedures, AppConfig, BackupProcedures)


def _procedure_names(procedures_class: type, prefix: str = "") -> list[str]:
    routes = routes_of(object.__new__(procedures_class), prefix, own=True)
    return [name for route in routes for name in route.names]


@implementer(ILocalProvider)
class ProcedureProxy:
    """Registers the cluster's procedures in a secondary worker, and forwards calls to worker 0.

    ``access`` says whether clients on this host may call these procedures.
    """

    def __init__(
        self, hub: Hub, rpc: PeerRequests, access: LocalAccess, classes: tuple[type, ...] = CLUSTER_CLASSES
    ) -> None:
        self._rpc = rpc
        self._pending_calls: dict[int, tuple[Session, IResponder]] = {}
        self._last_call_id = 0
        for procedures_class in classes:
            names = _procedure_names(procedures_class)
            prefix = names[0].partition(".")[0]
            hub.system_procedure_guards.setdefault(prefix, create_guard(hub, prefix, access))
            hub.add_local_providers(dict.fromkeys(names, self))

        hub.system_procedure_guards[key_groups.NAMESPACE] = KeyGroupGuard(hub, access)
        for group in hub.config.key_groups:
            names = _procedure_names(KeyGroupProcedures, key_groups.procedure_prefix(group.name))
            hub.add_local_providers(dict.fromkeys(names, self))
        rpc.register("raft goes on", tuple[int, ReplyBody], self._partial_reply)
        rpc.register("check channel", ChannelCheck, self._check_channel)

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Forward a call to worker 0 and pass its replies to ``answer``."""
        self._last_call_id += 1
        number = self._last_call_id
        self._pending_calls[number] = session, answer
        answer.on_cancel = partial(self._rpc.notify, 0, "raft no more", number)

        def done(body: ReplyBody | errors.RelayError) -> None:
            del self._pending_calls[number]
            self._reply(answer, body, more=False)

        caller = session.realm.name, session.user, session.identity.permissions.permit
        response = self._rpc.call(0, "raft", (number, message.name, message.body, message.codec, *caller), ReplyBody)
        response.addErrback(error_as_result).addCallback(done)

    def push(self, session: Session, message: Message) -> None:
        """Raise ``NoProvider``, because these procedures accept calls only."""
        raise errors.NoProvider(f"{message.name} accepts no pushes", temporary=False)

    def _partial_reply(self, content: tuple[int, ReplyBody]) -> None:
        number, body = content
        if number in self._pending_calls:
            _, responder = self._pending_calls[number]
            self._reply(responder, body, more=True)

    async def _check_channel(self, request: ChannelCheck) -> None:
        number, action, channel = request
        if number not in self._pending_calls:
            raise errors.Cancelled
        session, _ = self._pending_calls[number]
        await check_channel(session, action, channel)

    @staticmethod
    def _reply(answer: IResponder, body: ReplyBody | errors.RelayError, more: bool) -> None:
        try:
            if isinstance(body, tuple):
                answer.reply(*body, more)
            else:
                answer.fail(body)
        except errors.RelayError as error:  # too large for a client
            answer.fail(error)


@implementer(IResponder)
class _RemoteResponder:
    """Sends the replies to a forwarded call back to the secondary worker.

    Partial replies go to ``send_partial``. The last reply, or the error, fires ``last_reply``.
    """

    def __init__(self, send_partial: Callable[[ReplyBody], object]) -> None:
        self.done = False
        self.on_cancel: Callable[[], None] | None = None
        self.last_reply: Deferred[ReplyBody] = AcyclicDeferred()
        self._send_partial = send_partial

    def reply(self, body: bytes, codec: int, more: bool = False, fields: dict[int, Any] | None = None) -> None:
        if more and not self.done:
            self._send_partial((body, codec))
        elif not self.done:
            self.done = True
            self.last_reply.callback((body, codec))

    def fail(self, error: errors.RelayError) -> None:
        if not self.done:
            self.done = True
            self.last_reply.errback(error)

    def cancel(self) -> None:
        self.fail(errors.Cancelled())
        if self.on_cancel is not None:
            self.on_cancel()


class ProcedureServer:
    """Runs forwarded calls in worker 0.

    ``prepare`` runs before each call that is not for a key group, and may raise ``RelayError``.
    """

    def __init__(self, hub: Hub, rpc: PeerRequests, prepare: Callable[[], object] = lambda: None) -> None:
        self._prepare = prepare
        self._hub = hub
        self._rpc = rpc
        self._pending_calls: dict[tuple[int, int], _RemoteResponder] = {}
        rpc.register_with_sender("raft", ForwardedCall, self._handle_call)
        rpc.register_with_sender("raft no more", int, lambda worker, number: self._cancel((worker, number)))
        rpc.observe_peers(on_lost=self._worker_lost)

    def _worker_lost(self, worker: int) -> None:
        """Cancel the calls of a worker that has gone away."""
        for key in [key for key in self._pending_calls if key[0] == worker]:
            self._cancel(key)

    def _cancel(self, key: tuple[int, int]) -> None:
        if key in self._pending_calls:
            self._pending_calls[key].cancel()

    def _handle_call(self, worker: int, request: ForwardedCall) -> Deferred[ReplyBody]:
        number, name, body, codec, realm, user, permit = request
        guard = self._hub.system_procedure_guards[name.partition(".")[0]]
        if isinstance(guard, SystemProcedureGuard) and guard.unavailable_reason:
            raise errors.Unavailable(guard.unavailable_reason)
        if isinstance(guard, KeyGroupGuard):
            guard.prepare_call(name)
        else:
            self._prepare()

        def forget_call(outcome: Any) -> Any:
            del self._pending_calls[worker, number]
            return outcome

        responder = _RemoteResponder(lambda body: self._rpc.notify(worker, "raft goes on", (number, body)))
        responder.last_reply.addBoth(forget_call)
        self._pending_calls[worker, number] = responder
        identity = Identity(user, realm, permissions_for(permit, user), "worker")
        caller = ForwardedCaller(self._hub, FORWARDED_CALLER_ID, identity, partial(self._check_channel, worker, number))
        self._hub.local_providers[name].pull(caller, Message(kinds.PULL, name, body, codec, 0, 1), responder)
        return responder.last_reply

    def _check_channel(self, worker: int, number: int, action: str, channel: str) -> Deferred[None]:
        return self._rpc.call(worker, "check channel", (number, action, channel), None)
