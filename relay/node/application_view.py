"""Describes the plugins and components of this process, for the admin API."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from relay.admin.schema.application import InstanceShown, PartShown, TaskShown
from relay.app.tasks import singletons_of
from relay.hooks import HOOKS
from relay.hosting.error_log import ErrorKind
from relay.node.core import CoreService
from relay.node.in_process.service import NO_PLUGIN, InProcessService
from relay.node.service import NodeServices
from relay.node.singletons.service import SingletonService

PLUGIN_HOOKS: Final = ("authenticate", *HOOKS)


class ApplicationView:
    """Reads the services on each request, because some of them are created after the admin service.

    Attributes:
        worker: The number of this worker, or "" if the node has none.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._core = node[CoreService]
        self.worker = str(node.process.number) if node.process.count > 1 else ""

    def describe_parts(self) -> Iterator[PartShown]:
        """Yield the plugins, the components and the room classes that have errors.

        One more part stands for the clients that the embedding program has opened.
        """
        registered = self._node[InProcessService].procedures_by_owner()
        for plugin in self._core.plugins:
            yield self._describe_plugin(plugin, registered.get(plugin.name, set()))
        if self._node.config.components:
            yield from self._describe_components()
        rooms = {error.owner for error in self._core.errors if error.kind == ErrorKind.ROOM}
        for name in sorted(rooms):
            yield PartShown(name=name, kind="room", instances=self._here("running"))
        if NO_PLUGIN in registered or self._core.errors.total(NO_PLUGIN):
            procedures = tuple(registered.get(NO_PLUGIN, ()))
            yield PartShown(name=NO_PLUGIN, kind="other", procedures=procedures, instances=self._here("running"))

    def _here(self, state: str) -> tuple[InstanceShown]:
        return (InstanceShown(state=state, worker=self.worker),)

    def _describe_plugin(self, plugin: Any, registered: set[str]) -> PartShown:
        return PartShown(
            name=plugin.name,
            kind="plugin",
            code=_class_path(type(plugin)),
            procedures=tuple(registered | self._core.application.names_of(plugin.name)),
            hooks=tuple(hook for hook in PLUGIN_HOOKS if getattr(plugin, hook, None) is not None),
            tasks=tuple(self._describe_tasks(plugin)),
            instances=self._here("running" if self._core.hooks.has_started(plugin) else "starting"),
        )

    def _describe_tasks(self, plugin: Any) -> Iterator[TaskShown]:
        if self._node.process.number != 0:
            return  # Only the first worker is a candidate.
        states = {state.name: state for state in self._node[SingletonService].states()}
        for method in singletons_of(plugin):
            state = states.get(f"{plugin.name}.{method}")
            if state is None:  # The plugins are still starting.
                yield TaskShown(task=method, state="waiting", failures=0, worker=self.worker)
            else:
                yield TaskShown(task=method, state=state.phase.value, failures=state.failures, worker=self.worker)

    def _describe_components(self) -> Iterator[PartShown]:
        from relay.node.in_process.components import ComponentService  # It imports Autobahn.

        for runner in self._node[ComponentService].runners:
            session = runner.session
            registrations = () if session is None else session.registrations.values()
            yield PartShown(
                name=runner.name,
                kind="component",
                code=_class_path(runner.session_class),
                procedures=tuple(registration.procedure.name for registration in registrations),
                instances=self._here(runner.state),
            )


def _class_path(cls: type) -> str:
    return f"{cls.__module__}:{cls.__qualname__}"
