"""The keys, locks and elections of one key group. See ``docs/guides/key-value.md``."""

from __future__ import annotations

import math

from relay.client.coordination.elections import Election, Lock
from relay.client.coordination.keys import Keys
from relay.client.coordination.leases import TTL_S


class KeyGroup(Keys):
    """A key group, as returned by ``Client.key_group``. It has the methods of ``client.keys``, and these.

    Its revisions, leases and fencing tokens have no meaning in another group.
    """

    def lock(self, name: str, *, ttl_s: float = TTL_S, wait_s: float = math.inf) -> Lock:
        """Return a lock in this group, like ``Client.lock``."""
        return self.election(name).campaign(ttl_s=ttl_s, wait_s=wait_s)

    def election(self, name: str) -> Election:
        """Return a leader election in this group, like ``Client.election``."""
        return Election(self._calls, name)
