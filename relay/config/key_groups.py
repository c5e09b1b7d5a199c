"""Settings for key groups: the entries of the ``key_groups`` list."""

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
