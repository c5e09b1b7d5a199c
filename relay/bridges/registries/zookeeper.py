"""Service discovery with ZooKeeper, built on kazoo. An instance is an ephemeral znode ``PREFIX/SERVICE/ID``.

kazoo maintains and re-establishes the session in its own threads, which pass results to the reactor.
"""

from __future__ import annotations

import logging
from typing import Any

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException, NoAuthError, NoNodeError
from kazoo.retry import KazooRetry
from kazoo.security import make_acl, make_digest_acl
from twisted.internet.defer import Deferred, FirstError, TimeoutError, gatherResults
from twisted.python.failure import Failure

from relay.bridges.registries.base import Record, RecordCatalog, SkippedEntries
from relay.config.registry import Registry
from relay.errors import Unavailable
from relay.util.reactor_interface import IReactor
from relay.util.threads import BLOCKING_CLIENTS


class _Denied(Unavailable):
    """A znode's ACL forbids the request."""


class ZooKeeper(RecordCatalog):
    """A ``RecordCatalog`` backed by ZooKeeper.

    If a username is configured, the znodes that it creates are read-only for everyone else.
    """

    def __init__(self, section: Registry, reactor: IReactor) -> None:
        self._section = section
        self._reactor = reactor
        user = section.username
        password = str(section.password)
        silent_logger = logging.Logger("kazoo", logging.CRITICAL)  # kazoo would log every connection attempt
        self._client = KazooClient(
            ",".join(section.addresses),
            timeout=section.ttl_s,
            logger=silent_logger,
            auth_data=[("digest", f"{user}:{password}")] if user else None,
            connection_retry=KazooRetry(max_tries=-1, max_delay=section.look_s),
        )
        acl = [make_digest_acl(user, password, all=True), make_acl("world", "anyone", read=True)]
        self._acl = acl if user else None
        self._connected_event: Any = None
        self._path = ""
        self._skipped = SkippedEntries()

    async def records(self, service: str) -> list[Record]:
        """Return the data of the znodes under ``service``."""
        client = await self._connected_client()
        path = f"{self._section.prefix}/{service}"
        children = await self._to_deferred(client.get_children_async(path))
        names = sorted(children or ())[: self._section.instances_max]

        denials: list[Unavailable] = []

        def skip_if_denied(failure: Failure) -> None:
            # Whoever creates a znode chooses who may read it.
            if not isinstance(failure.value, _Denied):
                failure.raiseException()
            denials.append(failure.value)

        reads = gatherResults(
            [self._to_deferred(client.get_async(f"{path}/{name}")).addErrback(skip_if_denied) for name in names],
            consumeErrors=True,
        )
        try:
            znodes = await reads
        except FirstError as error:
            error.subFailure.raiseException()
        self._skipped.report(service, denials, len(names))
        return [Record(value=znode[0] or b"") for znode in znodes if znode]

    async def register_record(self, service: str, record: Record) -> None:
        """Create the znode for ``record``. If this session already owns the znode, update its data if necessary."""
        client = await self._connected_client()
        path = self._path = f"{self._section.prefix}/{service}/{record.id}"
        value, stat = await self._to_deferred(client.get_async(path)) or (b"", None)
        session_id, _ = client.client_id or (0, b"")
        if stat is not None and stat.ephemeralOwner == session_id:
            if value != record.value:
                await self._to_deferred(client.set_async(path, record.value))
            return

        if stat is not None:  # left by an earlier process whose session has not expired yet
            await self._to_deferred(client.delete_async(path))
        await self._to_deferred(client.ensure_path_async(path.rpartition("/")[0]))
        await self._to_deferred(client.create_async(path, record.value, acl=self._acl, ephemeral=True))

    async def withdraw(self) -> None:
        """Delete this node's znode, if connected."""
        path, self._path = self._path, ""
        if path and self._client.connected:
            await self._to_deferred(self._client.delete_async(path))

    async def close(self) -> None:
        """End the ZooKeeper session."""
        if self._connected_event is not None:
            await BLOCKING_CLIENTS.run(self._reactor, self._close_in_thread)

    def _close_in_thread(self) -> None:
        self._client.stop()
        self._client.close()

    async def _connected_client(self) -> Any:
        """Return the kazoo client, or raise ``Unavailable`` if it is disconnected.

        A disconnected client must not be used, because it would queue requests without limit.
        """
        if self._connected_event is None:
            self._connected_event = self._client.start_async()
            await BLOCKING_CLIENTS.run(self._reactor, self._connected_event.wait, self._section.timeout_s)
        if not self._client.connected:
            raise Unavailable(f"no connection to ZooKeeper at {', '.join(self._section.addresses)}")
        return self._client

    def _to_deferred(self, async_result: Any) -> Deferred[Any]:
        waiting: Deferred[Any] = Deferred()

        def complete() -> None:
            if not waiting.called:
                waiting.callback(async_result.value if async_result.successful() else Failure(async_result.exception))

        def failed(failure: Failure) -> None:
            if failure.trap(NoNodeError, KazooException, TimeoutError) is not NoNodeError:
                error_class = _Denied if failure.check(NoAuthError) else Unavailable
                raise error_class(f"ZooKeeper: {type(failure.value).__name__}")

        async_result.rawlink(lambda _: self._reactor.callFromThread(complete))
        return waiting.addTimeout(self._section.timeout_s, self._reactor).addErrback(failed)
