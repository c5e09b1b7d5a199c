"""Reports messages that are stored for an offline user, so that the application can send a mobile notification."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.core.internode.peers import Hosts
from relay.core.lifecycle_events import OFFLINE_MESSAGE, InboxMessage, LifecycleEvent, with_current_trace
from relay.wire import kinds
from relay.wire.internode import RECEIVERS, USER, DeliveryTally, Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.interfaces.records import QueuePut

TEXT_BYTES_MAX: Final = 4096


def is_user_reachable(hub: Hub, realm_name: str, user: str, push: Message) -> bool:
    """Return whether the user can receive ``push`` on this node, or is known to have a session on another one."""
    if _has_local_receiver(hub, realm_name, user, push):
        return True
    return hub.remote_nodes is not None and bool(hub.remote_nodes.find_known(realm_name, Target(USER, user)))


def _has_local_receiver(hub: Hub, realm_name: str, user: str, push: Message) -> bool:
    realm = hub.realms.get(realm_name)
    sessions = () if realm is None else realm.users.get(user, ())
    return any(session.peer is not None and session.can_receive(push) for session in sessions)


def report_if_offline(hub: Hub, user: str, message: Message, put: QueuePut) -> None:
    """Emit ``offline_message`` if ``put`` has stored a new message for a user who cannot be reached."""
    is_new = put.error is None and not put.repeated
    if hub.on_lifecycle_event is None or not is_new or _has_local_receiver(hub, put.realm, user, message):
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

    assert hub.remote_nodes is not None
    target = Target(RECEIVERS, event.user, node=hosts.known)
    question = Message(kinds.PUSH, message.name)
    if not hosts.known or not hub.remote_nodes.send_message(event.realm, target, question, None, report_if_none):
        report_if_none(DeliveryTally())
