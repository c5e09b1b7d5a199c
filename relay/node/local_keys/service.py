"""The service behind the ``$raft`` and ``$config`` on a node that has neither a cluster nor the Redis store."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.core.rpc.local_access import create_guard
from relay.errors import ConfigError, Unavailable, Unsupported
from relay.interfaces.problems import Problem
from relay.node.core import CoreService
from relay.node.data_layout import has_separate_stores
from relay.node.service import NodeService, NodeServices
from relay.store.key_log import FILE, is_damage, keys_path_for

if TYPE_CHECKING:
    from relay.core.rpc.system_access import SystemProcedureGuard
    from relay.core.sessions.session import Session
    from relay.node.local_keys.store import LocalKeyValueStore

log = Logger()

PREFIXES: Final = ("$raft", "$config")
NOT_SHARED: Final = "these nodes share no key-value store; use store.kind: redis or a cluster"


class LocalKeyValueService(NodeService):
    """Creates the store at the first permitted call, so that it costs nothing on the many nodes that never use it."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._store: LocalKeyValueStore | None = None
        self._damage = ""
        hub = node[CoreService].hub
        for prefix in PREFIXES:
            guard = create_guard(hub, prefix, node.config.store.keys_api)
            hub.system_procedure_guards[prefix] = partial(self._check_access, guard)

    def startService(self) -> None:
        """Open the store if it exists, because its leases run out only while it is open."""
        super().startService()
        config = self._node.config
        if config.store.kind == "memory" or has_separate_stores(config):
            return
        if Path(keys_path_for(str(Path(config.data, config.store.file)))).exists():
            try:
                self._open()
            except Unavailable as error:  # The node can serve everything else, and each call tries again.
                if not self._damage:
                    log.warn("the key-value store is not available: {error}", error=str(error))

    def _check_access(self, guard: SystemProcedureGuard, session: Session, name: str) -> None:
        guard(session, name)
        self._open()

    def _open(self) -> None:
        if has_separate_stores(self._node.config):
            raise Unsupported(NOT_SHARED)
        if not self.running:
            raise Unavailable("the node is stopping")
        if self._damage:
            raise Unavailable(self._damage)
        if self._store is not None:
            return

        from relay.node.local_keys.store import LocalKeyValueStore

        try:
            self._store = LocalKeyValueStore(self._node)
        except ConfigError as error:
            raise Unavailable(str(error)) from None
        except sqlite3.Error as error:
            if not is_damage(error):
                raise Unavailable(f"{FILE} in the data directory cannot be opened: {error}") from None
            self._damage = f"{FILE} is damaged; stop the node, and restore a backup or run `relay store repair`"
            log.error("{damage} ({error})", damage=self._damage, error=str(error))
            raise Unavailable(self._damage) from None

    def problems(self) -> Iterator[Problem]:
        """Report a damaged file."""
        if self._damage:
            yield Problem("damage", self._damage)

    def stopService(self) -> Deferred[None] | None:
        """Close the store."""
        super().stopService()
        return None if self._store is None else self._store.close()
