"""Builds the cluster service: its write-ahead log, snapshot store, background threads and fatal-error handlers."""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import structs
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.python.threadpool import ThreadPool

from relay.cluster.clock import ClusterClock
from relay.cluster.identity import load_identity
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.service import ClusterService, ClusterStorage
from relay.config.cluster import MEMBERS, Cluster
from relay.errors import ConfigError, RelayError
from relay.interfaces import IRegistry, IStateMachine
from relay.internode.peers import MessageOptions
from relay.node.checks.cluster import ANY_PORT
from relay.node.data_layout import CLUSTER_DIRECTORY
from relay.store.filesystem import OsFileSystem
from relay.store.snapshots import SnapshotStore
from relay.store.wal.log import EXIT_STATUS_FATAL, WriteAheadLog, end_process
from relay.store.wal.rollback_markers import LogRollbackMarkers
from relay.store.wal.threads import LogThreads
from relay.store.wal.writer import GroupWrite, LogOptions
from relay.util.reactor_interface import IReactor

log = Logger()

MEMBER_DIRECTORY: Final = "member"
"""The subdirectory that a non-voting member uses as its data directory. It is emptied at each start."""
LOG_DIRECTORY: Final = "log"
SNAPSHOT_DIRECTORY: Final = "snapshots"
CACHED_S: Final = 5.0
"""The interval at which the cache of log entries is aged.

An entry stays cached for between one and two intervals, which is normally enough for it to be applied and replicated.
"""
EXIT_STATUS_REFUSED: Final = 1


def prepare_member(config: Cluster, data: Path) -> tuple[Cluster, Path]:
    """Prepare a non-voting member for this run.

    Returns:
        A copy of the ``cluster`` section with a random node number, and the path of the member's data directory, which
        has been emptied.

    Raises:
        ConfigError: If the directory is in use or cannot be prepared.
    """
    directory = data / MEMBER_DIRECTORY
    try:
        data.mkdir(parents=True, exist_ok=True, mode=0o700)
        # The lock is held until exit, so that a second process cannot empty the directory while it is in use.
        OsFileSystem().lock(f"{directory}.lock")
        if directory.exists():
            shutil.rmtree(directory)
    except BlockingIOError:
        raise ConfigError(f"data: another member runs with {data}; each node needs a directory of its own") from None
    except OSError as error:
        raise ConfigError(f"{error.filename or directory}: {error.strerror or error}") from None
    return structs.replace(config, node=secrets.choice(MEMBERS), listen=config.listen or ANY_PORT), directory


def make_cluster(
    config: Cluster,
    data: Path,
    reactor: IReactor,
    machines: Mapping[int, IStateMachine],
    on_started: Callable[[MultiRaft], object] | None = None,
    messages: MessageOptions | None = None,
    registries: Sequence[IRegistry] = (),
    clock: ClusterClock | None = None,
    on_fatal: Callable[[BaseException], object] | None = None,
) -> ClusterService:
    """Create the cluster service, blocking while its log is recovered. Raise ``ConfigError`` if that fails.

    If the disk fails later, or the cluster refuses the node, ``on_fatal`` is called from any thread. By default, the
    process ends.
    """
    directory = data / CLUSTER_DIRECTORY
    identity = load_identity(directory, config.name, config.node, secrets.token_bytes)
    storage = open_storage(config, directory, identity.incarnation, reactor, on_fatal or end_process)
    return ClusterService(
        config,
        identity,
        storage,
        machines,
        reactor,
        random_bytes=secrets.token_bytes,
        on_fatal=on_fatal or _exit_fatal,
        on_refused=_exit_refused if on_fatal is None else lambda reason: on_fatal(ConfigError(reason)),
        on_started=on_started,
        messages=messages or MessageOptions(),
        registries=registries,
        clock=clock,
    )


def open_storage(
    config: Cluster, directory: Path, incarnation: bytes, reactor: IReactor, on_fatal: Callable[[BaseException], object]
) -> ClusterStorage:
    """Open the log and snapshots in ``directory`` and create their threads.

    Raises:
        ConfigError: If the files are inaccessible or corrupt, or have been replaced by an older copy.
    """
    options = LogOptions(
        segments_max=config.log_bytes_max // LogOptions().segment_bytes,
        groups_max=min(config.groups_max + 1, LogOptions().groups_max),
    )
    files = OsFileSystem()
    wal = WriteAheadLog(files, str(directory / LOG_DIRECTORY), options, on_fatal=on_fatal)
    snapshots = SnapshotStore(files, str(directory / SNAPSHOT_DIRECTORY), on_fatal=on_fatal)
    markers = LogRollbackMarkers(str(directory), wal.directory, incarnation, reactor)

    try:
        wal.open()
        snapshots.open()
        markers.check_and_mark()
    except ConfigError:
        raise
    except RelayError as error:
        raise ConfigError(str(error)) from None
    except OSError as error:
        raise ConfigError(f"{error.filename or directory}: {error.strerror or error}") from None

    threads = LogThreads(wal, reactor.callFromThread)
    pool = ThreadPool(0, 1, "relay-snapshots")  # a single thread runs the jobs in order
    ageing = LoopingCall(wal.table.age_cache)
    ageing.clock = reactor
    started = False

    def start() -> None:
        nonlocal started
        started = True
        pool.start()
        threads.start()
        markers.start()
        ageing.start(CACHED_S).addErrback(lambda failure: log.failure("expiring the log cache failed", failure))

    def stop(stopped: Callable[[], object]) -> None:
        def close() -> None:
            if started:
                pool.stop()
            if ageing.running:
                ageing.stop()
            wal.close()
            markers.close()
            stopped()

        if started and wal.failed is None:
            threads.stop(close)
        else:
            close()

    stores = RaftStores(wal, snapshots, GroupWrite, partial(_run_in_pool, pool, reactor))
    return ClusterStorage(stores, wal.run_once, start, stop)


def _run_in_pool(
    pool: ThreadPool, reactor: IReactor, work: Callable[[], Any], done: Callable[[Any, BaseException | None], object]
) -> None:
    def finished(success: bool, result: Any) -> None:
        if success:
            reactor.callFromThread(done, result, None)
        else:
            failure: Failure = result
            reactor.callFromThread(done, None, failure.value)

    pool.callInThreadWithCallback(finished, work)


def _exit_fatal(error: BaseException) -> None:
    """Exit immediately. The state in memory or on disk is unreliable, so no more writes may be acknowledged."""
    try:
        os.write(2, f"relay: fatal: cluster: {type(error).__name__}: {error}\n".encode())
    finally:  # also when standard error is closed
        os._exit(EXIT_STATUS_FATAL)


def _exit_refused(reason: str) -> None:
    """Exit because the node is not allowed to join the cluster.

    If it kept running, it would serve clients without the cluster's state.
    """
    try:
        os.write(2, f"relay: {reason}\n".encode())
    finally:  # also when standard error is closed
        os._exit(EXIT_STATUS_REFUSED)


def log_bytes(storage: ClusterStorage) -> int:
    """Return the size on disk of the write-ahead log that all Raft groups share."""
    wal = storage.stores.log
    assert isinstance(wal, WriteAheadLog)
    return wal.counters.segments * wal.options.segment_bytes
