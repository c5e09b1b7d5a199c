"""Converts sessions, subscriptions and registrations to the form that the WAMP meta API reports."""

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
from relay.wire.audience import authid_of

if TYPE_CHECKING:
    from relay.core.realm import Realm
    from relay.core.sessions.session import Session

INVOKE: Final = {policy: word for word, policy in POLICIES.items()}
"""Maps relay's provider policies to WAMP's invocation policies."""

Answer = Any
"""Any JSON-compatible value."""


class MetaObject(msgspec.Struct):
    """A WAMP subscription or registration.

    Its sessions are looked up on demand, because there may be many.

    Attributes:
        what: The underlying channel or procedure.
        prefix: The name prefix for a WAMP prefix match, or "".
    """

    id: int
    match: str
    uri: str
    what: Channel | Procedure
    prefix: str

    @property
    def sessions(self) -> list[Session]:
        """The subscribers or callees."""
        if isinstance(self.what, Procedure):
            return [each.session for each in self.what.providers]
        return [session for session, each in self.what.members.items() if self.prefix in each.prefixes]


def thing_of(what: Channel | Procedure, prefix: str = "") -> MetaObject:
    """Return the WAMP subscription or registration for a channel or procedure, with an optional name ``prefix``."""
    match, uri = uri_and_match(what.name, prefix)
    return MetaObject(number(f"{match} {uri}"), match, uri, what, prefix)


def registrations(realm: Realm) -> dict[int, MetaObject]:
    """Return a realm's registrations by ID."""
    found = (thing_of(each, each.prefix) for each in realm.procedures.values())
    return {each.id: each for each in found}


def subscriptions(realm: Realm) -> dict[int, MetaObject]:
    """Return a realm's subscriptions by ID."""
    found = {}
    for channel in realm.channels.values():
        members = channel.members.values() if channel.pattern else ()
        for prefix in {prefix for each in members for prefix in each.prefixes} or {""}:
            thing = thing_of(channel, prefix)
            found[thing.id] = thing
    return found


def about(thing: MetaObject) -> Answer:
    """Return the details of a subscription or registration, as its ``get`` meta procedure reports them."""
    what, more = thing.what, {}
    if isinstance(what, Procedure):
        since_ms = min((each.since_ms for each in what.providers), default=0)
        more = {"invoke": INVOKE.get(what.policy, what.policy)}
    else:
        since_ms = min((each.since for each in what.members.values() if thing.prefix in each.prefixes), default=0)
    return {"id": thing.id, "created": iso(since_ms), "uri": thing.uri, "match": thing.match, **more}


def session_details(session: Session) -> Answer:
    """Return the details of a session, as ``wamp.session.get`` reports them."""
    return {
        "session": number(session.id), "authid": authid_of(session.user, session.id),
        "authrole": session.identity.known_as,
        "authmethod": session.identity.method, "authprovider": "relay", "authextra": session.identity.extra or {},
        "transport": {"type": session.peer.transport if session.peer is not None else "detached"},
    }  # fmt: skip


def sessions_of(realm: Realm, roles: Iterable[str] | None = None) -> list[Session]:
    """Return a realm's sessions, optionally only those with one of ``roles``."""
    wanted = None if roles is None else set(roles)
    return [each for each in realm.sessions if wanted is None or each.identity.known_as in wanted]


def uri_and_match(name: str, prefix: str) -> tuple[str, str]:
    """Convert a relay name or pattern to a WAMP (match policy, URI) pair."""
    if prefix:
        return PREFIX, uri_of(prefix)
    if name == "**" or name.endswith(".**"):
        return PREFIX, uri_of(name[:-2])
    if names.is_pattern(name):
        return WILDCARD, ".".join("" if each == "*" else uri_of(each) for each in name.split("."))
    return EXACT, uri_of(name)
