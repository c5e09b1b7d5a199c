"""Reports messages that are stored for an offline user, so that the application can send a mobile notification."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, succeed

from relay.core.internode.outbound import has_connected_receiver
from relay.core.lifecycle_events import OFFLINE_MESSAGE, InboxMessage, LifecycleEvent, with_current_trace
from relay.core.outbox_confirmation import Confirmation, confirm, derive_id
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


def report_if_offline(hub: Hub, user: str, message: Message, put: QueuePut) -> Confirmation | None:
    """Emit ``offline_message`` if ``put`` has stored a message for a user who cannot be reached.

    Returns:
        What the sender's acknowledgement must wait for, if anything.
    """
    store_event = hub.store_lifecycle_event
    is_reportable = put.error is None and (store_event is not None or not put.repeated)
    if hub.on_lifecycle_event is None or not is_reportable or has_local_receiver(hub, put.realm, user, message):
        return None

    event = with_current_trace(_describe(user, message, put))
    is_absent = _is_absent_elsewhere(hub, put.realm, user, message)
    if store_event is None:
        is_absent.addCallback(_emit_if_absent, hub, event)
        return None

    # Only a message with an idempotency key can be repeated.
    event_id = derive_id(put.realm, user, put.number, put.key) if put.key else ""

    def store_if_absent(is_absent: bool) -> Deferred[None] | None:
        return store_event(event, event_id, put.repeated) if is_absent else None

    return confirm(is_absent.addCallback(store_if_absent), hub.wheel)


def _describe(user: str, message: Message, put: QueuePut) -> LifecycleEvent:
    text = ""
    is_plain_text = message.codec in (kinds.TEXT, kinds.JSON) and not message.get(kinds.FILTERS)
    if is_plain_text and len(message.body) <= TEXT_BYTES_MAX:
        text = str(message.body, "utf-8", "replace")
    from_user = "" if message.sender is None else message.sender.user
    summary = InboxMessage(name=message.name, offset=put.number, from_user=from_user, text=text, deliver_at=put.due_ms)
    return LifecycleEvent(OFFLINE_MESSAGE, put.realm, put.at_ms, user=user, message=summary)


def _emit_if_absent(is_absent: bool, hub: Hub, event: LifecycleEvent) -> None:
    if is_absent and hub.on_lifecycle_event is not None:
        hub.on_lifecycle_event(event)


def _is_absent_elsewhere(hub: Hub, realm: str, user: str, push: Message) -> Deferred[bool]:
    """Find out whether no other process has a session of the user that can receive ``push``."""
    if hub.remote_nodes is None:
        return succeed(True)
    located = hub.remote_nodes.locate(realm, Target(USER, user))
    counted = located.addCallback(lambda hosts: count_remote_receivers(hub, realm, user, push, hosts.known))
    # A node that rejects the question is assumed to have a receiver.
    return counted.addCallback(lambda tally: not tally.addressed and tally.error is None)
