"""Calls that go to certain providers of a procedure: those with a label, or the one that has bound a key.

    $route.bind {"procedure": "room.move", "key": "42"} ─▶ calls with ordering_key 42 go to the provider that asked
    register with {"labels": ["canary"]}                ─▶ calls with the field label go to providers that have it

Other nodes are told of each label and key as of a procedure of its own, under a ``variant`` of the procedure's key.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from zope.interface import implementer

from relay import errors
from relay.core.rpc.load_balancing import BOUND, LABELLED, share, variant
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds
from relay.wire.handshake import read

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Registration
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

OWN: Final = "$route"


class RouteBinding(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Body of ``$route.bind`` and ``$route.unbind``; ``procedure``: as it was registered."""

    procedure: str
    key: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]


@implementer(ILocalProvider)
class StickyRoutes:
    """One per node; provides both procedures."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        hub.doors[OWN] = _open
        hub.local |= {f"{OWN}.bind": self, f"{OWN}.unbind": self}

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """As ``ILocalProvider``."""
        try:
            route = read(message, RouteBinding)
            registration = session.registrations.get(route.procedure)
            if registration is None:
                raise errors.NotFound(f"this session has not registered {route.procedure}")
            if message.name.endswith(".bind"):
                self._bind(registration, route.key, answer)
            elif route.key in registration.keys:
                self.unbind(registration, route.key)
                self._when_told(lambda: answer.reply(b"", kinds.RAW))
            else:
                raise errors.NotFound(f"this session has not bound the key {route.key} of {route.procedure}")
        except errors.RelayError as error:
            answer.fail(error)

    def push(self, session: Session, message: Message) -> None:
        """Nobody would hear that it has failed."""
        raise errors.Unsupported("this procedure answers calls only; it cannot be pushed to")

    def _bind(self, registration: Registration, key: str, answer: IResponder) -> None:
        hub, procedure, session = self._hub, registration.procedure, registration.session
        name, realm = variant(BOUND, key, procedure.key), session.realm.name
        taken = errors.Conflict(f"another provider of {procedure.name} has bound the key {key}")
        if key not in registration.keys:
            if key in procedure.bound or (hub.elsewhere is not None and hub.elsewhere.policy(realm, name)):
                raise taken
            most = hub.config.limits.routes_max
            if sum(len(each.keys) for each in session.registrations.values()) >= most:
                raise errors.LimitExceeded(f"at most {most} bound keys per session (limits.routes_max)")
            self.bind(registration, key, int(hub.wall() * 1000))

        def told() -> None:
            if hub.elsewhere is not None and hub.elsewhere.prevails(realm, name):
                self.unbind(registration, key)
                answer.fail(taken)
            else:
                answer.reply(b"", kinds.RAW)

        self._when_told(told)

    def _when_told(self, function: Callable[[], object]) -> None:
        if self._hub.elsewhere is None:
            function()
        else:
            self._hub.elsewhere.when_told(function)

    def bind(self, registration: Registration, key: str, since_ms: int) -> None:
        """Calls with ``key`` go to it; of two on different nodes, as after a partition, to the younger."""
        procedure, realm = registration.procedure, registration.session.realm
        if procedure.bound.setdefault(key, registration) is registration:
            registration.keys[key] = since_ms
            realm.directory.providers_changed(realm.name, variant(BOUND, key, procedure.key), since_ms, "last")

    def unbind(self, registration: Registration, key: str) -> None:
        """The opposite."""
        procedure, realm = registration.procedure, registration.session.realm
        if registration.keys.pop(key, None) is not None:
            del procedure.bound[key]
            realm.directory.providers_changed(realm.name, variant(BOUND, key, procedure.key), 0, "last")

    def changed(self, registration: Registration) -> None:
        """It has come, or gone with its keys."""
        procedure, realm = registration.procedure, registration.session.realm
        for label in registration.labels:
            shares = share(procedure.policy, [each for each in procedure.providers if label in each.labels])
            name = variant(LABELLED, label, procedure.key)
            realm.directory.providers_changed(realm.name, name, shares, procedure.policy)
        for key in list(registration.keys):
            self.unbind(registration, key)


def _open(session: Session, name: str) -> None:
    """Whoever may register a procedure may bind its keys."""
