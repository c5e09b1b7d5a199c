"""Sends a push with the rule ``inbox: away`` to a user who appears to be connected.

A node knows where a user has sessions, but not whether they are connected and their protocols can carry the
message. It therefore tries them first, and stores the message if none has received it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from relay import errors
from relay.core.hub import FORWARDED_FLAGS
from relay.core.internode.outbound import (
    EMPTY_TALLY,
    able_to_receive,
    make_reply_callback,
    needs_counts,
    resolve_receivers,
    target_of,
)
from relay.core.queues.enqueue import AT_LEAST_ONCE
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.queues.queues import Queues
    from relay.core.sessions.session import Session
    from relay.wire.internode import DeliveryTally


def push_or_store(hub: Hub, queues: Queues, session: Session, message: Message) -> None:
    """Deliver ``message`` to its user's sessions, or else to the user's inbox, and reply. Raises ``RelayError``."""
    fields = message.fields
    assert fields is not None
    forwarded = hub.forwarded_fields(fields, by=session)
    flags = message.flags & FORWARDED_FLAGS
    outgoing = Message(kinds.PUSH, message.name, message.body, message.codec, flags, 0, forwarded, session.sender)
    skip = session if message.flags & kinds.NO_ECHO else None

    addressed = able_to_receive(resolve_receivers(session, fields, "push", message.name), outgoing)
    if session.budget_owner is not None:
        hub.budgets.charge_backlogs(hub.budgets.name_for(session), addressed, outgoing)
    reached = hub.deliver(outgoing, addressed, skip)
    is_handled = bool(reached) or skip in addressed
    reply = make_reply_callback(session, message, len(addressed), reached)

    def store_if_missed(tally: DeliveryTally) -> None:
        # A node that has not answered may have delivered the message, so storing it risks a duplicate.
        is_left_to_sender = tally.unsure and not queues.puts.stores_unconfirmed(message)
        if tally.reached or is_left_to_sender or tally.error is not None:
            reply(tally)
            return
        try:
            queues.push(session, msgspec.structs.replace(message, fields={**fields, kinds.LEVEL: AT_LEAST_ONCE}))
        except errors.RelayError as error:
            hub.send_error(session, message, error)

    target = target_of(session, message, "push")
    if not addressed and kinds.LEVEL not in fields:
        # One process has all of the user's sessions (see ``look_up_level``), so it can tell whether the user is away.
        target = msgspec.structs.replace(target, needs_connection=True)
    finish = reply if is_handled else store_if_missed
    done = finish if message.seq or not is_handled else None
    count = not is_handled or needs_counts(session, message, target)
    peers = hub.remote_nodes
    if peers is None or not peers.send_message(session.realm.name, target, outgoing, session, done, count=count):
        finish(EMPTY_TALLY)
