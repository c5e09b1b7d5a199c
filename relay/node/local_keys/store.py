"""Opens a single node's key-value store and key groups, and provides their procedures."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from twisted.internet.defer import Deferred

from relay.config.cluster import ClusterKeys
from relay.keys.key_quota import with_shared_space
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.replica import DefaultKeysReplica, KeyGroupReplica
from relay.node.config_sources.app_config import create_app_config
from relay.node.core import CoreService
from relay.node.local_keys.command_log import TERM, LocalCommandLog
from relay.node.service import NodeServices
from relay.store.key_log import KeyLogFile, keys_path_for
from relay.store.sqlite.rollback_markers import last_rollback_us
from relay.wire.key_groups import DEFAULT_GROUP

_LIMITS_WITH_SHARED_SPACE: Final = with_shared_space(ClusterKeys().limits())


class LocalKeyValueStore:
    """The default keys or a configured key group, while open. The constructor raises the errors of ``KeyLogFile``."""

    def __init__(self, node: NodeServices, group: str) -> None:
        core = node[CoreService]
        machine = KeyValueMachine()
        log = self._log = _open_log(node, machine, group)
        defaults = ClusterKeys()

        self._replica: DefaultKeysReplica | KeyGroupReplica
        if group == DEFAULT_GROUP:
            self._replica = DefaultKeysReplica(
                machine,
                log,
                node.reactor,
                defaults,
                defaults.limits(),
                log.read_epoch,
                documents_percent=lambda: core.hub.config.limits.realm_documents_percent,
            )
            core.provide(create_app_config(self._replica.keys, node.config, node.reactor))
        else:
            settings = next(each for each in node.config.key_groups if each.name == group)
            self._replica = KeyGroupReplica(machine, log, node.reactor, settings, defaults, log.read_epoch)

        self.client = self._replica.keys
        machine.leader_changed(log.node, TERM, True)
        self._replica.provide_procedures(core.provide, lambda: {"cluster": "", **log.status()})

    def add_shared_space(self) -> None:
        """Keep the rows of shared tables from using up the space of the application's keys."""
        self._replica.lease_clock.set_limits(_LIMITS_WITH_SHARED_SPACE)

    def close(self) -> Deferred[None]:
        """Stop expiring leases, and close the file."""
        self._replica.stop()
        return self._log.close()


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
