"""Reports messages that are stored for an offline user, so that the application can send a mobile notification."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, succeed

from relay.core.internode.outbound import has_connected_receiver
from relay.core.internode.peers import Hosts
from relay.core.lifecycle_events import OFFLINE_MESSAGE, InboxMessage, LifecycleEvent, with_current_trace
from relay.wire import kinds
from relay.wire.internode import RECEIVERS, USER, DeliveryTally, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.interfaces.records import QueuePut
    from relay.util.node_ids import NodeMask

TEXT_BYTES_MAX: Final = 4096


def is_user_reachable(hub: Hub, realm_name: str, user: str, push: Message) -> bool:
    """Return whether the user can receive ``push`` on this node, or is known to have a session on another one."""
    if has_local_receiver(hub, realm_name, user, push):
        return True
    return hub.remote_nodes is not None and bool(hub.remote_nodes.find_known(realm_name, Target(USER, user)))


def has_local_receiver(hub: Hub, realm_name: str, user: str, push: Message) -> bool:
    """Return whether the user is connected to this process, with a protocol that can carry ``push``."""
    realm = hub.realms.get(realm_name)
    return realm is not None and has_connected_receiver(realm.users.get(user, ()), push)


def count_remote_receivers(hub: Hub, realm: str, user: str, push: Message, nodes: NodeMask) -> Deferred[DeliveryTally]:
    """Ask ``nodes`` what ``has_local_receiver`` returns there. The tally's ``addressed`` counts the true answers."""
    assert hub.remote_nodes is not None
    counted: Deferred[DeliveryTally] = Deferred()
    target = Target(RECEIVERS, user, node=nodes)
    if nodes and hub.remote_nodes.send_message(realm, target, Message(kinds.PUSH, push.name), None, counted.callback):
        return counted
    return succeed(DeliveryTally())


def report_if_offline(hub: Hub, user: str, message: Message, put: QueuePut) -> None:
    """Emit ``offline_message`` if ``put`` has stored a new message for a user who cannot be reached."""
    is_new = put.error is None and not put.repeated
    if hub.on_lifecycle_event is None or not is_new or has_local_receiver(hub, put.realm, user, message):
        return

    text = ""
    is_plain_text = message.codec in (kinds.TEXT, kinds.JSON) and not message.get(kinds.FILTERS)
    if is_plain_text and len(message.body) <= TEXT_BYTES_MAX:
        text = str(message.body, "utf-8", "replace")
    from_user = "" if message.sender is None else message.sender.user
    summary = InboxMessage(name=message.name, offset=put.number, from_user=from_user, text=text, deliver_at=put.due_ms)
    event = LifecycleEvent(OFFLINE_MESSAGE, put.realm, put.at_ms, user=user, message=summary)
    if hub.remote_nodes is None:
        hub.on_lifecycle_event(event)
    else:
        located = hub.remote_nodes.locate(put.realm, Target(USER, user))
        located.addCallback(_report_if_absent, hub, message, with_current_trace(event))


def _report_if_absent(hosts: Hosts, hub: Hub, message: Message, event: LifecycleEvent) -> None:
    """Emit ``event`` unless one of ``hosts`` has a session that can receive ``message``."""

    def report_if_none(tally: DeliveryTally) -> None:
        # A node of version 0.6 rejects the question, and is assumed to have a receiver.
        may_have_receiver = tally.addressed or tally.error is not None
        if not may_have_receiver and hub.on_lifecycle_event is not None:
            hub.on_lifecycle_event(event)

    count_remote_receivers(hub, event.realm, event.user, message, hosts.known).addCallback(report_if_none)
