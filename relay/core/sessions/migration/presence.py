"""Who watches a channel, and has moved: its list is the one of its new node from now on.

    what it was told where it was (``seen``) ─┐
    who is there, as the new node knows it ───┴─▶ ``joined`` and ``left`` for what differs

Mostly nothing differs: what nodes tell meanwhile comes to it on its way. A node that has no link to one of both places
is why, or one that has died. The new node learns who is there before any node marks the moment (``prepare``): so it
knows who only moves, and can tell who has left when a node dies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from relay.wire import kinds
from relay.wire.handshake import Member, Members, read, write
from relay.wire.senders import sender_of

if TYPE_CHECKING:
    from relay.core.channels.presence import Others
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

Known = dict[str, Member]
"""Members by what lists, ``joined`` and ``left`` call them."""
NOT_YET: Final = "not yet"
"""What the new node says instead of ``linked`` until it is prepared."""
SEEN_BYTES_MAX: Final = 131_072
"""Lists that take more are not told to the new node."""


def linked(moves: MigrationManager) -> str:
    """This node and those whose members it knows; on another node the same text, where both see the same."""
    elsewhere = moves.elsewhere
    known = (each.node for each in elsewhere.others() if each.bit and not each.unlisted)
    return " ".join(map(str, sorted((elsewhere.node, *known))))


def apart(moves: MigrationManager, theirs: str) -> bool:
    """Whether a node that is ``linked`` as it says may know of other members than this one."""
    return theirs != linked(moves) or any(each.unlisted or not each.bit for each in moves.elsewhere.others())


def prepare(moves: MigrationManager, session: Session, then: Callable[[], object]) -> None:
    """``then()`` when this node knows who is in the channels that a session watches which is about to come."""
    realm, listing = session.realm, moves.listing
    missing: set[str] = set()

    def known(name: str) -> None:
        missing.remove(name)
        if not missing:
            then()

    def heard(name: str, others: Others, unsure: int) -> None:
        for each in listing.pop((realm.name, name)):
            each()

    asked = []
    for name in _watched(session):
        if (realm.name, name) not in listing:
            if len(session.subscriptions[name].channel.watchers or ()) > 1:
                continue
            listing[realm.name, name] = []
            asked.append(name)
        missing.add(name)
        listing[realm.name, name].append(partial(known, name))
    if not missing:
        then()
    for name in asked:
        ask = partial(moves.router.presence.ask_others, realm, name, True, partial(heard, name), watch=True)
        moves.elsewhere.when_told(ask)


def seen(moves: MigrationManager, session: Session) -> dict[str, Members]:
    """The members that a session which is about to leave was told of, by channel."""
    elsewhere, presence = moves.elsewhere, moves.router.presence
    found: dict[str, Members] = {}
    room = SEEN_BYTES_MAX
    for name in _watched(session):
        members = presence.members(session.realm, name, True, elsewhere.members(session.realm.name, name))
        room -= len(msgspec.json.encode(members))
        if room < 0:
            break
        found[name] = members
    return found


def known(seen: dict[str, Members], own: Iterable[Message]) -> dict[str, Known]:
    """The same by their keys, as a session has it that was told its ``own`` messages, too, on its way. Without lists
    that are not whole: they never say who is not in them."""
    found = {name: _by_key(each) for name, each in seen.items() if each.count == len(each.members)}
    for message in own:
        if message.kind in (kinds.JOINED, kinds.LEFT) and message.name in found:
            member = read(message, Member)
            found[message.name].pop(member.key, None)
            if message.kind == kinds.JOINED:
                found[message.name][member.key] = member
    return found


def compare(moves: MigrationManager, session: Session, before: dict[str, Known]) -> None:
    """Tell a session which has come what it does not know of the channels that it was told of ``before``."""
    for name, members in before.items():
        moves.comparing[session] += 1
        heard = partial(_heard, moves, session, name, members)
        moves.router.presence.ask_others(session.realm, name, True, heard, watch=True)


def _heard(moves: MigrationManager, session: Session, name: str, before: Known, others: Others, unsure: int) -> None:
    moves.comparing[session] -= 1
    if not moves.comparing[session]:
        del moves.comparing[session]
    subscription = session.subscriptions.get(name)
    if subscription is None or not subscription.options.presence:
        return
    now = moves.router.presence.members(session.realm, name, True, others())
    if now.count != len(now.members):
        return
    there = _by_key(now)
    for kind, some, but in ((kinds.LEFT, before, there), (kinds.JOINED, there, before)):
        for key, member in some.items():
            if key not in but and key != subscription.id:
                told = write(kind, member, 0, name)
                told.sender = sender_of(session.realm.name, member.user, member.session, member.device)
                moves.hub.deliver(told, (session,))


def _by_key(found: Members) -> Known:
    return {each.key: each for each in found.members}


def _watched(session: Session) -> list[str]:
    """The channels whose members it is told of by name."""
    return [name for name, each in session.subscriptions.items() if each.options.presence and not each.channel.pattern]
