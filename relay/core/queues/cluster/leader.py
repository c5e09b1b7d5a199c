"""Handles requests for the queues whose leader is this node. The requests can come from sessions on any node.

::

    any node ── request ─▶ QueueLeader ─▶ RemoteSessionProxy ─▶ the same code as on a standalone node
         ◀── replies, deliveries ── ``tell`` ◀── send ──╯

A remote session's messages are requeued when the session ends, or when its node has been unreachable for longer than
the queue's ``absence_s``. After a leader change, delivery is suspended briefly so that the nodes can report which
messages their sessions hold.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.hub import error_message
from relay.core.queues.cluster.put_order import BrokenPipelines
from relay.core.queues.cluster.remote_session import CONNECTED, RemoteSessionProxy
from relay.interfaces.records import QueuePut
from relay.util.node_ids import NodeId
from relay.wire import internode, kinds
from relay.wire.internode import QueueRequest
from relay.wire.message import Message, Sender

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queues import Queues
    from relay.interfaces import IQueueRouting

PROXY_GRACE_S: Final = 30.0
"""How many seconds to keep the session proxies of a node that has become unreachable, unless a lease is longer."""


class QueueLeader:
    """Executes the queue requests that other nodes forward to this node because it is the queue's leader."""

    def __init__(
        self,
        hub: Hub,
        nodes: IQueueRouting,
        queues: Queues,
        describe_outage: Callable[[str, str], str] = lambda realm, queue: "",
    ) -> None:
        self._describe_outage = describe_outage
        """Returns why this node cannot use the store of a queue, or "" if no such problem is known."""
        self._hub = hub
        self._nodes = nodes
        self._queues = queues
        self._proxies: dict[str, RemoteSessionProxy] = {}
        """Proxies by session ID."""
        self._broken = BrokenPipelines(hub.wheel)

    def handle_request(self, node: NodeId, realm: str, request: QueueRequest, message: Message) -> None:
        """Handle a queue request or session state change that ``node`` has forwarded."""
        sender = message.sender
        session = "" if sender is None else sender.session
        if request.what != internode.FRAME:
            self._handle_notice(node, session, realm, request, message)
            return
        if message.kind == kinds.PUSH:
            self._put(node, session, realm, request, message)
            return

        try:
            self._check_leadership(realm, request.queue)
            if message.kind == kinds.RENEW:
                self._check_freshness(realm, request.queue)
            if message.kind == kinds.QUEUE_KIND:
                temporary = RemoteSessionProxy(self._hub, self._nodes, node, realm, sender)
                self._queues.admin.execute(temporary, message, request.queue)
            else:
                proxy = self._proxy_for(node, realm, sender)
                try:
                    if message.kind == kinds.CONSUME:
                        self._consume(proxy, node, request, message)
                    else:
                        self._queues.handlers[message.kind](proxy, message)
                finally:
                    self._release(proxy)
        except errors.RelayError as error:
            self._refuse(node, session, message.seq, error)

    def _handle_notice(self, node: NodeId, session: str, realm: str, request: QueueRequest, message: Message) -> None:
        """Handle a request that is not a client's frame."""
        holders = self._queues.registry.holders
        assert holders is not None
        if request.what in (internode.HOLDS_JOB, internode.ROLL_CALL):
            holders.answer(node, realm, request, message.seq)
        elif request.what == internode.LONGEST_LEASE:
            holders.lease_announced(node, request.key_s)
        elif request.what == internode.DEPARTING:
            holders.departure_announced(node)
        else:
            self._handle_state_change(node, session, request, message.name)

    def _handle_state_change(self, node: NodeId, session_id: str, request: QueueRequest, queue: str) -> None:
        proxy = self._proxies.get(session_id)
        if proxy is None or proxy.node != node:
            return  # the session consumes nothing here, or has migrated away from that node

        if request.what == internode.LEFT:
            self._queues.hosted.excuse_settled(proxy, queue, request.held)
            self._queues.hosted.remove_consumer(proxy, queue, "its consumer has left")
            self._release(proxy)
        else:
            self._update_state(proxy, request.what)

    def _check_leadership(self, realm: str, queue: str) -> None:
        if not self._nodes.leads(realm, queue):
            raise errors.Unavailable(self._describe_outage(realm, queue) or "this node does not lead the queue")

    def _check_freshness(self, realm: str, name: str) -> None:
        """Raise ``Unavailable`` if this node may have been replaced. The session's node then repeats the request."""
        registry = self._queues.registry
        queue = registry.find(realm, name)
        assert registry.freshness is not None
        if queue is not None and not registry.freshness.check(queue):
            raise errors.Unavailable("this node may no longer lead the queue; try again")

    def _consume(self, session: RemoteSessionProxy, node: NodeId, request: QueueRequest, message: Message) -> None:
        session.peer = None if request.away else CONNECTED
        if request.is_external:
            session.is_in_process = False
        if request.plugin_name:
            session.update_labels(session.user, request.plugin_name)
        if session.node != node:
            # The session seems to have migrated, but this may be a delayed request from its old node. In that case,
            # UNCONSUME makes the node that really has the session register its consumers again.
            for name in list(self._queues.hosted.sessions.get(session, ())):
                session.send(Message(kinds.UNCONSUME, name))
            session.node = node
        if request.anew:
            refuse = partial(self._refuse, node, session.id, message.seq)
            self._queues.hosted.register_consumer(
                session, message, request.held, refuse, request.doubtful, request.delivery_counts
            )
        else:
            self._queues.hosted.consume(session, message)

    def handed_over(self) -> None:
        """Drop the session proxies that have no consumers left. Call this after handing queues to another leader."""
        for proxy in list(self._proxies.values()):
            self._release(proxy)

    def _release(self, session: RemoteSessionProxy) -> None:
        if not self._queues.hosted.consumes(session):
            if session.end_timer is not None:
                session.end_timer.cancel()
                session.end_timer = None  # Its function refers to the session.
            self._proxies.pop(session.id, None)

    def lost(self, node: NodeId) -> None:
        """Handle the loss of a node or its link. Its session proxies end unless they are used again in time."""
        registry = self._queues.registry
        assert registry.holders is not None
        if not registry.holders.has_departed(node):
            registry.crash_guard.evidence.note_crash()

        proxies = [proxy for proxy in self._proxies.values() if proxy.node == node and proxy.end_timer is None]
        self._queues.hosted.suspect_jobs([proxy for proxy in proxies if proxy.is_in_process])
        for proxy in proxies:
            proxy.peer = None
            if not proxy.is_in_process:
                self._queues.hosted.excuse_jobs(proxy)
            self._update_state(proxy, internode.CUT)
            end = partial(self._update_state, proxy, internode.ENDED)
            proxy.end_timer = self._hub.wheel.call_later(self._grace_s(proxy), end)

    def _grace_s(self, session: RemoteSessionProxy) -> float:
        """Return how long to keep an unreachable session. Its jobs cannot be cancelled until it has ended."""
        consumers = self._queues.hosted.sessions.get(session, {}).values()
        return max([PROXY_GRACE_S, *(consumer.lease_s for consumer in consumers if consumer.held)])

    def _proxy_for(self, node: NodeId, realm: str, sender: Sender | None) -> RemoteSessionProxy:
        assert sender is not None  # Only requests about a whole queue come from no session.
        proxy = self._proxies.get(sender.session)
        if proxy is None:
            proxy = self._proxies[sender.session] = RemoteSessionProxy(self._hub, self._nodes, node, realm, sender)
        elif proxy.end_timer is not None:
            proxy.end_timer.cancel()
            proxy.end_timer = None
            self._update_state(proxy, internode.BACK)

        # The session may have been bound to another user.
        proxy.update_labels(sender.user, proxy.identity.plugin_name)
        return proxy

    def _update_state(self, session: RemoteSessionProxy, change: int) -> None:
        queues = self._queues.hosted
        if change == internode.AWAY:
            session.peer = None
        elif change == internode.BACK:
            session.peer = CONNECTED
            queues.resumed(session)
        elif change == internode.DISMISSED:
            queues.dismissed(session)
        elif change == internode.CUT:
            queues.on_abrupt_disconnect(session)
        elif change == internode.ENDED:
            session.ended = True
            queues.ended(session)
            self._release(session)

    def _put(self, node: NodeId, session: str, realm: str, request: QueueRequest, message: Message) -> None:
        number = message.seq
        pipeline = (node, realm, request.queue)

        def failed(error: errors.RelayError) -> None:
            if isinstance(error, errors.Unavailable):  # the sender will retry it
                self._broken.add(pipeline)
            self._refuse(node, session, number, error)

        def done(put: QueuePut) -> None:
            if put.error is not None:
                failed(put.error)
                return
            fields = {kinds.OFFSET: put.number}
            if put.repeated:
                fields[kinds.REPEATED] = True
            self._nodes.tell(node, session, Message(kinds.REPLY, seq=number, fields=fields))

        try:
            self._check_leadership(realm, request.queue)
            # Race with a retry: puts that were in flight when an earlier one failed must not be stored before it.
            if not self._broken.admit(pipeline, request.pipelined):
                raise errors.Unavailable("an earlier message to the queue has to be stored first")
            self._queues.puts.store(
                realm,
                request.queue,
                message,
                message.sender,
                request.key,
                done,
                request.key_s,
                metered=request.metered,
                follows=request.follows,
            )
        except errors.RelayError as error:
            failed(error)

    def _refuse(self, node: NodeId, session: str, number: int, error: errors.RelayError) -> None:
        self._nodes.tell(node, session, error_message(error, number))
