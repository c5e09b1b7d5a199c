"""The service behind ``$raft``, ``$keys`` and ``$config`` on a node that has neither a cluster nor the Redis store."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import Logger

from relay.core.rpc.key_group_access import KeyGroupGuard
from relay.core.rpc.local_access import create_guard
from relay.errors import ConfigError, RelayError, Unavailable, Unsupported
from relay.interfaces.problems import Problem
from relay.node.core import CoreService
from relay.node.data_layout import has_separate_stores
from relay.node.local_keys.memberships import Membership, StoredMemberships, read_memberships
from relay.node.service import NodeService, NodeServices
from relay.store.key_log import is_damage, keys_file_name, keys_path_for
from relay.util.coroutines import start_coroutine
from relay.wire import key_groups
from relay.wire.key_groups import DEFAULT_GROUP

if TYPE_CHECKING:
    from relay.core.rpc.system_access import SystemProcedureGuard
    from relay.core.sessions.session import Session
    from relay.keys.kv_client import KeyValueClient
    from relay.node.local_keys.store import LocalKeyValueStore

log = Logger()

PREFIXES: Final = ("$raft", "$config")
NOT_SHARED: Final = "these nodes share no key-value store; use store.kind: redis or a cluster"


class LocalKeyValueService(NodeService):
    """Creates a store at the first permitted call, so that it costs nothing on the many nodes that never use it."""

    is_always_awaited = True

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._stores: dict[str, LocalKeyValueStore] = {}
        self._damage: dict[str, str] = {}  # by key group
        self._memberships = StoredMemberships(node.reactor, self._open_for_memberships)
        hub = node[CoreService].hub
        access = node.config.store.keys_api
        for prefix in PREFIXES:
            hub.system_procedure_guards[prefix] = partial(self._check_access, create_guard(hub, prefix, access))
        hub.system_procedure_guards[key_groups.NAMESPACE] = KeyGroupGuard(hub, access, self._open)

    def startService(self) -> None:
        """Open the stores that exist, because their leases run out only while they are open."""
        super().startService()
        config = self._node.config
        if config.store.kind == "memory" or has_separate_stores(config):
            return
        for group in (DEFAULT_GROUP, *(settings.name for settings in config.key_groups)):
            if not Path(keys_path_for(str(Path(config.data, config.store.file)), group)).exists():
                continue
            try:
                self._open(group)
            except Unavailable as error:  # The node can serve everything else, and each call tries again.
                if group not in self._damage:
                    log.warn("the key-value store is not available: {error}", error=str(error))
        if self._node.owns_data:
            self._load_memberships()

    def _load_memberships(self) -> None:
        keys = self.key_store()
        stored = [] if keys is None else read_memberships(keys)
        if stored:
            self._open_for_memberships()
        self._keep_memberships(stored)

    def _keep_memberships(self, stored: list[Membership]) -> None:
        """Apply the stored memberships, and store all changes from now on."""
        memberships = self._node[CoreService].sessions.memberships
        memberships.store = self._memberships
        try:
            for membership in stored:
                memberships.join(*membership)
        except RelayError as error:
            log.warn("not all stored subscriptions of users are in effect: {error}", error=str(error))

    def _open_for_memberships(self) -> KeyValueClient:
        self._open()
        store = self._stores[DEFAULT_GROUP]
        store.add_shared_space()
        return store.client

    def _check_access(self, guard: SystemProcedureGuard, session: Session, name: str) -> None:
        guard(session, name)
        self._open()

    def _open(self, group: str = DEFAULT_GROUP) -> None:
        if has_separate_stores(self._node.config):
            raise Unsupported(NOT_SHARED)
        if not self.running:
            raise Unavailable("the node is stopping")
        if group in self._damage:
            raise Unavailable(self._damage[group])
        if group in self._stores:
            return

        from relay.keys.kv.commands import UnreadableCommand
        from relay.keys.kv.snapshot import BadSnapshot
        from relay.node.local_keys.store import LocalKeyValueStore

        file_name = keys_file_name(group)
        try:
            self._stores[group] = LocalKeyValueStore(self._node, group)
        except ConfigError as error:
            raise Unavailable(str(error)) from None
        except sqlite3.Error as error:
            if not is_damage(error):
                raise Unavailable(f"{file_name} in the data directory cannot be opened: {error}") from None
            damage = f"{file_name} is damaged; stop the node, and restore a backup or run `relay store repair`"
            raise self._report_damage(group, damage, error) from None
        except (UnreadableCommand, BadSnapshot) as error:
            # The checksums are right, so ``repair`` would change nothing.
            damage = f"{file_name} cannot be decoded; run the version of relay that wrote it, or restore a backup"
            raise self._report_damage(group, damage, error) from None

    def _report_damage(self, group: str, damage: str, cause: Exception) -> Unavailable:
        """Take a group out of service, and return the error for its callers."""
        self._damage[group] = damage
        log.error("{damage} ({error})", damage=damage, error=str(cause))
        return Unavailable(damage)

    def key_store(self) -> KeyValueClient | None:
        """Return the store, if a call has opened it."""
        store = self._stores.get(DEFAULT_GROUP)
        return None if store is None else store.client

    def open_keys(self, group: str) -> KeyValueClient:
        """Open a key group, and return its client."""
        self._open(group)
        return self._stores[group].client

    def problems(self) -> Iterator[Problem]:
        """Report the damaged files."""
        for damage in self._damage.values():
            yield Problem("damage", damage)

    def stopService(self) -> Deferred[Any] | None:
        """Close the stores."""
        super().stopService()
        return start_coroutine(self._close_stores()) if self._stores else None

    async def _close_stores(self) -> None:
        await self._memberships.close()
        await gatherResults([store.close() for store in self._stores.values()])
