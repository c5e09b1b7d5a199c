"""Opens a single node's key-value store and key groups, and provides their procedures."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Final

from twisted.internet.defer import Deferred

from relay.config.cluster import ClusterKeys
from relay.config.key_groups import KeyGroup
from relay.keys.key_group import KeyGroupReplica
from relay.keys.key_quota import with_shared_space
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.lease_clock import LeaseClock
from relay.keys.procedures import ClusterProcedures, KeyValueProcedures
from relay.node.config_sources.app_config import AppConfig
from relay.node.core import CoreService
from relay.node.local_keys.command_log import TERM, LocalCommandLog
from relay.node.service import NodeServices
from relay.store.key_log import KeyLogFile, keys_path_for
from relay.store.sqlite.rollback_markers import last_rollback_us
from relay.util.threads import PARSING
from relay.wire.key_groups import DEFAULT_GROUP

_LIMITS_WITH_SHARED_SPACE: Final = with_shared_space(ClusterKeys().limits())


class LocalKeyValueStore:
    """The open store. The constructor raises the errors of ``KeyLogFile``."""

    def __init__(self, node: NodeServices) -> None:
        machine = KeyValueMachine()
        self._log = _open_log(node, machine, DEFAULT_GROUP)

        core = node[CoreService]
        defaults = ClusterKeys()
        client = KeyValueClient(
            machine,
            self._log,
            node.reactor,
            write_timeout_s=defaults.write_timeout_s,
            documents_percent=lambda: core.hub.config.limits.realm_documents_percent,
            read_epoch=self._log.read_epoch,
        )
        self._lease_clock = LeaseClock(machine, client, node.reactor, defaults.limits())
        machine.leader_changed(self._log.node, TERM, True)

        core.provide(KeyValueProcedures(client))
        core.provide(ClusterProcedures(client, lambda: {"cluster": "", **self._log.status(), **client.statistics()}))
        in_thread = partial(PARSING.run, node.reactor)
        core.provide(AppConfig(client, in_thread, node.config.config_sources, node.config.registry))
        self.client = client

    def add_shared_space(self) -> None:
        """Keep the rows of shared tables from using up the space of the application's keys."""
        self._lease_clock.set_limits(_LIMITS_WITH_SHARED_SPACE)

    def close(self) -> Deferred[None]:
        """Stop expiring leases, and close the file."""
        self._lease_clock.stop()
        return self._log.close()


class LocalKeyGroup:
    """An open key group. The constructor raises the errors of ``KeyLogFile``."""

    def __init__(self, node: NodeServices, settings: KeyGroup) -> None:
        machine = KeyValueMachine()
        self._log = _open_log(node, machine, settings.name)
        self._replica = KeyGroupReplica(machine, self._log, node.reactor, settings, ClusterKeys(), self._log.read_epoch)
        self.client = self._replica.keys
        machine.leader_changed(self._log.node, TERM, True)
        self._replica.provide_procedures(node[CoreService].provide, lambda: {"cluster": "", **self._log.status()})

    def close(self) -> Deferred[None]:
        """Stop expiring leases, and close the file."""
        self._replica.stop()
        return self._log.close()


def open_store(node: NodeServices, group: str) -> LocalKeyValueStore | LocalKeyGroup:
    """Open the default keys, or a configured key group."""
    if group == DEFAULT_GROUP:
        return LocalKeyValueStore(node)
    return LocalKeyGroup(node, next(settings for settings in node.config.key_groups if settings.name == group))


def _open_log(node: NodeServices, machine: KeyValueMachine, group: str) -> LocalCommandLog:
    path = ":memory:"
    position_min = 0
    if node.config.store.kind != "memory":
        store_path = str(Path(node.config.data, node.config.store.file))
        path = keys_path_for(store_path, group)
        # Positions are fencing tokens and lease IDs, so those of lost writes must not be used again. As on Redis, they
        # continue from the time, which no log outruns. That keeps them increasing in a later move to Redis, too.
        # The same holds for revisions, which never exceed the position.
        position_min = last_rollback_us(store_path)
    file = KeyLogFile(path)
    try:
        return LocalCommandLog(machine, file, node.reactor, position_min)
    except BaseException:
        file.close()
        raise
