"""Sticky routing: sends calls to the providers that have a label, or to the provider that has bound a key.

    $route.bind {"procedure": "room.move", "key": "42"} ─▶ calls with ordering_key 42 go to this provider
    register with {"labels": ["canary"]}                ─▶ calls with that label go to providers that have it

Each label and key is announced to other nodes as a separate procedure, under a name built by
``load_balancing.subset_key``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
from zope.interface import implementer

from relay import errors
from relay.core.rpc.load_balancing import BOUND, LABELLED, advertised_weight, subset_key
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds
from relay.wire.handshake import read

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Registration
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

NAMESPACE: Final = "$route"


class RouteBinding(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of ``$route.bind`` and ``$route.unbind``. ``procedure`` is the name as it was registered."""

    procedure: str
    key: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]


@implementer(ILocalProvider)
class StickyRoutes:
    """Implements the ``$route.bind`` and ``$route.unbind`` procedures. There is one per node."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        hub.system_procedure_guards[NAMESPACE] = _allow_all
        hub.local_providers |= {f"{NAMESPACE}.bind": self, f"{NAMESPACE}.unbind": self}

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Bind or unbind a key for the calling provider."""
        try:
            route = read(message, RouteBinding)
            registration = session.registrations.get(route.procedure)
            if registration is None:
                raise errors.NotFound(f"this session has not registered {route.procedure}")
            if message.name.endswith(".bind"):
                self._bind(registration, route.key, answer)
            elif route.key in registration.sticky_keys:
                self.unbind(registration, route.key)
                self._when_announced(lambda: answer.reply(b"", kinds.RAW))
            else:
                raise errors.NotFound(f"this session has not bound the key {route.key} of {route.procedure}")
        except errors.RelayError as error:
            answer.fail(error)

    def push(self, session: Session, message: Message) -> None:
        """Reject a push. Keys must be bound with a call, because the sender of a push might not learn of a failure."""
        raise errors.Unsupported("this procedure answers calls only; it cannot be pushed to")

    def _bind(self, registration: Registration, key: str, answer: IResponder) -> None:
        hub = self._hub
        procedure = registration.procedure
        session = registration.session
        realm = session.realm.name
        name = subset_key(BOUND, key, procedure.key)

        conflict = errors.Conflict(f"another provider of {procedure.name} has bound the key {key}")
        if key not in registration.sticky_keys:
            if key in procedure.sticky_providers or (
                hub.remote_nodes is not None and hub.remote_nodes.provider_policy(realm, name)
            ):
                raise conflict
            limit = hub.config.limits.routes_max
            if sum(len(registered.sticky_keys) for registered in session.registrations.values()) >= limit:
                raise errors.LimitExceeded(f"at most {limit} bound keys per session (limits.routes_max)")
            self.bind(registration, key, int(hub.unix_time() * 1000))

        def confirm() -> None:
            if hub.remote_nodes is not None and hub.remote_nodes.has_provider_on_higher_node(realm, name):
                self.unbind(registration, key)
                answer.fail(conflict)
            else:
                answer.reply(b"", kinds.RAW)

        self._when_announced(confirm)

    def _when_announced(self, function: Callable[[], object]) -> None:
        if self._hub.remote_nodes is None:
            function()
        else:
            self._hub.remote_nodes.when_announced(function)

    def bind(self, registration: Registration, key: str, since_ms: int) -> None:
        """Route calls with ``key`` to ``registration``.

        If providers on two nodes bind the same key during a network partition, the more recent binding wins.
        """
        procedure = registration.procedure
        realm = registration.session.realm
        if procedure.sticky_providers.setdefault(key, registration) is registration:
            registration.sticky_keys[key] = since_ms
            realm.directory.providers_changed(realm.name, subset_key(BOUND, key, procedure.key), since_ms, "last")

    def unbind(self, registration: Registration, key: str) -> None:
        """Stop routing calls with ``key`` to ``registration``."""
        procedure = registration.procedure
        realm = registration.session.realm
        if registration.sticky_keys.pop(key, None) is not None:
            del procedure.sticky_providers[key]
            realm.directory.providers_changed(realm.name, subset_key(BOUND, key, procedure.key), 0, "last")

    def changed(self, registration: Registration) -> None:
        """Handle a registration that was added or removed. Announce its labels, and release any keys bound to it."""
        procedure = registration.procedure
        realm = registration.session.realm
        for label in registration.labels:
            shares = advertised_weight(
                procedure.policy, [provider for provider in procedure.providers if label in provider.labels]
            )
            name = subset_key(LABELLED, label, procedure.key)
            realm.directory.providers_changed(realm.name, name, shares, procedure.policy)
        for key in list(registration.sticky_keys):
            self.unbind(registration, key)


def _allow_all(session: Session, name: str) -> None:
    """Allow every caller, since a session can bind keys only for procedures that it has registered."""
