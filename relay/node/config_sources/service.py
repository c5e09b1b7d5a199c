"""The service that elects one process for each source, and runs its mirror there."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Final

from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import deferLater

from relay.client.coordination.leases import LeaseLost
from relay.config.config_sources import ConfigSource
from relay.config.loader.source_overlap import source_overlaps
from relay.errors import ConfigError, RelayError
from relay.hosting.host import CLEANUP_S_MAX
from relay.interfaces.problems import Problem
from relay.keys.kv.commands import Compare, Put, Txn
from relay.node.checks.config_sources import code_overlaps
from relay.node.config_sources.capacity import Capacity
from relay.node.config_sources.directory import MARKER, DirectorySource
from relay.node.config_sources.documents import Source, SourceError, SourceTooLarge
from relay.node.config_sources.mirror import Mirror, log
from relay.node.config_sources.records import directory_key, election_name
from relay.node.core import CoreService
from relay.node.data_layout import has_other_nodes
from relay.node.service import NodeService, NodeServices, wait_until
from relay.node.singletons.elections import StrictElections
from relay.util.log_throttle import LogThrottle
from relay.util.threads import PARSING

DIRECTORY_POLL_S: Final = 1.0
SETTLE_S: Final = 0.2
"""The pause before a changed document is read again."""
LOG_REPEAT_S: Final = 60.0
PATHS_SHOWN_MAX: Final = 3


class ConfigSourceService(NodeService):
    """Enters the node's first worker in one election for each source."""

    def __init__(self, node: NodeServices) -> None:
        # An embedded node's configuration may not have passed through the loader.
        for _, message in source_overlaps(node.config, None):
            raise ConfigError(message)
        for message in code_overlaps(node.config):
            raise ConfigError(message)

        elections = StrictElections(node.api.connect, node[CoreService].node_id, node.config)
        sections = node.config.config_sources if node.process.number == 0 else ()
        self._tasks = [_SourceTask(index, section, node, elections) for index, section in enumerate(sections)]

    def startService(self) -> None:
        """Start reading the sources."""
        super().startService()
        for task in self._tasks:
            task.start()

    def problems(self) -> Iterator[Problem]:
        """Report the sources that this node cannot use, and the documents that it cannot mirror."""
        for task in self._tasks:
            if task.problem:
                yield Problem("config-source", task.problem)

    def wind_down(self) -> Deferred[None]:
        """Resign, so that other nodes take over at once."""
        return gatherResults([task.stop() for task in self._tasks]).addCallback(lambda _: None)

    def stopService(self) -> Deferred[None]:
        """Stop the mirrors, in case the node has not drained."""
        super().stopService()
        return self.wind_down()


class _SourceTask:
    """Mirrors one source whenever this process leads its election.

    The process is a candidate only while it can use the source, so that it never keeps another from doing the work.
    """

    def __init__(self, index: int, section: ConfigSource, node: NodeServices, elections: StrictElections) -> None:
        self._label = f"config_sources[{index}] ({section.prefix})"
        self._section = section
        self._node = node
        self._reactor = node.reactor
        self._elections = elections
        self._source, self._poll_s = _open_source(section, node)
        self._log_throttle = LogThrottle(node.reactor, LOG_REPEAT_S)
        self._outage = ""
        self._mirror: Mirror | None = None
        self._running: Deferred[None] | None = None
        self._has_ended = False

    @property
    def problem(self) -> str:
        """What is wrong, or "". Anybody can read this, so it does not quote a document."""
        outage = self._outage or ("" if self._mirror is None else self._mirror.excess)
        if outage:
            return f"{self._label}: {outage}; its entries keep their values"
        if self._mirror is None or not self._mirror.faults:
            return ""
        faults = self._mirror.faults.values()
        paths = [ascii(fault.path) for fault in faults if fault.path][:PATHS_SHOWN_MAX]
        examples = f" ({', '.join(paths)})" if paths else ""
        return f"{self._label}: {len(faults)} of its documents cannot be mirrored{examples}; the node's log says why"

    def start(self) -> None:
        self._running = Deferred.fromCoroutine(self._run())
        self._running.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(self) -> Deferred[None]:
        """Stop, and return a Deferred that fires when the process has resigned, or after ``CLEANUP_S_MAX``."""
        return Deferred.fromCoroutine(self._stop())

    async def _stop(self) -> None:
        running, self._running = self._running, None
        if running is None:
            return
        running.cancel()
        await wait_until(self._reactor, lambda: self._has_ended, CLEANUP_S_MAX)

    async def _run(self) -> None:
        try:
            await deferLater(self._reactor, 0)  # The services after this one must start first.
            while self._running is not None:
                await self._campaign_once()
                if self._running is not None:
                    await deferLater(self._reactor, self._poll_s)
        finally:
            self._has_ended = True

    async def _campaign_once(self) -> None:
        try:
            await self._check_source()
            await self._check_directory(may_claim=False)
            self._outage = ""
            async with self._elections.lead(election_name(self._section.realm, self._section.prefix)):
                await self._mirror_while_leading()
        except SourceError as error:
            self._outage = str(error)
        except LeaseLost as error:
            log.warn("this node no longer mirrors {source}: {error}", source=self._label, error=str(error))
        except RelayError as error:
            if self._running is not None and self._log_throttle.check("") is not None:
                log.warn("mirroring {source} will be retried: {error}", source=self._label, error=str(error))
        except Exception as error:
            if self._running is None and isinstance(error, CancelledError):
                raise
            # Neither a bug nor a stray cancellation in one round may end the mirroring.
            self._outage = "mirroring has failed unexpectedly, as the node's log shows"
            if self._log_throttle.check("bug") is not None:
                log.failure("mirroring {source} failed", source=self._label)

    async def _check_source(self) -> None:
        """Raise ``SourceError`` unless this process can use the source."""
        try:
            await self._source.read()
        except SourceTooLarge:
            if not self._section.writable:  # A writable one needs a mirror, which carries out the clients' deletions.
                raise

    async def _mirror_while_leading(self) -> None:
        keys = self._node.key_store()
        assert keys is not None, "the election is held in this store"
        in_thread = partial(PARSING.run, self._reactor)
        capacity = Capacity(self._section, self._node.config.registry)
        self._mirror = Mirror(self._section, self._source, capacity, keys, in_thread)
        log.info("this node now mirrors {source}", source=self._label)
        try:
            while self._running is not None:
                await self._check_directory(may_claim=True)
                is_changing = await self._mirror.run_round()
                await deferLater(self._reactor, min(SETTLE_S, self._poll_s) if is_changing else self._poll_s)
        finally:
            self._mirror = None

    async def _check_directory(self, *, may_claim: bool) -> None:
        """Raise ``SourceError`` if the changes of clients go to another directory than this node's.

        Mirroring this one would replace those changes by its outdated files.
        """
        keys = self._node.key_store()
        is_shared = self._section.writable and has_other_nodes(self._node.config)
        if keys is None or not is_shared or not isinstance(self._source, DirectorySource):
            return

        identity = await self._source.identity()
        key = directory_key(self._section)
        if may_claim and keys.state.keys.get(key) is None:
            await keys.execute(Txn((Put(key, identity.encode()),), (Compare(key, "version", "=", 0),)))
        claimed = keys.state.keys.get(key)
        if claimed is not None and claimed.value != identity.encode():
            raise SourceError(
                "changes are written to another directory. Share one directory among the nodes, or configure the "
                f"source on only one; if it has moved here, write {claimed.value.decode()} into its file {MARKER}"
            )


def _open_source(section: ConfigSource, node: NodeServices) -> tuple[Source, float]:
    """Return the source and the interval at which to read it."""
    if section.directory:
        return DirectorySource(section.directory, node.reactor, node.own_files), DIRECTORY_POLL_S

    # Imported lazily: they load the HTTP client.
    from relay.node.bridges.registry import RegistryService
    from relay.node.config_sources.registry import RegistrySource

    assert node.config.registry is not None
    return RegistrySource(node[RegistryService].documents(), section.registry_prefix), node.config.registry.look_s
