"""Imports an Autobahn component, and connects one instance of it to the core through an in-memory pipe."""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

# Importing these selects Twisted for all of Autobahn. That must happen before a component can select asyncio.
from autobahn.twisted.rawsocket import WampRawSocketClientFactory, WampRawSocketClientProtocol
from autobahn.twisted.wamp import ApplicationSession
from autobahn.wamp import message as wamp
from autobahn.wamp.serializer import JsonSerializer
from autobahn.wamp.types import ComponentConfig
from twisted.logger import Logger

from relay.config import Listener
from relay.config.wamp import Wamp
from relay.core.sessions.in_process import IN_PROCESS
from relay.dialects.wamp.transports import RawJson
from relay.dialects.wamp.uris import uris_of_node
from relay.errors import ConfigError, Full
from relay.node.plugins import import_attribute
from relay.protocols.in_process import connect_in_process
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.wire.control import STANDBY

if TYPE_CHECKING:
    from twisted.python.failure import Failure

    from relay.config.components import Component
    from relay.core.identity import Identity
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.node.in_process.component_callbacks import ComponentCallbacks

log = Logger()

UNSENT_BYTES_MAX: Final = 64 << 20
"""Autobahn cannot be paused, so its requests fail once this much is waiting for the node."""


def import_component(component: Component, setting: str) -> type:
    """Import a component's class. On failure, raise a ``ConfigError`` that names ``setting``."""
    if component.directory and component.directory not in sys.path:
        sys.path.append(component.directory)

    reference = component.classname
    if ":" not in reference:
        module_name, _, class_name = reference.rpartition(".")
        reference = f"{module_name}:{class_name}"
    session_class = import_attribute(reference, setting)
    if not isinstance(session_class, type) or not issubclass(session_class, ApplicationSession):
        raise ConfigError(f"{setting}, {reference!r}: is no subclass of autobahn.twisted.wamp.ApplicationSession")
    return session_class


class ComponentConnection(WampRawSocketClientProtocol):  # type: ignore[misc]  # autobahn has no types
    """Creates an instance of a component, and is its transport. The constructor may raise ``ConfigError``.

    Args:
        shares_procedures: Whether other nodes run the component too.
        on_lost: Called when the connection has closed.
        callbacks: Runs the instance's code, and reports its errors.

    Attributes:
        node_side: The core's end of the connection.
        has_left: Whether the component, and not the node, has ended the session.
        joined_at_s: When its session began, by the reactor's clock.
        has_run_on_join: Whether its ``onJoin`` has returned or raised.
    """

    def __init__(
        self,
        session_class: type,
        component: Component,
        identity: Identity,
        admission: ConnectionAdmission,
        shares_procedures: bool,
        on_lost: Callable[[], None],
        callbacks: ComponentCallbacks,
    ) -> None:
        super().__init__()
        self._realm = component.realm
        self._shares_procedures = shares_procedures
        self._on_lost = on_lost
        self._callbacks = callbacks
        self._is_lost = False
        self._is_joined = False
        self.has_left = False
        self.joined_at_s: float | None = None
        self.has_run_on_join = False
        self._clock = admission.hub.clock

        try:
            self._instance = session_class(ComponentConfig(component.realm, copy.deepcopy(component.extra)))
            self._instance.on("join", self._joined)
            self._instance.on("ready", self._ready)
            self._instance.on("leave", self._left)
            callbacks.adapt(self._instance)
        except APPLICATION_EXCEPTIONS as error:
            callbacks.report("the constructor", error)
            log.failure("creating the component {name} failed", name=component.classname)
            raise ConfigError(f"components, {component.classname!r}: {type(error).__name__}: {error}") from error

        self.factory = WampRawSocketClientFactory(lambda: self._instance, JsonSerializer())
        uris = uris_of_node(admission.hub.config)
        conventions = Wamp(realms=(component.realm,), conventions=component.conventions, timeout_unit="s", uris=uris)
        listener = Listener(name=IN_PROCESS, address="external", realm=component.realm, wamp=conventions)
        self.node_side = connect_in_process(admission, identity, RawJson, self, listener)

    @property
    def is_finished(self) -> bool:
        """Whether the connection has closed, and the component's ``onLeave`` has ended."""
        return self._is_lost and not self._is_joined

    def leave(self) -> None:
        """End the session in an orderly way."""
        if self._is_joined and self._instance.is_attached():
            self._instance.leave()
        else:
            self.transport.loseConnection()

    def _joined(self, *_: object) -> None:
        self._is_joined = True
        self.joined_at_s = self._clock.seconds()

    def _ready(self, *_: object) -> None:
        self.has_run_on_join = True

    def _left(self, *_: object) -> None:
        self._is_joined = False

    # --- Autobahn's ITransport ----------------------------------------------------------------------------------------

    def send(self, msg: Any) -> None:
        if self.transport.unsent > UNSENT_BYTES_MAX:
            raise Full("the component sends faster than the node can route; wait for acknowledgements")

        if isinstance(msg, wamp.Hello):
            # The configuration decides who it is, so it must not be challenged for the login that it asks for.
            msg = wamp.Hello(self._realm, msg.roles)
        elif isinstance(msg, wamp.Register) and self._shares_procedures and msg.invoke in (None, "single"):
            # All calls still go to one instance, and those of the other nodes stand by.
            msg.invoke = STANDBY
            msg.force_reregister = None
        elif isinstance(msg, wamp.Goodbye):
            self._record_leaving()
        self._callbacks.adapt_request(self._instance, msg)
        super().send(msg)

    def close(self) -> None:
        self._record_leaving()
        super().close()

    def _record_leaving(self) -> None:
        # Otherwise the component is only responding to the node.
        if not self.node_side.is_closed:
            self.has_left = True

    def stringReceived(self, payload: bytes) -> None:  # noqa: N802 - Twisted's name
        self._callbacks.call_in_new_context(super().stringReceived, payload)

    def connectionLost(self, reason: Failure) -> None:
        self._is_lost = True
        self._callbacks.call_in_new_context(super().connectionLost, reason)
        self._on_lost()
