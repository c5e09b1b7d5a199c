"""What a node can do, each part of it a service of its own: the base class, and the service over all of them.

made, started      in the order of ``relay.node.assembly``; each may use those before it, as ``node[Core]``
drained, stopped   in the opposite order, each when the one behind it is done
reconfigured       in order; when one refuses, those before it take back the old configuration
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from twisted.application.service import MultiService, Service
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.config import Config
from relay.core.collaborators import HubCollaborators
from relay.errors import ConfigError
from relay.node.process.logs import LogLevelFilter
from relay.util.coroutines import MISTAKES

if TYPE_CHECKING:
    from prometheus_client.registry import Collector

    from relay.admin.handlers.config import ConfigFile
    from relay.node.workers.identity import WorkerIdentity

log = Logger(namespace="relay.parts")

Made = TypeVar("Made", bound="NodeService")

TICK_S: Final = 1.0
"""How often slow peers, hooks and the event loop's lag are looked at."""


class NodeService(Service):
    """The constructor makes everything that needs no running reactor. It may raise ``ConfigError`` with one sentence,
    as may ``startService``."""

    collectors: tuple[Collector, ...] = ()
    """What it counts, for ``/metrics``."""

    def __init__(self, node: NodeServices) -> None:
        """``node`` has the configuration, the reactor, and the capabilities before this one."""

    def collaborators(self, found: HubCollaborators) -> HubCollaborators:
        """Return ``found`` with the objects of this service that the hub calls."""
        return found

    def startService(self) -> None:
        """Begin to work."""
        super().startService()  # type: ignore[no-untyped-call]  # twisted's is untyped

    def stopService(self) -> Deferred[Any] | None:
        """End for good; fires when that is done. Called without ``startService`` when the node could not start."""
        stopped: Deferred[Any] | None = super().stopService()  # type: ignore[no-untyped-call]  # as above
        return stopped

    def reconfigure(self, config: Config) -> None:
        """Take what can change while the node runs. Raises ``ConfigError``; then nothing has changed."""

    def tick(self, now_s: float) -> None:
        """``TICK_S`` have passed. ``now_s``: the reactor's time."""

    def drain(self) -> Deferred[None] | None:
        """The node is about to stop: finish what others wait for. Fires when that is done or cannot be."""


class NodeServices(MultiService):
    """See the module. ``file``: the configuration's; ``tried_out``: there is none. ``place``: this process's among
    those of the node; None: it is the only one. ``levels``: of the log. Raises ``ConfigError``."""

    def __init__(
        self,
        config: Config,
        reactor: Any,
        kinds: Iterable[type[NodeService]],
        file: ConfigFile | None = None,
        place: WorkerIdentity | None = None,
        levels: LogLevelFilter | None = None,
    ) -> None:
        MultiService.__init__(self)
        self.config = config
        self.reactor = reactor
        self.file = file
        self.place = place
        self.levels = levels or LogLevelFilter(config.log)
        self.tried_out = file is not None and file.path is None
        self.keeps_data = place is None or not place.number
        """Whether the data directory is this process's."""
        self.draining = False
        self._made: dict[type[NodeService], NodeService] = {}
        for kind in kinds:
            made = self._made[kind] = kind(self)
            made.setServiceParent(self)  # type: ignore[no-untyped-call]  # twisted's is untyped

    def __getitem__(self, kind: type[Made]) -> Made:
        """The capability of that class. Raises ``KeyError`` when the node has none, or has not made it yet."""
        made = self._made[kind]
        assert isinstance(made, kind)
        return made

    def collaborators(self) -> HubCollaborators:
        """Collect the objects that the hub calls from all services."""
        found = HubCollaborators()
        for each in self._made.values():
            found = each.collaborators(found)
        return found

    def collectors(self) -> list[Collector]:
        """What all of them count that there are yet."""
        return [collector for each in self._made.values() for collector in each.collectors]

    def reconfigure(self, config: Config) -> None:
        """Take what can change while the node runs. Raises ``ConfigError``; then nothing has changed."""
        done: list[NodeService] = []
        try:
            for each in self._made.values():
                each.reconfigure(config)
                done.append(each)
        except ConfigError:
            for each in reversed(done):
                try:
                    each.reconfigure(self.config)
                except ConfigError as error:  # a file that it names has changed since
                    log.error("returning to the old configuration failed: {error}", error=str(error))
            raise
        self.config = config

    def changed(self, config: Config, by: NodeService) -> None:
        """``by`` has changed something while the node runs, which ``config`` has now: those behind it take it."""
        self.config = config
        made = list(self._made.values())
        for each in made[made.index(by) + 1 :]:
            each.reconfigure(config)

    def tick(self, now_s: float) -> None:
        """``TICK_S`` have passed."""
        for each in self._made.values():
            each.tick(now_s)

    def drain(self) -> Deferred[None]:
        """Prepare all of them for the end of the node; fires when they are."""
        self.draining = True
        return Deferred.fromCoroutine(self._in_turn("drain"))

    def stopService(self) -> Deferred[None]:
        """Stop all of them; fires when they are."""
        Service.stopService(self)
        return Deferred.fromCoroutine(self._in_turn("stopService"))

    async def _in_turn(self, method: str) -> None:
        """The last first. One that fails does not keep the others from theirs."""
        for each in reversed(self._made.values()):
            try:
                waiting = getattr(each, method)()
                if waiting is not None:
                    await waiting
            except MISTAKES:
                log.failure("{method} of {name} failed", method=method, name=type(each).__name__)
