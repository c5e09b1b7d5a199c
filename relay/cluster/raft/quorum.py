"""Computes the results of votes and the commit index (Raft paper, sections 5.3 and 5.4; Raft thesis, 4.3).

A configuration is a set of voter IDs. During a membership change, a group may have a joint configuration with two
halves: ``incoming`` (the new voters) and ``outgoing`` (the old voters). Every decision then needs a majority of each
half.

By convention, an empty set of voters agrees to everything: it grants every vote and has acknowledged every index. An
ordinary configuration can therefore be treated as a joint configuration whose ``outgoing`` half is empty.

In these functions, the argument ``acknowledged`` is a function that returns the highest index that a voter has
acknowledged, or None if that is unknown. ``votes`` maps each voter that has voted to True or False.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from relay.cluster.raft.types import NO_LIMIT

EVERY_INDEX: Final = NO_LIMIT
"""The commit index of the empty configuration, printed as ∞."""

VOTE_PENDING: Final = 1
"""The outcome depends on the remaining votes."""
VOTE_LOST: Final = 2
"""A majority in favour is no longer possible."""
VOTE_WON: Final = 3
"""A majority voted in favour."""

Acknowledged = Callable[[int], int | None]


def committed_index(voters: Collection[int], acknowledged: Acknowledged) -> int:
    """Return the greatest index that a majority of ``voters`` has acknowledged (paper 5.3).

    A voter whose index is unknown counts as having acknowledged index 0.
    """
    if not voters:
        return EVERY_INDEX
    indexes = sorted(acknowledged(voter) or 0 for voter in voters)
    return indexes[(len(indexes) - 1) // 2]


def joint_committed_index(incoming: Collection[int], outgoing: Collection[int], acknowledged: Acknowledged) -> int:
    """Return the greatest index that a majority of each half has acknowledged."""
    return min(committed_index(incoming, acknowledged), committed_index(outgoing, acknowledged))


def vote_result(voters: Collection[int], votes: Mapping[int, bool]) -> int:
    """Return VOTE_WON, VOTE_LOST or VOTE_PENDING for a simple majority (paper 5.2)."""
    if not voters:
        # By convention, so that the empty half of a joint configuration never holds an election up.
        return VOTE_WON

    granted = missing = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is None:
            missing += 1
        elif vote:
            granted += 1

    needed = len(voters) // 2 + 1
    if granted >= needed:
        return VOTE_WON
    return VOTE_PENDING if granted + missing >= needed else VOTE_LOST


def joint_vote_result(incoming: Collection[int], outgoing: Collection[int], votes: Mapping[int, bool]) -> int:
    """Return the result of a vote in a joint configuration.

    It is VOTE_WON if the vote is won in both halves, VOTE_LOST if it is lost in either, and otherwise VOTE_PENDING.
    """
    incoming_result = vote_result(incoming, votes)
    outgoing_result = vote_result(outgoing, votes)
    if incoming_result == outgoing_result:
        return incoming_result
    return VOTE_LOST if VOTE_LOST in (incoming_result, outgoing_result) else VOTE_PENDING


def describe_voters(voters: Iterable[int]) -> str:
    """Format as ``(1 2 a)``, with sorted hexadecimal IDs."""
    return "(" + " ".join(f"{voter:x}" for voter in sorted(voters)) + ")"


def describe_joint_voters(incoming: Collection[int], outgoing: Collection[int]) -> str:
    """Format as ``(1 2 3)`` or ``(1 2 3)&&(1 4)``."""
    if not outgoing:
        return describe_voters(incoming)
    return f"{describe_voters(incoming)}&&{describe_voters(outgoing)}"
