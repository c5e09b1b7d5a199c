"""Provides keys, leases, elections, revocations and memberships on top of the command log in Redis."""

from __future__ import annotations

from functools import partial

import msgspec
from twisted.internet.threads import deferToThreadPool

from relay.cluster.coordination.kv_client import KeyValueClient
from relay.cluster.coordination.lease_clock import LeaseClock
from relay.cluster.coordination.procedures import PREFIX, ClusterProcedures, KeyValueProcedures
from relay.cluster.coordination.shared_tables import ReplicatedTables, row_key
from relay.cluster.kv.machine import KeyValueMachine
from relay.core.auth.revocations import TABLE as REVOKED
from relay.core.rpc.local_access import create_guard
from relay.errors import Full
from relay.node.auth import AuthService
from relay.node.cluster.app_config import PREFIX as CONFIG_PREFIX
from relay.node.cluster.app_config import AppConfig
from relay.node.cluster.shared_tables import SharedTableSync
from relay.node.core import CoreService
from relay.node.redis.storage import RedisStorageService
from relay.node.service import NodeServices
from relay.redis.state.command_log import RedisCommandLog
from relay.redis.state.roster import Roster


class RedisKeyValueStore:
    """This process's replica of the key-value store, and the procedures and tables that are built on it."""

    def __init__(self, node: NodeServices, roster: Roster) -> None:
        config = node.config.redis
        assert config is not None
        reactor = node.reactor
        core = node[CoreService]
        storage = node[RedisStorageService]
        self._name = config.prefix
        self._revocations = node[AuthService].revocations
        self._may_lack_revocations = True

        machine = KeyValueMachine()
        self.log = RedisCommandLog(storage.client, storage.names, machine, roster, reactor)
        self.log.on_rebuilt.append(self._state_rebuilt)
        self.client = KeyValueClient(
            machine,
            self.log,
            reactor,
            write_timeout_s=config.keys.write_timeout_s,
            writes_max=config.keys.writes_max,
            watches_max=config.keys.watches_max,
        )
        self._lease_clock = LeaseClock(machine, self.client, reactor, config.keys.limits())
        self.tables = ReplicatedTables(reactor, SharedTableSync(core.hub, core.sessions, self._revocations).tables)

        for prefix in (PREFIX, CONFIG_PREFIX):
            core.hub.system_procedure_guards[prefix] = create_guard(core.hub, prefix, config.api)
        core.provide(KeyValueProcedures(self.client))
        core.provide(ClusterProcedures(self.client, self._describe))
        core.provide(AppConfig(self.client, partial(deferToThreadPool, reactor, reactor.getThreadPool())))

    def load_tables(self) -> None:
        """Apply the revocations and memberships, and follow their changes. Call this once the log has been read."""
        self.tables.start(self.client)

    def stop(self) -> None:
        """Stop writing in the background."""
        self.tables.stop()
        self._lease_clock.stop()

    def restore_revocations(self) -> None:
        """Write the revocations that this process knows to Redis, if Redis may have lost them or never had them."""
        if not self._may_lack_revocations:
            return
        try:
            for revocation in self._revocations:
                value = msgspec.json.encode(revocation)
                stored = self.client.state.keys.get(row_key(REVOKED, revocation.row_name))
                is_missing = stored is None or stored.value != value
                if is_missing and not self._revocations.has_expired(revocation.until):
                    self.tables.want(REVOKED, revocation.row_name, value)
        except Full:
            return  # The next call continues, when some of the writes have finished.
        self._may_lack_revocations = False

    def _state_rebuilt(self) -> None:
        self._may_lack_revocations = True

    def _describe(self) -> dict[str, object]:
        """Build the response to ``$raft.status``."""
        return {
            "cluster": self._name,
            **self.log.status(),
            **self.client.statistics(),
        }
