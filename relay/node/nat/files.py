"""The service that stores files for offline users (``relay.nat.files``)."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay import errors
from relay.config import Config
from relay.core.external_authorization import consult_authorizer
from relay.core.identity import Identity
from relay.core.sessions.internal_session import InternalSession
from relay.http.site import Route
from relay.interfaces.problems import Problem
from relay.node.auth import AuthService
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices
from relay.node.threads import thread_problems
from relay.protocols.http.streaming import checked_cors_headers
from relay.store import stored_files
from relay.util.threads import OwnThreadPool
from relay.wire import kinds
from relay.wire.files import STORE
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.session import Session
    from relay.nat.files.store import FileMetadata, FileRepository

log = Logger()

THREADS_MAX: Final = 4
DISABLED_MESSAGE: Final = (
    "this node stores no files; `files: {}` in its configuration, and a restart, enable the file store"
)


class FileService(NodeService):
    """Runs the file store.

    Attributes:
        repository: The store, or None if the ``files`` section was not configured at start-up.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._threads = OwnThreadPool(
            "relay-files", THREADS_MAX, "read and write uploaded files", "check the disk that holds files.directory"
        )
        self._sweeping = False
        self.repository: FileRepository | None = None
        core = node[CoreService]
        config = node.config
        core.hub.system_procedure_guards[STORE] = self._check_access
        self._directory = stored_files.directory_of(config.data, config.files)
        if config.files is None:
            return
        from relay.nat.files.procedures import FileProcedures
        from relay.nat.files.shared_store import SharedFileRepository
        from relay.nat.files.store import FileRepository

        in_thread = partial(self._threads.run, node.reactor)
        arguments = config.files, self._directory, in_thread, core.hub.unix_time, self._notify_recipient
        requests = node.collaborators().peer_requests
        if requests is not None and (config.files.directory or node.worker is not None):
            self.repository = SharedFileRepository(*arguments, requests)
        else:
            self.repository = FileRepository(*arguments)
        if node.owns_data:  # The metrics of workers are added up.
            self.collectors = (FileCollector(self.repository),)
        core.provide(FileProcedures(self.repository))

    def routes(self) -> list[Route]:
        """Return the HTTP routes for uploads and downloads."""
        if self.repository is None:
            return []
        from relay.nat.files.http_api import FileHttpApi

        return FileHttpApi(
            self.repository, self._node[AuthService].identify_token, checked_cors_headers, self._approve_upload
        ).routes()

    async def _approve_upload(self, identity: Identity, to: str) -> None:
        await consult_authorizer(InternalSession(self._node[CoreService].hub, identity), "push", "user", to)

    def startService(self) -> None:
        """Load the metadata of the stored files."""
        super().startService()
        try:
            if self._node.owns_data:
                stored_files.use_directory(self._node.config.data, self._directory)
            if self.repository is not None:
                self.repository.load()
                self._threads.start()
        except OSError as error:
            raise errors.ConfigError(f"files: {error.filename}: {error.strerror}") from None

    def problems(self) -> list[Problem]:
        """Report a disk that cannot keep up."""
        return thread_problems(self._threads)

    def stopService(self) -> None:
        """Wait for pending disk I/O."""
        super().stopService()
        self._threads.stop()

    def reconfigure(self, config: Config) -> None:
        """Apply the new quotas to future files."""
        if self.repository is not None and config.files is not None:
            self.repository.config = config.files

    def tick(self, now_s: float) -> None:
        """Delete expired files."""
        if self.repository is not None and not self._sweeping:
            self._sweeping = True
            sweep = Deferred.fromCoroutine(self._sweep(self.repository))
            sweep.addErrback(lambda failure: log.failure("deleting expired files failed", failure))

    async def _sweep(self, repository: FileRepository) -> None:
        try:
            await repository.sweep()
        except errors.RelayError as error:
            log.error("deleting or closing a file failed: {error}", error=str(error))
        finally:
            self._sweeping = False

    def _check_access(self, session: Session, name: str) -> None:
        """Allow any session to call the file store's procedures, provided that the store is enabled.

        Permissions are checked later, for each recipient of a file.
        """
        if self.repository is None or self._node.config.files is None:
            raise errors.Unsupported(DISABLED_MESSAGE)

    def _notify_recipient(self, record: FileMetadata) -> None:
        message = Message(kinds.PUSH, f"{STORE}.stored", msgspec.json.encode(record.info()), kinds.JSON)
        self._node[CoreService].node_api.push_user(record.realm, record.to, "", message)


class FileCollector(Collector):
    """Collects the number and size of stored files."""

    def __init__(self, repository: FileRepository) -> None:
        self._repository = repository

    def collect(self) -> Iterator[Metric]:
        sizes = [stored.record.size for stored in self._repository.files.values()]
        yield GaugeMetricFamily("relay_files_stored", "Stored files, including partial ones.", value=len(sizes))
        yield GaugeMetricFamily("relay_files_stored_bytes", "Stored bytes, as charged to quotas.", value=sum(sizes))
