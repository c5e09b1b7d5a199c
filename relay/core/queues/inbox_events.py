"""Reports messages that are stored for an offline user, so that the application can send a mobile notification.

A user is offline unless one of their clients gives a receipt after the message has been stored. The sender's process
asks for it, and the sender's acknowledgement waits for the result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred, gatherResults, succeed

from relay.core.internode.outbound import EMPTY_TALLY, able_to_receive
from relay.core.lifecycle_events import OFFLINE_MESSAGE, InboxMessage, LifecycleEvent, with_current_trace
from relay.core.outbox_confirmation import Confirmation, confirm, derive_id
from relay.core.queues.registry import INBOX
from relay.wire import kinds
from relay.wire.internode import USER, DeliveryTally, Target
from relay.wire.message import Message, Sender

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.interfaces.records import QueuePut

TEXT_BYTES_MAX: Final = 4096
INBOX_PREFIX: Final = f"{INBOX}."


def count_local_receipts(hub: Hub, realm_name: str, user: str, push: Message) -> Deferred[int]:
    """Ask the user's clients in this process that could get ``push`` for a receipt, and count those that give one."""
    realm = hub.realms.get(realm_name)
    sessions = () if realm is None else able_to_receive(realm.users.get(user, ()), push)
    return gatherResults([hub.receipts.ask(session) for session in sessions]).addCallback(sum)


def report_if_offline(hub: Hub, message: Message, sender: Sender | None, put: QueuePut) -> Confirmation | None:
    """Emit ``offline_message`` if ``put`` has stored ``message`` in the inbox of a user who is offline.

    Returns:
        What the sender's acknowledgement must wait for, if anything.
    """
    store_event = hub.store_lifecycle_event
    if store_event is None or put.error is not None or not put.queue.startswith(INBOX_PREFIX):
        return None

    user = put.queue.removeprefix(INBOX_PREFIX)
    event = with_current_trace(_describe(hub, user, message, sender, put))
    # Only a message with an idempotency key can be repeated by its sender.
    event_id = derive_id(put.realm, user, put.number, put.key) if put.key else ""
    is_repeated = put.repeated and bool(put.key)

    def store_if_offline(receipt_counts: list[int]) -> Confirmation:
        if any(receipt_counts):
            return succeed(None)
        return confirm(store_event(event, event_id, is_repeated), hub.wheel)

    counts = [
        count_local_receipts(hub, put.realm, user, message),
        _count_remote_receipts(hub, put.realm, user, message.name),
    ]
    return gatherResults(counts).addCallback(store_if_offline)


def _describe(hub: Hub, user: str, message: Message, sender: Sender | None, put: QueuePut) -> LifecycleEvent:
    text = ""
    is_plain_text = message.codec in (kinds.TEXT, kinds.JSON) and not message.get(kinds.FILTERS)
    if is_plain_text and len(message.body) <= TEXT_BYTES_MAX:
        text = str(message.body, "utf-8", "replace")
    now_ms = int(hub.unix_time() * 1000)
    due_ms = message.get(kinds.DELIVER_AT, 0)
    summary = InboxMessage(
        name=message.name,
        offset=put.number,
        from_user="" if sender is None else sender.user,
        text=text,
        deliver_at=due_ms if due_ms > now_ms else 0,
    )
    return LifecycleEvent(OFFLINE_MESSAGE, put.realm, now_ms, user=user, message=summary)


def _count_remote_receipts(hub: Hub, realm: str, user: str, name: str) -> Deferred[int]:
    """Like ``count_local_receipts``, for the other processes. One that does not answer has no receipts."""
    counted: Deferred[DeliveryTally] = Deferred()
    peers = hub.remote_nodes
    target = Target(USER, user, only_receipts=True)
    if peers is None or not peers.send_message(realm, target, Message(kinds.PUSH, name), None, counted.callback):
        counted.callback(EMPTY_TALLY)
    return counted.addCallback(lambda tally: tally.reached)
