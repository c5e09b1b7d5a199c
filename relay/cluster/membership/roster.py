"""The roster, which tells a cluster that was founded by discovery from any other with the same name and secret.

The roster is a digest of the founders' numbers and data directories. Each node keeps it in its identity file, and
announces it in its hello as the feature ``roster DIGEST``. Nodes with different rosters refuse each other's links. A
cluster that was founded from ``cluster.peers`` has the empty roster.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Final

from relay.cluster.identity import NodeIdentity
from relay.cluster.links.handshake import Hello

DIGITS: Final = 32
_FEATURE: Final = re.compile(rf"roster ([0-9a-f]{{{DIGITS}}})")


def make_roster(incarnations: Mapping[int, bytes]) -> str:
    """Return the roster of the founders with these numbers and incarnations."""
    lines = [f"{node} {incarnation.hex()}" for node, incarnation in sorted(incarnations.items())]
    return sha256("\n".join(lines).encode()).hexdigest()[:DIGITS]


def roster_feature(roster: str) -> str:
    """Return the entry of ``Hello.features`` that announces ``roster``."""
    return f"roster {roster}"


def roster_of(hello: Hello) -> str:
    """Return the roster that ``hello`` announces, or "" if it has none."""
    matches = map(_FEATURE.fullmatch, hello.features)
    return next((match[1] for match in matches if match), "")


def is_other_cluster(identity: NodeIdentity, hello: Hello) -> bool:
    """Return whether the rosters show that the sender of ``hello`` belongs to another cluster than this node.

    A node without a roster may be a newcomer, which adopts the roster of the first node that it links to. Each side
    therefore judges for itself whether it is still new.
    """
    roster = roster_of(hello)
    if roster and identity.roster:
        return roster != identity.roster
    if roster:
        return bool(identity.peer_incarnations)
    return bool(identity.roster) and hello.node in hello.founders
