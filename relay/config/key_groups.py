"""Settings for key groups: the entries of the ``key_groups`` list.

On a single node, a group is the file ``key-group.NAME.db``. On Redis, it is a stream under ``PREFIX:{keys.NAME}:``. In
a cluster, it is a Raft group that every node replicates, and whose log counts towards ``cluster.log_bytes_max``. A
non-voting member cannot create one. None is ever removed, because the nodes' configurations may differ.

The quota comes from the node that leads the group. If that node's configuration lacks the group, the previous quota
stays. Except in a Raft cluster, the leases of a group that is not configured do not expire.

Restores and moves include the groups that are missing from ``key_groups``. A move, or a cluster's restore, gives them
the default quota, and stops if one exceeds it. Configure a larger quota, and restart the node or repeat the move.
"""

from typing import Annotated, Final

from msgspec import Meta, structs

from relay.config.cluster import ClusterKeys
from relay.config.types import Name, Positive, Section

KEY_GROUPS_MAX: Final = 64

_DEFAULTS = ClusterKeys()


class KeyGroup(Section, frozen=True, kw_only=True):
    """A separate space of keys, locks and elections. See `docs/guides/key-value.md`.

    Its other limits are those of `cluster.keys` or `redis.keys`, counted separately for each group.
    """

    name: Annotated[Name, Meta(description="the group's name, of lower-case letters, digits, `-` and `_`")]
    keys_max: Annotated[Positive, Meta(description="number of keys in the group")] = _DEFAULTS.keys_max
    bytes_max: Annotated[Positive, Meta(description="total size of the group's keys and values")] = _DEFAULTS.bytes_max

    def with_other_limits(self, limits: ClusterKeys) -> ClusterKeys:
        """Return ``limits``, with this group's quota in place of their own."""
        return structs.replace(limits, keys_max=self.keys_max, bytes_max=self.bytes_max)
