"""The WAMP meta procedures: ``wamp.session.*``, ``wamp.registration.*`` and ``wamp.subscription.*``.

Results cover all clients of this node, whichever protocol they use. Queries need the ordinary ``call`` permission. To
kill a session, or to remove a callee or subscriber, the caller needs a permission pattern that starts with ``wamp.``.
The pattern ``**`` is not enough, because it is commonly granted to every client. Queries show only what
the caller may see (``relay.core.wamp.meta_visibility``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec
from zope.interface import implementer

from relay import errors
from relay.core.authorization import authorize, is_explicitly_allowed
from relay.core.realm import procedure_key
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
from relay.core.wamp.meta_visibility import Viewer
from relay.dialects.wamp import payload
from relay.dialects.wamp.errors import ERROR
from relay.dialects.wamp.match_table import PREFIX, WILDCARD, build_entry
from relay.dialects.wamp.uris import EXACT, uri_of, wamp_id_of
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds, names
from relay.wire.audience import authid_of
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Realm
    from relay.core.router import Router
    from relay.core.sessions.session import Session

NAMESPACE: Final = "$wamp"
KILL: Final = "$wamp.session.kill"
REMOVE: Final = ("$wamp.registration.remove_callee", "$wamp.subscription.remove_subscriber")
MATCH_POLICIES: Final = (EXACT, PREFIX, WILDCARD)


class _WampError(errors.ApplicationError):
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
    """Serves one meta procedure by calling ``answer`` with the caller's ``Viewer`` and the WAMP arguments."""

    def __init__(self, answer: Callable[..., Answer]) -> None:
        self._answer = answer

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Decode the WAMP arguments, run the procedure, and reply with its result as JSON."""
        try:
            args, kwargs = payload.unpack(message)
            values = msgspec.json.decode(args or b"[]")
            options = msgspec.json.decode(kwargs or b"{}")
            text = ": ".join(str(options[key]) for key in ("reason", "message") if options.get(key))
            keywords = {"text": text} if options else {}

            result = self._answer(Viewer(session, "call", message.name), *values, **keywords)
            answer.reply(msgspec.json.encode(result), kinds.JSON)
        except errors.RelayError as error:
            answer.fail(error)
        except (TypeError, ValueError, AttributeError) as error:
            answer.fail(errors.BadBody(f"{uri_of(message.name[1:])}: {error}"))

    def push(self, session: Session, message: Message) -> None:
        """Reject the push, because meta procedures only handle calls."""
        raise errors.Unsupported("this procedure answers calls only; it cannot be pushed to")


def add_procedures(hub: Hub, router: Router) -> None:
    """Register the meta procedures, their access check and the meta event topics."""
    hub.system_procedure_guards[NAMESPACE] = check_access
    handlers: dict[str, Callable[..., Answer]] = {
        "session.count": lambda caller, roles=None: len(_visible_sessions(caller, roles)),
        "session.list": lambda caller, roles=None: [
            wamp_id_of(session.id) for session in _visible_sessions(caller, roles)
        ],
        "session.get": _get_session,
        "session.kill": lambda caller, id_, text="": kill(caller, [session_of(caller.realm, id_)], text),
        "session.kill_by_authid": lambda caller, authid, text="": kill(
            caller,
            [session for session in caller.realm.sessions if authid_of(session.user, session.id) == authid],
            text,
        ),
        "session.kill_by_authrole": lambda caller, role, text="": kill(caller, sessions_of(caller.realm, [role]), text),
        "session.kill_all": lambda caller, text="": kill(caller, list(caller.realm.sessions), text),
    }

    def revoke_procedure(session: Session, meta_object: MetaObject, text: str) -> bool:
        return router.procedures.revoke(session, procedure_key(meta_object.target.name, meta_object.prefix), text)

    def revoke_topic(session: Session, meta_object: MetaObject, text: str) -> bool:
        reason = errors.Denied(text or "the subscription was revoked")
        return router.channels.revoke(session, meta_object.target.name, reason, meta_object.prefix)

    handlers |= _object_procedures("registration", registrations, "callee", revoke_procedure)
    handlers |= _object_procedures("subscription", subscriptions, "subscriber", revoke_topic)
    for name, handler in handlers.items():
        hub.local_providers[f"{NAMESPACE}.{name}"] = MetaProcedure(handler)
    MetaEventPublisher(hub)


def _object_procedures(
    kind: str,
    objects_of: Callable[[Realm], dict[int, MetaObject]],
    members_name: str,
    revoke: Callable[[Session, MetaObject, str], bool],
) -> dict[str, Callable[..., Answer]]:
    def visible_objects(caller: Viewer) -> list[MetaObject]:
        return [candidate for candidate in objects_of(caller.realm).values() if caller.sees_target(candidate.target)]

    def find_object(caller: Viewer, id_: int) -> MetaObject | None:
        meta_object = objects_of(caller.realm).get(id_)
        return meta_object if meta_object is not None and caller.sees_target(meta_object.target) else None

    def require_found(meta_object: MetaObject | None) -> MetaObject:
        if meta_object is None:
            raise _WampError(f"no_such_{kind}")
        return meta_object

    def members(caller: Viewer, id_: int) -> list[Session]:
        meta_object = require_found(find_object(caller, id_))
        if not caller.sees_members(meta_object.target):
            raise errors.Denied(f"no permission `presence` for channel {meta_object.target.name}")
        return meta_object.sessions

    def list_ids(caller: Viewer) -> Answer:
        meta_objects = visible_objects(caller)
        return {
            policy: [meta_object.id for meta_object in meta_objects if meta_object.match == policy]
            for policy in MATCH_POLICIES
        }

    def lookup(caller: Viewer, uri: str, options: dict[str, str] | None = None) -> Answer:
        id_ = wamp_id_of(f"{(options or {}).get('match', EXACT)} {uri}")
        return None if find_object(caller, id_) is None else id_

    def match(caller: Viewer, uri: str) -> Answer:
        name = names.to_name(uri)
        matching = [
            candidate
            for candidate in visible_objects(caller)
            if build_entry(candidate.uri, candidate.match).matches(name)
        ]
        # Exact matches come first, then prefixes (longest first), then wildcards.
        matching.sort(key=lambda candidate: (MATCH_POLICIES.index(candidate.match), -len(candidate.uri)))
        ids = [candidate.id for candidate in matching]
        if not ids:
            return None
        return ids if kind == "subscription" else ids[0]

    def remove(caller: Viewer, id_: int, session: int, text: str = "") -> Answer:
        meta_object = require_found(objects_of(caller.realm).get(id_))
        member = next((candidate for candidate in meta_object.sessions if wamp_id_of(candidate.id) == session), None)
        if member is None:
            raise _WampError("no_such_session")
        return revoke(member, meta_object, text)

    return {
        f"{kind}.list": list_ids,
        f"{kind}.lookup": lookup,
        f"{kind}.match": match,
        f"{kind}.get": lambda caller, id_: object_details(require_found(find_object(caller, id_))),
        f"{kind}.list_{members_name}s": lambda caller, id_: [
            wamp_id_of(candidate.id) for candidate in members(caller, id_)
        ],
        f"{kind}.count_{members_name}s": lambda caller, id_: len(members(caller, id_)),
        f"{kind}.remove_{members_name}": remove,
    }


def _visible_sessions(caller: Viewer, roles: Iterable[str] | None) -> list[Session]:
    return list(filter(caller.sees_session, sessions_of(caller.realm, roles)))


def _get_session(caller: Viewer, id_: int) -> Answer:
    session = session_of(caller.realm, id_)
    if not caller.sees_session(session) and not caller.sees_as_member(session):
        raise _WampError("no_such_session")
    return session_details(session, is_own=session is caller.session)


def session_of(realm: Realm, id_: int) -> Session:
    """Return the session with this WAMP ID, or raise ``no_such_session``."""
    for session in realm.sessions:
        if wamp_id_of(session.id) == id_:
            return session
    raise _WampError("no_such_session")


def kill(caller: Viewer, sessions: Iterable[Session], text: str) -> int:
    """Close ``sessions``, except the caller's, and return how many were closed."""
    others = [session for session in sessions if session is not caller.session]
    for session in others:
        session.close(kinds.KICKED, text)
    return len(others)
