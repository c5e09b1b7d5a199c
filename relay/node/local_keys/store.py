"""Opens a single node's key-value store, and provides its ``$raft`` and ``$config`` procedures."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool

from relay.cluster.coordination.kv_client import KeyValueClient
from relay.cluster.coordination.lease_clock import LeaseClock
from relay.cluster.coordination.procedures import ClusterProcedures, KeyValueProcedures
from relay.cluster.kv.machine import KeyValueMachine
from relay.config.cluster import ClusterKeys
from relay.node.cluster.app_config import AppConfig
from relay.node.core import CoreService
from relay.node.local_keys.command_log import TERM, LocalCommandLog
from relay.node.service import NodeServices
from relay.store.key_log import KeyLogFile, keys_path_for


class LocalKeyValueStore:
    """The open store. The constructor raises the errors of ``KeyLogFile``."""

    def __init__(self, node: NodeServices) -> None:
        machine = KeyValueMachine()
        path = ":memory:"
        if node.config.store.kind != "memory":
            path = keys_path_for(str(Path(node.config.data, node.config.store.file)))
        file = KeyLogFile(path)
        try:
            self._log = LocalCommandLog(machine, file, node.reactor)
        except BaseException:
            file.close()
            raise

        defaults = ClusterKeys()
        client = KeyValueClient(machine, self._log, node.reactor, write_timeout_s=defaults.write_timeout_s)
        self._lease_clock = LeaseClock(machine, client, node.reactor, defaults.limits())
        machine.leader_changed(self._log.node, TERM, True)

        core = node[CoreService]
        core.provide(KeyValueProcedures(client))
        core.provide(ClusterProcedures(client, lambda: {"cluster": "", **self._log.status(), **client.statistics()}))
        core.provide(AppConfig(client, partial(deferToThreadPool, node.reactor, node.reactor.getThreadPool())))

    def close(self) -> Deferred[None]:
        """Stop expiring leases, and close the file."""
        self._lease_clock.stop()
        return self._log.close()
