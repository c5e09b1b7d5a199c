"""Reports messages that are stored for an offline user, so that the application can send a mobile notification."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay.core.internode.peers import Hosts
from relay.core.lifecycle_events import OFFLINE_MESSAGE, InboxMessage, LifecycleEvent, with_current_trace
from relay.wire import kinds
from relay.wire.internode import USER, Target

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.interfaces.records import QueuePut
    from relay.wire.message import Message

TEXT_BYTES_MAX: Final = 4096


def is_user_reachable(hub: Hub, realm_name: str, user: str) -> bool:
    """Return whether the user has a connection to this node, or is known to have a session on another one."""
    realm = hub.realms.get(realm_name)
    if realm is not None and any(session.peer is not None for session in realm.users.get(user, ())):
        return True
    return hub.remote_nodes is not None and bool(hub.remote_nodes.find_known(realm_name, Target(USER, user)))


def report_if_offline(hub: Hub, user: str, message: Message, put: QueuePut) -> None:
    """Emit ``offline_message`` if ``put`` has stored a new message for a user who cannot be reached."""
    is_new = put.error is None and not put.repeated
    if hub.on_lifecycle_event is None or not is_new or is_user_reachable(hub, put.realm, user):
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
        located.addCallback(_report_if_absent, hub, with_current_trace(event))


def _report_if_absent(hosts: Hosts, hub: Hub, event: LifecycleEvent) -> None:
    if not hosts.known and hub.on_lifecycle_event is not None:
        hub.on_lifecycle_event(event)
