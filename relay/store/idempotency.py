"""What becomes of a message whose idempotency key is known already.

    no key, or a new one         stored
    known, the same content      repeated: answered with what the first one got
    known, other content         Conflict: whoever sends it takes two things for one

The content is compared by its digest (``relay.core.idempotency``); 0 on either side stands for one that is not known,
as of keys that earlier versions stored.
"""

from __future__ import annotations

from relay.errors import Conflict
from relay.interfaces.records import HistoryAppend, QueuePut


def is_known(item: HistoryAppend | QueuePut, found: tuple[int, int] | None) -> int:
    """The place (offset or number) of the first message with the key of ``item``, which was ``found`` with its digest;
    0: there is none. ``item`` hears what it is: ``repeated``, or an ``error``."""
    if found is None:
        return 0
    place, digest = found
    if digest and item.digest and digest != item.digest:
        item.error = Conflict(f"the idempotency key was used before, for another message ({place})")
    else:
        item.repeated = True
    return place
