"""The core and the other nodes: what they are told, and how their part of an answer is added to ours.

    router, channels, presence ── ``Hub.elsewhere`` (``IElsewhere``) ──▶ other nodes
    other nodes ── ``relay.core.internode.inbound`` (``IHere``) ──▶ the sessions, channels and users of this node

What came from another node is sent on only when the one session that it is for has just moved.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.hub import FORWARDED_FLAGS, FORWARDED_IN_EVENTS
from relay.core.permissions import Rule
from relay.wire import internode, kinds
from relay.wire.audience import Audience
from relay.wire.internode import DeliveryTally, Done, Target
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.permissions import Action
    from relay.core.realm import Realm
    from relay.core.sessions.session import Session

STORED: Final = FORWARDED_IN_EVENTS | {kinds.IDEMPOTENCY_KEY}
STORED_FLAGS: Final = FORWARDED_FLAGS | kinds.NO_ECHO | kinds.RETAINED
"""What a history looks at."""
TO_HISTORIES: Final = Target(internode.KEPT)
NOBODY: Final = DeliveryTally()
"""No other node was concerned."""
NOBODY_THERE: Final = "the target user or session is not connected"


def answer_with(
    session: Session, message: Message, addressed: int | None, reached: int, fields: Fields | None = None
) -> Callable[[DeliveryTally], None]:
    """Answers ``message`` when the other nodes have counted. ``addressed`` None: a publication, which reaches who is
    there; ``fields``: what the reply says beside the numbers."""

    def answer(tally: DeliveryTally) -> None:
        hub = session.hub
        if tally.error is not None and not reached + tally.reached:
            hub.refuse(session, message, tally.error)
            return
        found: Fields = {kinds.REACHED: reached + tally.reached}
        if addressed is not None:
            found[kinds.ADDRESSED] = addressed + tally.addressed
            if not (found[kinds.ADDRESSED] or tally.unsure or kinds.ALL in (message.fields or ())):
                hub.refuse(session, message, errors.NoReceiver(NOBODY_THERE))
                return
        if tally.unsure:
            found[kinds.UNSURE] = tally.unsure
        hub.answer(session, message.seq, found if fields is None else found | fields)

    return answer


def target_of(session: Session, message: Message, action: Action) -> Target:
    """Where on other nodes a push or pull of ``session`` goes, from its fields. ``action``: what it must be allowed."""
    wanted = message.get(kinds.SESSION)
    if wanted is not None:
        identity = session.identity
        may: tuple[str, ...] = getattr(identity.permissions.permit, action)
        return Target(internode.SESSION, wanted, None, identity.user, may)
    return Target(internode.USER, message.get(kinds.USER), message.get(kinds.DEVICE))


def targets(session: Session, fields: Fields, action: Action) -> list[Session]:
    """The sessions that a push or pull to a ``session`` or ``user`` (and ``device``) addresses, the newest first.

    ``action``: what the sender has to be allowed. Raises ``Denied`` when he is not.
    """
    realm = session.realm
    rule = session.identity.permissions.rule(action)
    wanted = fields.get(kinds.SESSION)
    if wanted is not None:
        target = session.hub.sessions.get(wanted)
        if target is None or target.realm is not realm:
            if not rule.allows_user(wanted):
                raise errors.Denied(f"no permission `{action}` for session {wanted}")
            return []
        if not rule.allows_user(target.user or target.id):
            raise errors.Denied(f"no permission `{action}` for session {wanted}")
        return [target]
    user = fields[kinds.USER]
    if not (rule.all or rule.allows_user(user)):
        raise errors.Denied(f"no permission `{action}` for user {user}")
    sessions = realm.users.get(user)
    if sessions is None:
        return []
    device = fields.get(kinds.DEVICE)
    newest_first = list(reversed(sessions))
    return newest_first if device is None else [each for each in newest_first if each.device == device]


def addressed(hub: Hub, realm: Realm, target: Target) -> list[Session]:
    """The sessions here that another node means, the newest first. Raises ``Denied`` when its client may not."""
    if target.what == internode.SESSION:
        session = hub.sessions.get(target.name)
        if session is not None and session.realm is not realm:
            session = None
        user = (session.user if session is not None else "") or target.name
        if not Rule(target.may, target.user).allows_user(user):
            raise errors.Denied(f"no permission `push` for session {target.name}")
        return [] if session is None else [session]
    if target.what != internode.USER:
        raise errors.Unsupported(f"target {target.what} of another node")
    sessions = list(reversed(realm.users.get(target.name, ())))
    return sessions if target.device is None else [each for each in sessions if each.device == target.device]


def age_of(session: Session) -> str:
    """When a session began, and its id: of two the larger text is the younger one, for whoever compares them."""
    return f"{session.started_at:017.6f} {session.id}"


def publish_elsewhere(
    hub: Hub, realm: str, event: Message, message: Message, kept: bool, publisher: Session | None, done: Done | None
) -> int:
    """Have other nodes deliver a publication; how many, as ``IElsewhere`` says. ``message``: what was asked for.

    One to a channel with history (``kept``) goes to every node, as it came: each stores it under an offset of its own.
    """
    assert hub.elsewhere is not None
    audience = None
    if event.fields is not None and kinds.AUDIENCE in event.fields:
        audience = event.fields[kinds.AUDIENCE]
        if not isinstance(audience, Audience):
            return 0  # a function of this process chooses the receivers: nobody whom it may leave out gets it
    if not kept:
        if audience is None:
            return hub.elsewhere.publish(realm, event, publisher, done)
        return hub.elsewhere.tell(
            realm, Target(internode.CHOSEN, event.name, audience=audience), event, publisher, done
        )
    fields = None
    if message.fields is not None:
        fields = {number: value for number, value in message.fields.items() if number in STORED}
    copy = Message(
        kinds.PUBLISH, message.name, message.body, message.codec, message.flags & STORED_FLAGS, 0, fields or None,
        event.sender,
    )  # fmt: skip
    target = TO_HISTORIES if audience is None else Target(internode.KEPT, audience=audience)
    return hub.elsewhere.tell(realm, target, copy, publisher, done)


def take_commands(hub: Hub, realm: str, target: Target, data: bytes) -> bool:
    """A client has sent ``data`` for its session by another way than its connection; False: it has none here."""
    session = hub.sessions.get(target.name)
    if session is None or session.realm.name != realm or session.peer is None or session.peer.machine is None:
        return False
    return session.peer.machine.commanded(target.text, data)
