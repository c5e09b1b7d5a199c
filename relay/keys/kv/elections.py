"""Represents leader elections as keys in the key-value store.

    $election/NAME/candidate/CANDIDATE   the candidate's own value, attached to its lease
    $election/NAME/duty                  the leader and its fencing token, as JSON:
                                         {"candidate", "term", "index", "value"}, with the value in base64

The leader is the candidate that joined first. It leads until it resigns or its lease ends, and the same log entry then
makes the next candidate the leader.

Each leader has a fencing token, which lets other systems reject requests from a former leader. The token is the
``(term, index)`` of the log entry that chose the leader, so every new leader has a higher token. A resource that only
the leader may use should reject any token that is lower than the highest it has seen.

Only the election commands can write keys that start with ``$``, but clients can watch these keys.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from relay.errors import BadName
from relay.keys.kv.keyspace import KeySpace
from relay.wire.names import check_name

PREFIX: Final = "$election/"


class Leadership(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The leader of an election. ``(term, index)`` is its fencing token."""

    candidate: str
    term: Annotated[int, Meta(ge=0)]
    index: Annotated[int, Meta(ge=0)]
    value: bytes = b""

    @property
    def token(self) -> tuple[int, int]:
        """The fencing token. Compare tokens as tuples; the greater token belongs to the more recent leader."""
        return self.term, self.index


def check_election(election: str, candidate: str) -> str:
    """Return an error message if either name is invalid, or '' if both are valid."""
    try:
        check_name(election)
        check_name(candidate)
    except BadName as error:
        return str(error)
    return "the name of an election has no /" if "/" in election else ""


def candidates_prefix(election: str) -> str:
    """Return the prefix of an election's candidate keys."""
    return f"{PREFIX}{election}/candidate/"


def candidate_key(election: str, candidate: str) -> str:
    """Return the key of one candidate."""
    return f"{PREFIX}{election}/candidate/{candidate}"


def leader_key(election: str) -> str:
    """Return the key that records an election's leader."""
    return f"{PREFIX}{election}/duty"


def election_of(key: str) -> str:
    """Return the election that ``key`` belongs to, or '' for other keys."""
    return key[len(PREFIX) :].partition("/")[0] if key.startswith(PREFIX) else ""


def decode_leader(value: bytes) -> Leadership:
    """Decode the value of the key that records an election's leader."""
    return msgspec.json.decode(value, type=Leadership)


def leader_of(keys: KeySpace, election: str) -> Leadership | None:
    """Return the leader of an election, or None if it has none."""
    pair = keys.get(leader_key(election))
    return None if pair is None else decode_leader(pair.value)


def update_leader(keys: KeySpace, election: str, term: int, index: int) -> None:
    """Update the leader of ``election`` after the entry at ``(term, index)`` added or removed candidates.

    If the leader left and rejoined within this entry, it counts as a new candidate. In that case, the
    ``create_revision`` of its candidate key is higher than the ``mod_revision`` of the key that records the leader.
    """
    key = leader_key(election)
    leader_pair = keys.get(key)
    candidates = sorted(
        keys.with_prefix(candidates_prefix(election)), key=lambda pair: (pair.create_revision, pair.key)
    )
    if leader_pair is not None:
        leader = decode_leader(leader_pair.value)
        candidacy = keys.get(candidate_key(election, leader.candidate))
        if candidacy is not None and candidacy.create_revision <= leader_pair.mod_revision:
            return

    if candidates:
        oldest = candidates[0]
        candidate = oldest.key[len(candidates_prefix(election)) :]
        keys.put(key, msgspec.json.encode(Leadership(candidate, term, index, oldest.value)), 0)
    elif leader_pair is not None:
        keys.delete(key)
