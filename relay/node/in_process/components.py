"""The service that runs the Autobahn components of the ``components`` section.

Each node runs one instance of a component, in its first worker. Components often keep state, or publish on a timer, so
an instance in each worker would change what they do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.config import Config
from relay.config.auth import Permit
from relay.config.components import TRUSTED_ROLE, Component
from relay.core.sessions.in_process import ALL_PERMISSIONS, in_process_identity
from relay.errors import ConfigError
from relay.node.admission import AdmissionService
from relay.node.checks.components import find_component_role
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes
from relay.node.in_process.component_callbacks import ComponentCallbacks
from relay.node.in_process.component_session import ComponentConnection, import_component
from relay.node.service import NodeService, NodeServices, wait_until

if TYPE_CHECKING:
    from twisted.internet.interfaces import IDelayedCall

    from relay.core.identity import Identity
    from relay.core.sessions.session import Session

log = Logger()

RESTART_S: Final = 1.0
RETRY_S: Final = 30.0
"""The wait before the next restart, if a component's constructor has failed."""
REGISTRATION_S: Final = 1.0
"""How long readiness waits for an ``onJoin`` to register its procedures. Many go on to loop for ever."""


def identity_of_component(config: Config, component: Component) -> Identity:
    """Return the identity that the component's role gives it."""
    role = find_component_role(config, component)
    if role is not None:
        identity = in_process_identity(component.realm, permit=role.permit)
        return attrs.evolve(identity, authrole=role.name, own_permissions=False)
    # ``check_components`` refuses any other role, also in a reload. Should one get here, it may do nothing.
    return in_process_identity(component.realm, permit=ALL_PERMISSIONS if component.role == TRUSTED_ROLE else Permit())


def _name_of(components: Sequence[Component], index: int) -> str:
    """Return a component's class name, with its position in the configuration if the class appears more than once."""
    classname = components[index].classname
    is_unique = sum(component.classname == classname for component in components) == 1
    return classname if is_unique else f"{classname} [{index}]"


class ComponentRunner:
    """Keeps one component running. If the node ends its session, a new instance takes its place.

    Attributes:
        name: The name under which operators see it.
    """

    def __init__(self, node: NodeServices, name: str, component: Component, session_class: type) -> None:
        self.name = name
        self.component = component
        self.connection: ComponentConnection | None = None
        self._node = node
        self.session_class = session_class
        self._identity = identity_of_component(node.config, component)
        self._restart_timer: IDelayedCall | None = None
        self._is_stopping = False

    @property
    def session(self) -> Session | None:
        """The component's session, or None if it has none at the moment."""
        return None if self.connection is None else self.connection.node_side.session

    @property
    def state(self) -> str:
        """``running`` if the component has a session, ``stopped`` if it has left, and otherwise ``starting``."""
        if self._is_stopping or (self.connection is not None and self.connection.has_left):
            return "stopped"
        is_restarting = self._restart_timer is not None and self._restart_timer.active()
        return "starting" if is_restarting or self.session is None else "running"

    @property
    def has_joined(self) -> bool:
        """Whether the component has joined and has had time for its ``onJoin``, or has left for good."""
        if self.connection is None or self.connection.joined_at_s is None:
            return self.state == "stopped"
        joined_s = self._node.reactor.seconds() - self.connection.joined_at_s
        return not self.is_joining() or joined_s >= max(REGISTRATION_S, self.component.join_wait_s)

    def is_joining(self) -> bool:
        """Return whether the component has yet to finish its ``onJoin``, and still can."""
        return self.state != "stopped" and not (self.connection is not None and self.connection.has_run_on_join)

    def start(self) -> None:
        """Create an instance and connect it. Raises ``ConfigError`` if its constructor fails."""
        self.connection = ComponentConnection(
            self.session_class,
            self.component,
            self._identity,
            self._node[AdmissionService].admission,
            shares_procedures=has_other_nodes(self._node.config),
            on_lost=self._connection_lost,
            callbacks=ComponentCallbacks(self._node[CoreService].host, self.name, self.session_class),
        )

    def apply_role(self, config: Config) -> None:
        """Give the component the current permissions of its role, and end what they do not allow."""
        self._identity = identity_of_component(config, self.component)
        if self.connection is not None:
            self.connection.node_side.change_identity(self._identity)

    def stop(self) -> None:
        """Have the component leave, and do not start it again."""
        self._is_stopping = True
        if self._restart_timer is not None and self._restart_timer.active():
            self._restart_timer.cancel()
        if self.connection is not None:
            self.connection.leave()

    def _connection_lost(self) -> None:
        assert self.connection is not None
        name = self.component.classname
        if self._is_stopping:
            return
        if self.connection.has_left:
            log.warn("the component {name} has left, and stays stopped until the node restarts", name=name)
            return
        log.warn("the component {name} has lost its session, and starts again", name=name)
        self._restart_timer = self._node.reactor.callLater(RESTART_S, self._restart)

    def _restart(self) -> None:
        try:
            self.start()
        except ConfigError:  # The cause has been logged.
            self._restart_timer = self._node.reactor.callLater(RETRY_S, self._restart)


class ComponentService(NodeService):
    """Starts the components, applies changes to their roles, and lets them finish their calls at shutdown."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        is_first_worker = node.worker is None or node.worker.number == 0
        components = node.config.components if is_first_worker else ()
        self.runners = [
            ComponentRunner(
                node,
                _name_of(components, index),
                component,
                import_component(component, f"components[{index}].classname"),
            )
            for index, component in enumerate(components)
        ]

    def startService(self) -> None:
        """Create and connect the components, in order."""
        super().startService()
        self._start_from(0)

    def _start_from(self, first: int) -> None:
        """Start the components from the position ``first``, up to one that the next must wait for."""
        for position, runner in enumerate(self.runners[first:], first):
            runner.start()
            if runner.component.join_wait_s and runner is not self.runners[-1]:
                Deferred.fromCoroutine(self._continue_after(position))
                return

    async def _continue_after(self, position: int) -> None:
        runner = self.runners[position]
        reactor = self._node.reactor
        await wait_until(reactor, lambda: not runner.is_joining(), runner.component.join_wait_s)
        if not self.running or self._node.is_draining:
            return
        if runner.is_joining():
            log.warn("the component {name} is still in onJoin after join_wait_s; the next starts", name=runner.name)
        try:
            self._start_from(position + 1)
        except ConfigError as error:
            log.critical("{error}", error=str(error))
            self._node.plugin_failed()

    def reconfigure(self, config: Config) -> None:
        """Apply the roles in the next reactor iteration, when the reload has either completed or been rolled back."""
        self._node.reactor.callLater(0, self._apply_roles)

    def _apply_roles(self) -> None:
        for runner in self.runners:
            runner.apply_role(self._node.config)

    def drain(self) -> Deferred[None]:
        """Leave new calls to the other nodes, if there are any, and wait for the running ones."""
        if has_other_nodes(self._node.config):
            procedures = self._node[CoreService].router.procedures
            for session in self._sessions():
                for key in list(session.registrations):
                    procedures.remove_provider(session, key)
        return Deferred.fromCoroutine(self._finish_calls())

    async def _finish_calls(self) -> None:
        await self._wait_while("the components' calls", self._has_running_calls)

    def stopService(self) -> Deferred[None]:
        """Have the components leave, and wait for their ``onLeave``."""
        super().stopService()
        return Deferred.fromCoroutine(self._stop())

    async def _stop(self) -> None:
        for runner in self.runners:
            runner.stop()
        connections = [runner.connection for runner in self.runners if runner.connection is not None]
        await self._wait_while("the components to leave", lambda: not all(each.is_finished for each in connections))
        for connection in connections:
            connection.abort()

    def _sessions(self) -> Iterator[Session]:
        return (runner.session for runner in self.runners if runner.session is not None)

    def _has_running_calls(self) -> bool:
        return any(session.incoming_calls for session in self._sessions())

    async def _wait_while(self, subject: str, is_busy: Callable[[], bool]) -> None:
        await self._node.stop_deadline.wait_while(subject, is_busy, self._node.config.timing.close_timeout_s)
