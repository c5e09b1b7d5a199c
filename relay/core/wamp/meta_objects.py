"""Converts sessions, subscriptions and registrations to the form that the WAMP meta API reports.

A session's ``authmethod`` names the authenticator that accepted its login, such as ``wamp`` or ``procedure``, so it can
differ from the method in WELCOME. That stays because existing programs may rely on it. ``authextra`` never shows the
data that an auth webhook returned for another session.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from relay.core.realm import Channel, Procedure
from relay.dialects.wamp.dealer import POLICIES
from relay.dialects.wamp.protocol import WampProtocol
from relay.dialects.wamp.session_procedures import format_iso_time
from relay.dialects.wamp.session_state import WampSessionState
from relay.dialects.wamp.uris import ESCAPED, SPELLINGS, Spelling, entry_id_of, wamp_id_of
from relay.wire import names
from relay.wire.audience import authid_of
from relay.wire.control import STANDBY

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.realm import Realm
    from relay.core.sessions.session import Session

INVOKE: Final = {policy: word for word, policy in POLICIES.items()} | {STANDBY: "first"}
"""Maps relay's provider policies to WAMP's invocation policies."""

Answer = Any
"""Any JSON-compatible value."""
Kind = Literal["subscription", "registration"]


class ObjectSummary(msgspec.Struct, frozen=True):
    """The part of a subscription or registration that is in one process.

    Attributes:
        uri: Its URI in the escaped spelling.
        target_name: The channel or procedure, by which permissions are checked.
        invoke: The invocation policy of a registration, or "".
        prefix: The name prefix for a WAMP prefix match.
    """

    id: int
    match: str
    uri: str
    target_name: str
    created_ms: int
    invoke: str
    member_count: int
    prefix: str = ""

    def uri_in(self, spelling: Spelling) -> str:
        """Return the URI as a client with this spelling writes it."""
        return spelling.match_and_uri(self.target_name, self.prefix)[1]

    def matches(self, name: str) -> bool:
        """Return whether it covers the channel or procedure ``name``."""
        return names.matches(self.target_name, name) and name.startswith(self.prefix)


class SessionChange(msgspec.Struct, frozen=True, tag="session"):
    """A session has started or ended.

    Attributes:
        name: What a ``presence`` permission must cover: the session's user, or else its ID in relay.
        arguments: The arguments of the meta event, as JSON.
        crossbar_arguments: Those of ``on_join`` in Crossbar's form.
    """

    session: int
    has_started: bool
    name: str
    arguments: bytes
    crossbar_arguments: bytes = b""


class ObjectChange(msgspec.Struct, frozen=True, tag="object"):
    """A session has joined or left a subscription or registration.

    Attributes:
        is_only_member: Whether the object has no other members.
        summary: The object, if the session is its first member.
        is_migration: Whether the session only moves between processes, and remains a member.
    """

    session: int
    has_started: bool
    kind: Kind
    id: int
    target_name: str
    prefix: str
    is_only_member: bool
    summary: ObjectSummary | None
    is_migration: bool = False


Change = SessionChange | ObjectChange


class MetaObject(msgspec.Struct):
    """A WAMP subscription or registration.

    Its sessions are looked up on demand, because there may be many.

    Attributes:
        target: The underlying channel or procedure.
        prefix: The name prefix for a WAMP prefix match, or "".
    """

    id: int
    match: str
    uri: str
    target: Channel | Procedure
    prefix: str

    @property
    def sessions(self) -> list[Session]:
        """The subscribers or callees."""
        if isinstance(self.target, Procedure):
            return [provider.session for provider in self.target.providers]
        return [
            session for session, subscription in self.target.members.items() if self.prefix in subscription.prefixes
        ]


def meta_object_of(target: Channel | Procedure, prefix: str = "") -> MetaObject:
    """Return the WAMP subscription or registration for a channel or procedure, with an optional name ``prefix``."""
    match, uri = ESCAPED.match_and_uri(target.name, prefix)
    return MetaObject(entry_id_of(target.name, prefix), match, uri, target, prefix)


def registrations(realm: Realm) -> dict[int, MetaObject]:
    """Return a realm's registrations by ID."""
    meta_objects = (meta_object_of(procedure, procedure.prefix) for procedure in realm.procedures.values())
    return {meta_object.id: meta_object for meta_object in meta_objects}


def subscriptions(realm: Realm) -> dict[int, MetaObject]:
    """Return a realm's subscriptions by ID."""
    by_id = {}
    for channel in realm.channels.values():
        members = channel.members.values() if channel.is_pattern else ()
        for prefix in {prefix for subscription in members for prefix in subscription.prefixes} or {""}:
            meta_object = meta_object_of(channel, prefix)
            by_id[meta_object.id] = meta_object
    return by_id


def summarize_object(meta_object: MetaObject) -> ObjectSummary:
    """Describe a subscription or registration of this process."""
    target = meta_object.target
    if isinstance(target, Procedure):
        invoke = INVOKE.get(target.policy, target.policy)
        times_ms = [provider.since_ms for provider in target.providers]
    else:
        invoke = ""
        times_ms = [member.since for member in target.members.values() if meta_object.prefix in member.prefixes]
    return ObjectSummary(
        id=meta_object.id,
        match=meta_object.match,
        uri=meta_object.uri,
        target_name=target.name,
        created_ms=min(times_ms, default=0),
        invoke=invoke,
        member_count=len(times_ms),
        prefix=meta_object.prefix,
    )


def object_details(summary: ObjectSummary, spelling: Spelling) -> Answer:
    """Return the details of a subscription or registration, as its ``get`` meta procedure reports them."""
    details = {
        "id": summary.id,
        "created": format_iso_time(summary.created_ms),
        "uri": summary.uri_in(spelling),
        "match": summary.match,
    }
    if summary.invoke:
        details["invoke"] = summary.invoke
    return details


def session_details(session: Session, *, is_own: bool = False, identity: Identity | None = None) -> Answer:
    """Return the details of a session, as ``wamp.session.get`` reports them to itself or to others.

    ``identity`` describes the session as it will be after a login that is still in progress.
    """
    identity = identity or session.identity
    # An auth webhook's data is meant for that client alone, unlike the ``extra`` of a WAMP authenticator.
    is_private = identity.source.startswith("http:") and not is_own
    extra = None if is_private else identity.extra
    return {
        "session": wamp_id_of(session.id),
        "authid": authid_of(session.user, session.id),
        "authrole": identity.known_as,
        "authmethod": identity.method,
        "authprovider": "relay",
        "authextra": extra or {},
        "transport": {"type": session.peer.transport if session.peer is not None else "detached"},
    }


def spelling_of(session: Session) -> Spelling:
    """Return how a session writes names as URIs."""
    if isinstance(session.protocol_state, WampSessionState):
        return session.protocol_state.spelling
    machine = None if session.peer is None else session.peer.machine
    if isinstance(machine, WampProtocol):
        return machine.spelling

    # The session of an HTTP bridge has no connection.
    config = session.hub.config
    for listener in (*config.listeners, *config.standby_listeners):
        if listener.label == session.identity.wamp_listener:
            return SPELLINGS[listener.wamp.uris]
    return ESCAPED
