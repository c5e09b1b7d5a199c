"""The WAMP meta procedures: ``wamp.session.*``, ``wamp.registration.*`` and ``wamp.subscription.*``.

Results cover all clients of this node, whichever protocol they use. Queries need the ordinary ``call`` permission. To
kill a session, or to remove a callee or subscriber, the caller needs a permission pattern that starts with ``wamp.``.
The pattern ``**`` is not enough, because it is commonly granted to every client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec
from zope.interface import implementer

from relay import errors
from relay.core.authorization import authorize, is_explicitly_allowed
from relay.core.realm import key_of
from relay.core.wamp.meta_events import MetaEventPublisher
from relay.core.wamp.meta_objects import (
    Answer,
    MetaObject,
    object_details,
    registrations,
    session_details,
    sessions_of,
    subscriptions,
)
from relay.dialects.wamp import payload
from relay.dialects.wamp.errors import ERROR
from relay.dialects.wamp.match_table import PREFIX, WILDCARD, entry
from relay.dialects.wamp.uris import EXACT, number, uri_of
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds, names
from relay.wire.audience import authid_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Realm
    from relay.core.router import Router
    from relay.core.sessions.session import Session

OWN: Final = "$wamp"
KILL: Final = "$wamp.session.kill"
REMOVE: Final = ("$wamp.registration.remove_callee", "$wamp.subscription.remove_subscriber")
KINDS: Final = (EXACT, PREFIX, WILDCARD)


class _Unknown(errors.ApplicationError):
    """An error that is reported with a standard WAMP error URI."""

    def __init__(self, uri: str) -> None:
        super().__init__(uri, data={"error": ERROR + uri, "args": [uri.replace("_", " ")]})


def check_access(session: Session, name: str) -> None:
    """Raise ``Denied`` unless ``session`` may call the meta procedure ``name``."""
    meta_name = name[1:]
    if not (name.startswith(KILL) or name in REMOVE):
        authorize(session, "call", "procedure", meta_name)
    elif not is_explicitly_allowed(session.identity.permissions, "call", meta_name, "wamp."):
        raise errors.Denied(
            f"no permission `call` for procedure {meta_name}; it needs a pattern that starts with wamp."
        )


@implementer(ILocalProvider)
class MetaProcedure:
    """Serves one meta procedure by calling ``answer`` with the caller's session and the WAMP arguments."""

    def __init__(self, answer: Callable[..., Answer]) -> None:
        self._answer = answer

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Decode the WAMP arguments, run the procedure, and reply with its result as JSON."""
        try:
            args, kwargs = payload.unpack(message)
            values, named = msgspec.json.decode(args or b"[]"), msgspec.json.decode(kwargs or b"{}")
            text = ": ".join(str(named[key]) for key in ("reason", "message") if named.get(key))
            found = self._answer(session, *values, **{"text": text} if named else {})
            answer.reply(msgspec.json.encode(found), kinds.JSON)
        except errors.RelayError as error:
            answer.fail(error)
        except (TypeError, ValueError, AttributeError) as error:
            answer.fail(errors.BadBody(f"{uri_of(message.name[1:])}: {error}"))

    def push(self, session: Session, message: Message) -> None:
        """Reject the push, because meta procedures only handle calls."""
        raise errors.Unsupported("this procedure answers calls only; it cannot be pushed to")


def add_procedures(hub: Hub, router: Router) -> None:
    """Register the meta procedures, their access check and the meta event topics."""
    hub.guards[OWN] = check_access
    handlers: dict[str, Callable[..., Answer]] = {
        "session.count": lambda caller, roles=None: len(sessions_of(caller.realm, roles)),
        "session.list": lambda caller, roles=None: [number(each.id) for each in sessions_of(caller.realm, roles)],
        "session.get": lambda caller, id_: session_details(session_of(caller.realm, id_)),
        "session.kill": lambda caller, id_, text="": kill(caller, [session_of(caller.realm, id_)], text),
        "session.kill_by_authid": lambda caller, authid, text="": kill(
            caller, [each for each in caller.realm.sessions if authid_of(each.user, each.id) == authid], text
        ),
        "session.kill_by_authrole": lambda caller, role, text="": kill(caller, sessions_of(caller.realm, [role]), text),
        "session.kill_all": lambda caller, text="": kill(caller, list(caller.realm.sessions), text),
    }

    def revoke_procedure(session: Session, meta_object: MetaObject, text: str) -> bool:
        return router.procedures.revoke(session, key_of(meta_object.target.name, meta_object.prefix), text)

    def revoke_topic(session: Session, meta_object: MetaObject, text: str) -> bool:
        reason = errors.Denied(text or "the subscription was revoked")
        return router.channels.revoke(session, meta_object.target.name, reason, meta_object.prefix)

    handlers |= _object_procedures("registration", registrations, "callee", revoke_procedure)
    handlers |= _object_procedures("subscription", subscriptions, "subscriber", revoke_topic)
    for name, answer in handlers.items():
        hub.local[f"{OWN}.{name}"] = MetaProcedure(answer)
    MetaEventPublisher(hub)


def _object_procedures(
    kind: str,
    all_of: Callable[[Realm], dict[int, MetaObject]],
    members_name: str,
    revoke: Callable[[Session, MetaObject, str], bool],
) -> dict[str, Callable[..., Answer]]:
    def one(caller: Session, id_: int) -> MetaObject:
        found = all_of(caller.realm).get(id_)
        if found is None:
            raise _Unknown(f"no_such_{kind}")
        return found

    def listed(caller: Session) -> Answer:
        meta_objects = all_of(caller.realm).values()
        return {each: [meta_object.id for meta_object in meta_objects if meta_object.match == each] for each in KINDS}

    def lookup(caller: Session, uri: str, options: dict[str, str] | None = None) -> Answer:
        id_ = number(f"{(options or {}).get('match', EXACT)} {uri}")
        return id_ if id_ in all_of(caller.realm) else None

    def match(caller: Session, uri: str) -> Answer:
        name = names.to_name(uri)
        found = [each for each in all_of(caller.realm).values() if entry(each.uri, each.match).matches(name)]
        # Exact matches come first, then prefixes (longest first), then wildcards.
        found.sort(key=lambda each: (KINDS.index(each.match), -len(each.uri)))
        ids = [each.id for each in found]
        return (ids or None) if kind == "subscription" else next(iter(ids), None)

    def remove(caller: Session, id_: int, session: int, text: str = "") -> Answer:
        meta_object = one(caller, id_)
        its = next((each for each in meta_object.sessions if number(each.id) == session), None)
        if its is None:
            raise _Unknown("no_such_session")
        return revoke(its, meta_object, text)

    return {
        f"{kind}.list": listed,
        f"{kind}.lookup": lookup,
        f"{kind}.match": match,
        f"{kind}.get": lambda caller, id_: object_details(one(caller, id_)),
        f"{kind}.list_{members_name}s": lambda caller, id_: [number(each.id) for each in one(caller, id_).sessions],
        f"{kind}.count_{members_name}s": lambda caller, id_: len(one(caller, id_).sessions),
        f"{kind}.remove_{members_name}": remove,
    }


def session_of(realm: Realm, id_: int) -> Session:
    """Return the session with this WAMP ID, or raise ``no_such_session``."""
    found = next((each for each in realm.sessions if number(each.id) == id_), None)
    if found is None:
        raise _Unknown("no_such_session")
    return found


def kill(caller: Session, sessions: Iterable[Session], text: str) -> int:
    """Close ``sessions``, except the caller's, and return how many were closed."""
    others = [each for each in sessions if each is not caller]
    for each in others:
        each.close(kinds.KICKED, text)
    return len(others)
