"""Describes a process's stores to the core, which does not know the deployment that provides them.

Most stores are given as functions, because they are created after the core and deliver into it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import attrs

from relay.core.last_values.base import BaseLastValues
from relay.core.last_values.table import LastValueTable
from relay.interfaces import IHistory, IPresence, IQueueStore, ISessionStore

if TYPE_CHECKING:
    from relay.core.hub import Hub


@attrs.frozen
class HistoryStore:
    """The store for one ``history.kind``, and the facts about it that the core needs.

    Attributes:
        open: Returns the store, or None if the node has none.
        empty_epoch: The epoch of an empty history. It must differ between stores that can hold different publications.
        is_asynchronous: Whether delivery has to wait until a write has finished.
        is_in_memory: Whether the publications are in the memory of a relay process, so that batching gains nothing.
        tracks_positions: Whether the store itself finds and fetches the publications that this process has missed.
        keeps_order: Returns whether the store honours ``HistoryAppend._follows``.
        accepts_forwarded: Whether to store the publications that nodes with separate stores forward to this one.
    """

    open: Callable[[], IHistory | None] = lambda: None
    empty_epoch: str = "-"
    is_asynchronous: bool = True
    is_in_memory: bool = False
    tracks_positions: bool = False
    keeps_order: Callable[[], bool] = lambda: False
    accepts_forwarded: bool = True


@attrs.define(kw_only=True)
class Stores:
    """The stores of one process. ``relay.node.deployment`` builds them, and they never change afterwards.

    Attributes:
        histories: The history stores, by ``history.kind``.
        queues: Returns the store of the queues that this process runs.
        has_separate_queues: Whether there may be other nodes, each with queues of its own.
        last_seen: Records when users were last seen.
        last_values: Creates the process's last values. By default, it owns them, and holds them only in memory.
        unshared_values_reason: Why the nodes have no common authority for their last values, or "" if they have one.
        sessions: The store to load persistent sessions from, unless ``relay.node.sharing`` installs a shared one.
    """

    histories: dict[str, HistoryStore] = attrs.Factory(dict)
    queues: Callable[[], IQueueStore] | None = None
    has_separate_queues: bool = False
    last_seen: IPresence | None = None
    last_values: Callable[[Hub], BaseLastValues] = LastValueTable
    unshared_values_reason: str = ""
    sessions: ISessionStore | None = None

    def history(self, kind: str) -> HistoryStore:
        """Return the store for a ``history.kind``."""
        return self.histories.get(kind) or HistoryStore()

    def replace_history(self, kind: str, open_store: Callable[[], IHistory]) -> None:
        """Keep one kind of history in a store that other processes use too."""
        local = self.histories[kind]
        self.histories[kind] = attrs.evolve(local, open=open_store, is_asynchronous=True, keeps_order=lambda: False)


def local_histories(
    memory: Callable[[], IHistory], durable: Callable[[], IHistory], run_id: str = "", disk_id: str = ""
) -> dict[str, HistoryStore]:
    """Describe a process's own history stores. ``run_id`` changes at each restart, and ``disk_id`` with the disk."""
    return {
        "memory": HistoryStore(memory, f"-{run_id}", is_asynchronous=False, is_in_memory=True),
        "durable": HistoryStore(durable, f"-{disk_id}", keeps_order=lambda: True),
    }
