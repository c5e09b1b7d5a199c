"""Gives a process an inbox on every shard of a Redis Cluster, so that its links can be spread over the shards.

Each link uses one inbox, which keeps its frames in order. An inbox whose subscription is lost is replaced by one with a
new name, so its senders notice the loss (see ``transport``).
"""

from __future__ import annotations

import random
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from relay.redis.client import RedisClient
from relay.redis.cluster import Address, slot_of
from relay.redis.shard_subscriber import ShardSubscriber

CANDIDATE_NAMES: Final = 1000
"""The number of random names among which one is sought for each shard. A shard with very few slots may get none."""
TAG_BYTES: Final = 9


class ShardInboxes:
    """This process's inboxes, and its means of sending to those of others.

    Args:
        on_frame: Called with the content of each message.
        on_changed: Called after ``names`` has changed.

    Attributes:
        names: The inboxes to announce.
    """

    def __init__(
        self,
        client: RedisClient,
        prefix: str,
        on_frame: Callable[[bytes], object],
        on_changed: Callable[[], object],
        clock: IReactorTime,
    ) -> None:
        self.names: tuple[str, ...] = ()
        self._client = client
        self._prefix = prefix
        self._on_changed = on_changed
        self._subscriber = ShardSubscriber(client, lambda _, content: on_frame(content), self._subscribed, clock)
        self._pending: set[str] = set()
        self._confirmed: set[str] = set()

    def start(self) -> None:
        """Subscribe as soon as the client has found a cluster."""
        self._subscriber.start()
        self._client.observers.append(self._add_missing)

    def stop(self) -> None:
        """Close the connections."""
        self._subscriber.stop()

    def poll(self) -> None:
        """Replace lost inboxes, and stop waiting for unreachable shards. Call this about once a second."""
        self._update_names()
        self._add_missing()

    def choose(self, offered: Iterable[str], in_use: Iterable[str]) -> str:
        """Return the one of a peer's inboxes whose shard has the fewest links, or "" if none is reachable."""
        cluster = self._client.cluster
        if cluster is None or not self.names:  # A starting process is not connected to all shards yet.
            return ""
        reachable = [name for name in offered if cluster.is_connected(name)]
        random.shuffle(reachable)
        link_counts = Counter(map(self._shard_of, in_use))
        return min(reachable, key=lambda name: link_counts[self._shard_of(name)], default="")

    def publish(self, inbox: str, content: bytes) -> Deferred[Any]:
        """Send a message to a peer's inbox, and return the number of recipients."""
        return self._client.execute(inbox, "SPUBLISH", self._prefix + inbox, content)

    def _shard_of(self, name: str) -> Address | None:
        return None if self._client.cluster is None else self._client.cluster.owner(slot_of(name))

    def _add_missing(self) -> None:
        if self._client.cluster is None:
            return
        missing = self._client.cluster.owners().difference(map(self._shard_of, self._pending | self._confirmed))
        if not missing:
            return

        # Prefer high slots, because ``redis-cli --cluster reshard`` moves a shard's lowest ones first.
        candidates = [f"{{{secrets.token_hex(TAG_BYTES)}}}" for _ in range(CANDIDATE_NAMES)]
        highest = {self._shard_of(name): name for name in sorted(candidates, key=slot_of)}
        for shard, name in highest.items():
            if shard in missing:
                self._pending.add(name)
                self._subscriber.add((self._prefix + name).encode())
        self._subscriber.flush()

    def _subscribed(self, are_subscribed: bool, channels: Collection[bytes]) -> None:
        names = {channel.decode().removeprefix(self._prefix) for channel in channels}
        if are_subscribed:
            self._confirmed |= names & self._pending
            self._pending -= names
            if not self._pending:  # Otherwise all links would go to the shard that answers first.
                self._update_names()
            return

        for name in names & self._confirmed:
            self._confirmed.remove(name)
            self._subscriber.remove((self._prefix + name).encode())
            self._update_names()

    def _update_names(self) -> None:
        if set(self.names) != self._confirmed:
            self.names = tuple(self._confirmed)
            self._on_changed()
