"""Sessions, subscriptions and registrations of a realm, as WAMP's clients see them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.core.realm import Channel, Procedure
from relay.dialects.wamp.dealer import POLICIES
from relay.dialects.wamp.match_table import PREFIX, WILDCARD
from relay.dialects.wamp.session_procedures import iso
from relay.dialects.wamp.uris import EXACT, number, uri_of
from relay.wire import names

if TYPE_CHECKING:
    from relay.core.realm import Realm
    from relay.core.sessions.session import Session

INVOKE: Final = {policy: word for word, policy in POLICIES.items()}
"""WAMP's words for the policies that it has."""

Answer = Any
"""Whatever JSON can carry."""


class MetaObject(msgspec.Struct):
    """A subscription or a registration: ``what`` the core has, for names that begin with ``prefix``. Who has it is
    looked up when somebody asks, as there may be many."""

    id: int
    match: str
    uri: str
    what: Channel | Procedure
    prefix: str

    @property
    def sessions(self) -> list[Session]:
        """Whose it is."""
        if isinstance(self.what, Procedure):
            return [each.session for each in self.what.providers]
        return [session for session, each in self.what.members.items() if self.prefix in each.prefixes]


def thing_of(what: Channel | Procedure, prefix: str = "") -> MetaObject:
    """As clients name it; ``prefix``: how the names begin that it is about."""
    match, uri = uri_and_match(what.name, prefix)
    return MetaObject(number(f"{match} {uri}"), match, uri, what, prefix)


def registrations(realm: Realm) -> dict[int, MetaObject]:
    """All procedures with their callees, by id."""
    found = (thing_of(each, each.prefix) for each in realm.procedures.values())
    return {each.id: each for each in found}


def subscriptions(realm: Realm) -> dict[int, MetaObject]:
    """All topics with their subscribers, by id."""
    found = {}
    for channel in realm.channels.values():
        members = channel.members.values() if channel.pattern else ()
        for prefix in {prefix for each in members for prefix in each.prefixes} or {""}:
            thing = thing_of(channel, prefix)
            found[thing.id] = thing
    return found


def about(thing: MetaObject) -> Answer:
    """What clients may know of it."""
    what, more = thing.what, {}
    if isinstance(what, Procedure):
        since_ms = min((each.since_ms for each in what.providers), default=0)
        more = {"invoke": INVOKE.get(what.policy, what.policy)}
    else:
        since_ms = min((each.since for each in what.members.values() if thing.prefix in each.prefixes), default=0)
    return {"id": thing.id, "created": iso(since_ms), "uri": thing.uri, "match": thing.match, **more}


def session_details(session: Session) -> Answer:
    """What others may know of a session."""
    return {
        "session": number(session.id), "authid": session.user, "authrole": session.identity.known_as,
        "authmethod": session.identity.method, "authprovider": "relay", "authextra": session.identity.extra or {},
        "transport": {"type": session.peer.transport if session.peer is not None else "detached"},
    }  # fmt: skip


def sessions_of(realm: Realm, roles: Iterable[str] | None = None) -> list[Session]:
    """Those of the realm with one of these roles; None: all."""
    wanted = None if roles is None else set(roles)
    return [each for each in realm.sessions if wanted is None or each.identity.known_as in wanted]


def uri_and_match(name: str, prefix: str) -> tuple[str, str]:
    """How WAMP says a name or pattern of relay's."""
    if prefix:
        return PREFIX, uri_of(prefix)
    if name == "**" or name.endswith(".**"):
        return PREFIX, uri_of(name[:-2])
    if names.is_pattern(name):
        return WILDCARD, ".".join("" if each == "*" else uri_of(each) for each in name.split("."))
    return EXACT, uri_of(name)
