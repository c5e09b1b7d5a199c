"""Stores a job's number of refunds as a prefix of its last error, as ``crashes.marks`` does for its crashes.

A *refund* is a delivery that a stop or the loss of a node has cut short. It uses none of ``deliveries_max``, so the
store's count omits it. The next handler must still be told that it took place, also after a restart.

The prefix also says how many of the refunds were for *stops* of consumers, because a job gets only a few of those.

The loss of an outside consumer's node is refunded unless the lease expires before the leader notices. That of a
plugin's process counts as a failure only at the job's first crash, and only if that process's plugins had no other job.
After a lone node has frozen for about two seconds or more, an outside consumer gets up to five more seconds to respond.
A plugin's expired lease counts, because its job may have caused the freeze.

A delivery is not stored when it starts, so the next one can have the same number if the leader crashes, or all nodes
stop together.
"""

from __future__ import annotations

import re
from typing import Final

PREFIX: Final = "$cut short: "
_PREFIXED_ERROR: Final = re.compile(re.escape(PREFIX) + r"([0-9]{1,9})(?:, stops: ([0-9]{1,9}))?; (.*)", re.DOTALL)


def add_refunds(refunds: int, stops: int, last_error: str) -> str:
    """Return a job's last error with its numbers of refunds and stops."""
    if stops:
        return f"{PREFIX}{refunds}, stops: {stops}; {last_error}"
    if refunds:
        return f"{PREFIX}{refunds}; {last_error}"
    # An error can quote a sender's text, which must not pass for the prefix.
    return repr(last_error) if last_error.startswith(PREFIX) else last_error


def split_refunds(text: str) -> tuple[int, int, str]:
    """Return a job's numbers of refunds and stops, and its real last error."""
    match = _PREFIXED_ERROR.fullmatch(text)
    return (0, 0, text) if match is None else (int(match[1]), int(match[2] or 0), match[3])
