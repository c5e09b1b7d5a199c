"""Starts and stops listeners at run time through the admin API.

These changes override the configuration file until the node stops, and survive a reload. If a listener was added at run
time and the file later defines one with the same name, the file's definition replaces it. When a stopped listener is
started again, it uses the settings that are in the file at that time.

A listener in ``standby_listeners`` is configured but stays closed until it is started. It too uses the file's current
settings. In every other respect, it is treated like a listener that was added at run time.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, Literal

import msgspec
from twisted.internet.defer import maybeDeferred

from relay.admin.schema.listeners import ListenerState
from relay.config import Config, Listener
from relay.config.loader.error_messages import suggest_closest
from relay.config.loader.load import read_listener
from relay.core.sessions.drain import GradualDisconnect
from relay.errors import ConfigError, Conflict, LimitExceeded, NotFound
from relay.node.admission import AdmissionService
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.service import NodeServices

if TYPE_CHECKING:
    from relay.node.listeners import ListenersService
    from relay.protocols.listener_context import ListenerContext

STARTED_MAX: Final = 100
"""The most listeners that can be started in addition to the configured ones."""
DISCONNECT_DELAY_S: Final = 0.2
"""The delay before the clients of a stopped listener are disconnected.

One of those clients may be the operator, who is still waiting for the response to the stop request.
"""


def _serves_admin_api(listener: Listener) -> bool:
    return listener.http.api and not {"http", "admin"}.isdisjoint(listener.protocols)


def _serves_native_protocol(listener: Listener) -> bool:
    if listener.transport == "stun":
        return False
    return "relay" in listener.protocols or ("websocket" in listener.protocols and listener.websocket.native)


OPERATOR_ACCESS: Final[dict[str, Callable[[Listener], bool]]] = {
    "the HTTP API and the console": _serves_admin_api,
    "relay's protocol": _serves_native_protocol,
}
"""The ways in which an operator can reach the node, each with a test of whether a listener provides it.

A listener cannot be stopped if it is the last that provides one of them.
"""


class ListenerOverrides:
    """The run-time changes to the configured listeners.

    Attributes:
        started: The listeners added at run time, by label.
        stopped: The stopped listeners, whether configured or added, by label.
    """

    def __init__(self) -> None:
        self.started: dict[str, Listener] = {}
        self.stopped: dict[str, Listener] = {}

    def apply_to(self, config: Config) -> Config:
        """Return ``config`` with the started listeners added and the stopped ones removed."""
        configured = {listener.label for listener in config.listeners}
        standby = _standby_by_label(config)
        added = (standby.get(label, listener) for label, listener in self.started.items() if label not in configured)
        listeners = (*config.listeners, *added)
        return msgspec.structs.replace(
            config, listeners=tuple(listener for listener in listeners if listener.label not in self.stopped)
        )

    def prune(self, config: Config) -> None:
        """Drop the overrides that a newly loaded configuration file, ``config``, has made obsolete."""
        configured = {listener.label: listener for listener in config.listeners}
        for label in configured.keys() & self.started.keys():
            del self.started[label]

        for label, listener in _standby_by_label(config).items():
            if label in self.started:
                self.started[label] = listener
                configured.setdefault(label, listener)

        for label in list(self.stopped):
            if label in configured:
                self.stopped[label] = configured[label]
            elif label not in self.started:
                del self.stopped[label]


class ListenerControl:
    """Implements ``relay.admin.handlers.listeners.ListenerBackend``."""

    def __init__(self, node: NodeServices, listeners: ListenersService) -> None:
        self._node = node
        self._listeners = listeners
        self._draining_contexts: dict[str, ListenerContext] = {}
        """The contexts of stopped listeners that still have connections."""
        self.overrides = ListenerOverrides()
        node.process.on_notice(node, "send away", tuple[str, float], self._disconnect_clients)

    def all_listeners(self) -> dict[str, Listener]:
        """Return all listeners by label, including the stopped ones and those on standby."""
        config = self._node.config
        listeners = self.overrides.stopped | {listener.label: listener for listener in config.listeners}
        for label, listener in _standby_by_label(config).items():
            listeners.setdefault(label, listener)
        return listeners

    def states(self) -> Iterator[ListenerState]:
        """Yield the state of each listener, starting with the configured ones."""
        listeners = self.all_listeners()
        for label in sorted(listeners, key=lambda label: label in self.overrides.started):
            yield self._state(label, listeners[label])

    def start(self, name: str, settings: object) -> ListenerState:
        """Start the known listener ``name``, or a new one if ``settings`` is given."""
        config = self._node.config
        overrides = self.overrides
        configured = {other.label: other for other in config.listeners}
        existing: Listener | None
        if settings is None:
            existing = overrides.stopped.get(name) or configured.get(name)
            listener = self.all_listeners().get(name)
            if listener is None:
                names = set(self.all_listeners())
                raise NotFound(
                    f"there is no listener {name!r}{suggest_closest(name, names)}; a new one needs `settings`"
                )
        else:
            listener = self._parse_listener(name, settings)
            existing = configured.get(listener.label)
            if _standby_by_label(config).get(listener.label, listener) != listener:
                raise Conflict(f"a standby listener {listener.label} already exists; choose another name")
            if existing is None and listener.label not in overrides.started:
                existing = overrides.stopped.get(listener.label)
            if existing is not None and existing != listener:
                raise Conflict(f"a listener {listener.label} already exists; choose another name")
            if len({*overrides.started, listener.label}) > STARTED_MAX:
                raise LimitExceeded(f"at most {STARTED_MAX} listeners can be started at run time")

        label = listener.label
        if label in self._listeners.listening:
            return self._state(label, listener)

        others = tuple(other for other in config.listeners if other.label != label)
        new_config = msgspec.structs.replace(config, listeners=(*others, listener))
        _check_added_listener(new_config, config)

        # These services come before the listeners, so ``changed`` does not reconfigure them. They must know the new
        # listener's access rules before it accepts a client.
        gate = self._node[AdmissionService].admission
        auth = self._node[AuthService]
        gate.set_listeners(new_config.listeners)
        try:
            auth.reconfigure(new_config)
            self._listeners.add(new_config, listener)
        except ConfigError as error:
            gate.set_listeners(config.listeners)
            raise Conflict(str(error)) from None

        self._node.adopt_config(new_config, self._listeners)
        overrides.stopped.pop(label, None)
        self._listeners.start_errors.pop(label, None)
        if existing is None:
            overrides.started[label] = listener
        return self._state(label, listener)

    async def stop(self, name: str, over_s: float) -> ListenerState:
        """Stop a listener and disconnect its clients gradually over ``over_s`` seconds."""
        config = self._node.config
        overrides = self.overrides
        listener = next((other for other in config.listeners if other.label == name), None)
        if listener is None:
            closed = self.all_listeners().get(name)
            if closed is not None:
                return self._state(name, closed)
            names = [other.label for other in config.listeners]
            raise NotFound(f"there is no listener {name!r}{suggest_closest(name, names)}")

        others = tuple(other for other in config.listeners if other.label != name)
        still_listening = [other for other in others if other.label in self._listeners.listening]
        for access, provides_access in OPERATOR_ACCESS.items():
            if provides_access(listener) and not any(map(provides_access, still_listening)):
                raise Conflict(f"{name} is the only listener with {access}: start another one first")

        overrides.stopped[name] = listener
        self._listeners.start_errors.pop(name, None)
        self._node.adopt_config(msgspec.structs.replace(config, listeners=others), self._listeners)
        service = self._listeners.listening.pop(name, None)
        if service is not None:
            listener_context = self._draining_contexts[name] = self._node[CoreService].listener_contexts.pop(name)
            await maybeDeferred(service.disownServiceParent)
            if listener_context.http is not None:
                listener_context.http.stop()
            if listener_context.grpc is not None:
                listener_context.grpc.stop()
            self._node.process.notify_others(self._node, "send away", name, over_s)
            # Wait briefly, so that the operator gets the response even if connected to this listener.
            self._node.reactor.callLater(DISCONNECT_DELAY_S, self._disconnect_clients, name, over_s)
        return self._state(name, listener)

    def _disconnect_clients(self, name: str, over_s: float) -> None:
        gate = self._node[AdmissionService].admission
        clients = [connection for connection in gate.connections if connection.peer.listener == name]
        text = f"the listener {name} was stopped; connect to another address of the node"
        GradualDisconnect(self._node.reactor, clients, over_s, lambda connection, _: gate.disconnect(connection, text))

    def _parse_listener(self, name: str, settings: object) -> Listener:
        file = self._node.config_file
        directory = os.path.dirname(file.path) if file is not None and file.path is not None else ""
        try:
            return read_listener(name, settings, os.environ, directory)
        except ConfigError as error:
            raise Conflict(str(error)) from None

    def _state(self, label: str, listener: Listener) -> ListenerState:
        service = self._listeners.listening.get(label)
        draining = self._draining_contexts.get(label)
        connection_count = 0 if service is None else service.listener_context.open
        state: Literal["listening", "stopping", "stopped", "failed"] = "listening"
        if service is None:
            is_configured = any(other.label == label for other in self._node.config.listeners)
            state = "failed" if is_configured else "stopped"

        if draining is not None:
            connection_count += draining.open
            if not draining.open:
                del self._draining_contexts[label]
            elif service is None:
                state = "stopping"

        return ListenerState(
            listener=label,
            address=listener.address,
            port=0 if service is None else service.port(),
            transport=listener.transport,
            protocols=listener.protocols,
            state=state,
            connections=connection_count,
            started_by="operator" if label in self.overrides.started else "configuration",
            error=self._listeners.start_errors.get(label, ""),
        )


def _standby_by_label(config: Config) -> dict[str, Listener]:
    return {listener.label: listener for listener in config.standby_listeners}


def _check_added_listener(new_config: Config, config: Config) -> None:
    """Raise ``Conflict`` if adding a listener introduces a configuration problem.

    ``config`` is the configuration without the listener, and ``new_config`` is the one with it.
    """
    from relay.node.checks.config import problems  # imported lazily: it loads most of relay

    prefix = f"listeners[{len(new_config.listeners) - 1}]."
    existing_problems = problems(config)
    for problem in problems(new_config):
        if problem not in existing_problems:
            raise Conflict(problem.replace(prefix, "settings."))
