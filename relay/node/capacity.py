"""Reports the capacities of the core and of the shared keys that are nearly used up.

The stores' capacities are reported by the services that own the stores.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from relay.interfaces.capacity import Capacity, capacity_problems
from relay.interfaces.problems import Problem
from relay.node.core import CoreService
from relay.node.service import NodeService, NodeServices

if TYPE_CHECKING:
    from relay.keys.kv_client import KeyValueClient

NAMED_PERCENT: Final = 25
"""A realm whose documents take at least this much of the full keys is named as a cause."""
LIMIT_DOCUMENTS: Final = "delete some, or set limits.realm_documents_percent"


class CapacityService(NodeService):
    """Reports the problems of the kind ``capacity``."""

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._core = node[CoreService]

    def problems(self) -> Iterator[Problem]:
        """Yield a problem for each capacity that is nearly used up."""
        yield from capacity_problems(self._core_capacities())
        yield from self._core.router.procedures.provider_limit.problems()
        yield from self._core.router.queues.registry.job_ends.refusals.problems()
        keys = self._node.key_store()
        if keys is not None:
            yield from key_problems(keys)
        yield from self._core.hub.budgets.refusals.problems()

    def tick(self, now_s: float) -> None:
        """Forget the users whose budgets have recovered."""
        self._core.hub.budgets.expire(now_s)

    def _core_capacities(self) -> Iterator[Capacity]:
        config = self._core.hub.config
        router = self._core.router
        yield Capacity(
            "limit on channels with subscribers",
            router.channels.channel_count,
            config.limits.channels_max,
            "raise limits.channels_max, or lower limits.subscriptions_max",
        )
        yield Capacity(
            "limit on queues",
            len(router.queues.registry.queues),
            config.queue_limits.queues_max,
            "raise queue_limits.queues_max, set user_budget, or empty some with `relay queue purge --pattern`",
        )
        yield Capacity(
            "limit on last values",
            router.last_values.count,
            config.last_values.values_max,
            "raise last_values.values_max, or let clients retain fewer",
        )
        yield Capacity(
            "space for last values",
            router.last_values.bytes,
            config.last_values.bytes_max,
            "raise last_values.bytes_max, or let clients retain fewer",
        )


def key_problems(keys: KeyValueClient) -> Iterator[Problem]:
    """Yield a problem for each limit of the default keys that is nearly reached."""
    key_count, keys_max, size, bytes_max = keys.usage()
    documents = keys.state.keys.documents
    by_count = Capacity("limit on keys", key_count, keys_max, "raise keys.keys_max, or delete keys")
    if by_count.is_nearly_full:
        yield _full_keys_problem(by_count, documents.count_by_realm)
    by_size = Capacity("space for keys", size, bytes_max, "raise keys.bytes_max, or delete keys")
    if by_size.is_nearly_full:
        yield _full_keys_problem(by_size, documents.bytes_by_realm)

    leases = Capacity(
        "limit on leases",
        len(keys.state.leases),
        keys.state.limits.leases_max,
        "raise keys.leases_max, or revoke those that `relay kv leases` shows to be unused",
    )
    watches = Capacity(
        "limit on watches of keys", keys.watch_count, keys.watches_max, "raise keys.watches_max, or close some watches"
    )
    yield from capacity_problems((leases, watches))


def _full_keys_problem(capacity: Capacity, usage_by_realm: dict[str, int]) -> Problem:
    """Return the problem of keys that are nearly full, which names the realm whose documents take the most."""
    realm = max(usage_by_realm, key=usage_by_realm.__getitem__, default=None)
    if realm is None or 100 * usage_by_realm[realm] < NAMED_PERCENT * capacity.used:
        return Problem("capacity", capacity.describe())

    capacity = capacity._replace(remedy=LIMIT_DOCUMENTS)
    return Problem(
        "capacity",
        capacity.describe(f"the documents of realm {unquote(realm)!r} take the most"),
        public_message=capacity.describe("the documents of one realm take the most"),
    )
