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
from functools import partial
from typing import TYPE_CHECKING, Final, Literal

import msgspec
from twisted.internet.defer import maybeDeferred

from relay.admin.schema.listeners import ListenerState
from relay.config import Config, Listener
from relay.config.loader.error_messages import nearest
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
ANSWER_S: Final = 0.2
"""The delay before the clients of a stopped listener are disconnected.

One of those clients may be the operator, who is still waiting for the response to the stop request.
"""

OPERATOR_ACCESS: Final[dict[str, Callable[[Listener], bool]]] = {
    "the HTTP API and the console": lambda each: bool({"http", "admin"} & set(each.protocols)) and each.http.api,
    "relay's protocol": lambda each: (
        each.transport != "stun"
        and ("relay" in each.protocols or ("websocket" in each.protocols and each.websocket.native))
    ),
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
        known = {each.label for each in config.listeners}
        standby = _standby(config)
        added = (standby.get(label, each) for label, each in self.started.items() if label not in known)
        listeners = (*config.listeners, *added)
        return msgspec.structs.replace(
            config, listeners=tuple(each for each in listeners if each.label not in self.stopped)
        )

    def prune(self, config: Config) -> None:
        """Drop the overrides that a newly loaded configuration file, ``config``, has made obsolete."""
        known = {each.label: each for each in config.listeners}
        for label in known.keys() & self.started.keys():
            del self.started[label]
        for label, listener in _standby(config).items():
            if label in self.started:
                self.started[label] = listener
                known.setdefault(label, listener)
        for label in list(self.stopped):
            if label in known:
                self.stopped[label] = known[label]
            elif label not in self.started:
                del self.stopped[label]


class ListenerControl:
    """Implements ``relay.admin.handlers.listeners.ListenerBackend``."""

    def __init__(self, node: NodeServices, listeners: ListenersService) -> None:
        self._node = node
        self._listeners = listeners
        self._leaving: dict[str, ListenerContext] = {}
        """The contexts of stopped listeners that still have connections."""
        self.overrides = ListenerOverrides()
        self._notify_workers: Callable[[tuple[str, float]], object] = _ignore
        if node.worker is not None:
            from relay.node.workers.links import WorkerLinkService

            work = node[WorkerLinkService].work
            work.register(
                "send away", tuple[str, float], lambda worker, content, answer: self._disconnect_clients(*content)
            )
            self._notify_workers = partial(work.notify_all, node.worker.count, "send away")

    def all_listeners(self) -> dict[str, Listener]:
        """Return all listeners by label, including the stopped ones and those on standby."""
        config = self._node.config
        found = self.overrides.stopped | {each.label: each for each in config.listeners}
        return found | {label: each for label, each in _standby(config).items() if label not in found}

    def states(self) -> Iterator[ListenerState]:
        """Yield the state of each listener, starting with the configured ones."""
        found = self.all_listeners()
        for label in sorted(found, key=lambda label: label in self.overrides.started):
            yield self._state(label, found[label])

    def start(self, name: str, settings: object) -> ListenerState:
        """Start the known listener ``name``, or a new one if ``settings`` is given."""
        config, switched = self._node.config, self.overrides
        known = {each.label: each for each in config.listeners}
        existing: Listener | None
        if settings is None:
            existing, listener = switched.stopped.get(name) or known.get(name), self.all_listeners().get(name)
            if listener is None:
                names = set(self.all_listeners())
                raise NotFound(f"there is no listener {name!r}{nearest(name, names)}; a new one needs `settings`")
        else:
            listener = self._parse_listener(name, settings)
            existing = known.get(listener.label)
            if _standby(config).get(listener.label, listener) != listener:
                raise Conflict(f"a standby listener {listener.label} already exists; choose another name")
            if existing is None and listener.label not in switched.started:
                existing = switched.stopped.get(listener.label)
            if existing is not None and existing != listener:
                raise Conflict(f"a listener {listener.label} already exists; choose another name")
            if len({*switched.started, listener.label}) > STARTED_MAX:
                raise LimitExceeded(f"at most {STARTED_MAX} listeners can be started at run time")
        label = listener.label
        if label in self._listeners.listening:
            return self._state(label, listener)
        others = tuple(each for each in config.listeners if each.label != label)
        new_config = msgspec.structs.replace(config, listeners=(*others, listener))
        _check(new_config, config)
        # These services come before the listeners, so ``changed`` does not reconfigure them. They must know the new
        # listener's access rules before it accepts a client.
        gate, auth = self._node[AdmissionService].gate, self._node[AuthService]
        gate.listeners(new_config.listeners)
        try:
            auth.reconfigure(new_config)
            self._listeners.add(new_config, listener)
        except ConfigError as error:
            gate.listeners(config.listeners)
            raise Conflict(str(error)) from None
        self._node.changed(new_config, self._listeners)
        switched.stopped.pop(label, None)
        self._listeners.failed.pop(label, None)
        if existing is None:
            switched.started[label] = listener
        return self._state(label, listener)

    async def stop(self, name: str, over_s: float) -> ListenerState:
        """Stop a listener and disconnect its clients gradually over ``over_s`` seconds."""
        config, switched = self._node.config, self.overrides
        listener = next((each for each in config.listeners if each.label == name), None)
        if listener is None:
            if (closed := self.all_listeners().get(name)) is not None:
                return self._state(name, closed)
            names = [each.label for each in config.listeners]
            raise NotFound(f"there is no listener {name!r}{nearest(name, names)}")
        others = tuple(each for each in config.listeners if each.label != name)
        left = [each for each in others if each.label in self._listeners.listening]
        for access, leads in OPERATOR_ACCESS.items():
            if leads(listener) and not any(map(leads, left)):
                raise Conflict(f"{name} is the only listener with {access}: start another one first")
        switched.stopped[name] = listener
        self._node.changed(msgspec.structs.replace(config, listeners=others), self._listeners)
        service = self._listeners.listening.pop(name, None)
        if service is not None:
            listener_context = self._leaving[name] = self._node[CoreService].listener_contexts.pop(name)
            await maybeDeferred(service.disownServiceParent)
            if listener_context.http is not None:
                listener_context.http.stop()
            if listener_context.grpc is not None:
                listener_context.grpc.stop()
            self._notify_workers((name, over_s))
            # Wait briefly, so that the operator gets the response even if connected to this listener.
            self._node.reactor.callLater(ANSWER_S, self._disconnect_clients, name, over_s)
        return self._state(name, listener)

    def _disconnect_clients(self, name: str, over_s: float) -> None:
        gate = self._node[AdmissionService].gate
        clients = [each for each in gate.connections if each.peer.listener == name]
        text = f"the listener {name} was stopped; connect to another address of the node"
        GradualDisconnect(self._node.reactor, clients, over_s, lambda each, _: gate.disconnect(each, text))

    def _parse_listener(self, name: str, settings: object) -> Listener:
        file = self._node.file
        directory = os.path.dirname(file.path) if file is not None and file.path is not None else ""
        try:
            return read_listener(name, settings, os.environ, directory)
        except ConfigError as error:
            raise Conflict(str(error)) from None

    def _state(self, label: str, listener: Listener) -> ListenerState:
        service, leaving = self._listeners.listening.get(label), self._leaving.get(label)
        count = 0 if service is None else service.listener_context.open
        state: Literal["listening", "stopping", "stopped", "failed"] = "listening"
        if service is None:
            state = "failed" if any(each.label == label for each in self._node.config.listeners) else "stopped"
        if leaving is not None:
            count += leaving.open
            if not leaving.open:
                del self._leaving[label]
            elif service is None:
                state = "stopping"
        return ListenerState(
            listener=label,
            address=listener.address,
            port=0 if service is None else service.port(),
            transport=listener.transport,
            protocols=listener.protocols,
            state=state,
            connections=count,
            started_by="operator" if label in self.overrides.started else "configuration",
            error=self._listeners.failed.get(label, ""),
        )


def _standby(config: Config) -> dict[str, Listener]:
    return {each.label: each for each in config.standby_listeners}


def _check(new_config: Config, config: Config) -> None:
    """Raise ``Conflict`` if adding a listener introduces a configuration problem.

    ``config`` is the configuration without the listener, and ``new_config`` is the one with it.
    """
    from relay.node.checks.config import problems  # imported lazily: it loads most of relay

    prefix = f"listeners[{len(new_config.listeners) - 1}]."
    before = problems(config)
    for problem in problems(new_config):
        if problem not in before:
            raise Conflict(problem.replace(prefix, "settings."))


def _ignore(access: object) -> None:
    """Do nothing, because there are no other workers to notify."""
