"""Provides keys, leases, elections, revocations and memberships on top of the command log in Redis."""

from __future__ import annotations

from functools import partial

from relay.config.key_groups import KeyGroup
from relay.core.rpc.key_group_access import KeyGroupGuard
from relay.core.rpc.local_access import create_guard
from relay.keys.key_quota import with_shared_space
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.procedures import PREFIX
from relay.keys.replica import DefaultKeysReplica, KeyGroupReplica
from relay.keys.shared_tables import ReplicatedTables
from relay.node.auth import AuthService
from relay.node.config_sources.app_config import PREFIX as CONFIG_PREFIX
from relay.node.config_sources.app_config import create_app_config
from relay.node.core import CoreService
from relay.node.redis.storage import RedisStorageService
from relay.node.service import NodeServices
from relay.node.shared_tables import SharedTableSync
from relay.redis.state.command_log import RedisCommandLog
from relay.redis.state.key_group_log import KeyGroupLog
from relay.redis.state.roster import Roster
from relay.wire import key_groups


class RedisKeyValueStore:
    """This process's replica of the key-value store, and the procedures and tables that are built on it.

    Attributes:
        logs: The log of the default keys, and those of the key groups.
    """

    def __init__(self, node: NodeServices, roster: Roster) -> None:
        config = node.config.redis
        assert config is not None
        reactor = node.reactor
        core = node[CoreService]
        storage = node[RedisStorageService]
        self._name = config.prefix

        machine = KeyValueMachine()
        self.log = RedisCommandLog(storage.client, storage.names, machine, roster, reactor)
        self._default = DefaultKeysReplica(
            machine,
            self.log,
            reactor,
            config.keys,
            with_shared_space(config.keys.limits()),
            self.log.read_epoch,
            documents_percent=lambda: core.hub.config.limits.realm_documents_percent,
        )
        self.client = self._default.keys
        table_sync = SharedTableSync(core.sessions, node[AuthService].revocation_sync, core.router.queues.schedules)
        self.tables = ReplicatedTables(reactor, table_sync.tables, table_sync.mark_damaged)

        for prefix in (PREFIX, CONFIG_PREFIX):
            core.hub.system_procedure_guards[prefix] = create_guard(core.hub, prefix, config.api)
        self._default.provide_procedures(core.provide, partial(self._describe, self.log))
        core.provide(create_app_config(self.client, node.config, reactor))

        self.logs = [self.log]
        self._groups = {group.name: self._open_group(node, roster, group) for group in node.config.key_groups}
        core.hub.system_procedure_guards[key_groups.NAMESPACE] = KeyGroupGuard(core.hub, config.api)

    def _open_group(self, node: NodeServices, roster: Roster, settings: KeyGroup) -> KeyGroupReplica:
        assert node.config.redis is not None
        storage = node[RedisStorageService]
        machine = KeyValueMachine()
        log = KeyGroupLog(storage.client, storage.names, machine, roster, node.reactor, settings.name)
        self.logs.append(log)
        replica = KeyGroupReplica(machine, log, node.reactor, settings, node.config.redis.keys, log.read_epoch)
        replica.provide_procedures(node[CoreService].provide, partial(self._describe, log))
        return replica

    def client_of(self, group: str) -> KeyValueClient:
        """Return the client of a configured key group."""
        return self.client if group == key_groups.DEFAULT_GROUP else self._groups[group].keys

    def load_tables(self) -> None:
        """Apply the revocations and memberships, and follow their changes. Call this once the log has been read."""
        self.tables.start(self.client)

    async def flush(self) -> None:
        """Wait until the pending writes of all groups have been made. Raises ``RelayError``."""
        await self.client.read_barrier()
        for replica in self._groups.values():
            await replica.keys.read_barrier()

    def stop(self) -> None:
        """Stop writing in the background."""
        self.tables.stop()
        self._default.stop()
        for replica in self._groups.values():
            replica.stop()

    def _describe(self, log: RedisCommandLog) -> dict[str, object]:
        return {"cluster": self._name, **log.status()}
