"""Tokens by which a node joins a cluster as a member, until a time, without knowing its secret.

    token    relay-member.END.ID.KEY            END: Unix time; ID: 8 hexadecimal digits, drawn
    KEY      HMAC-SHA-256(secret, "member token END ID" · cluster's name), hexadecimal

The member has KEY for its secret, and says ``token END ID`` among the features of its hello. Who has the cluster's
secret computes KEY from that; the proofs of the handshake cover the hello, so nobody can change END.
"""

from __future__ import annotations

import hmac
import re
from typing import Final, NamedTuple

from relay.cluster.links.handshake import Hello

_TOKEN: Final = re.compile(r"relay-member\.([0-9]{1,12})\.([0-9a-f]{8})\.([0-9a-f]{64})")
_FEATURE: Final = re.compile(r"token ([0-9]{1,12}) ([0-9a-f]{8})")
ID_BYTES: Final = 4


class JoinTokenClaims(NamedTuple):
    """The part of a token that is said in clear."""

    ends_s: int
    id: str

    @property
    def feature(self) -> str:
        """As a hello has it."""
        return f"token {self.ends_s} {self.id}"

    def key(self, secret: bytes, cluster: str) -> bytes:
        """The secret of the links of who has it."""
        return hmac.digest(secret, f"member {self.feature}{cluster}".encode(), "sha256")


def make_token(secret: bytes, cluster: str, ends_s: int, drawn: bytes) -> str:
    """``drawn``: ``ID_BYTES`` at random."""
    ticket = JoinTokenClaims(ends_s, drawn.hex())
    return f"relay-member.{ends_s}.{ticket.id}.{ticket.key(secret, cluster).hex()}"


def read_token(token: str) -> tuple[JoinTokenClaims, bytes]:
    """Ticket and key. Raises ``ValueError`` with what was expected."""
    found = _TOKEN.fullmatch(token.strip())
    if found is None:
        raise ValueError("expected what `relay cluster token` prints, which begins with relay-member.")
    return JoinTokenClaims(int(found[1]), found[2]), bytes.fromhex(found[3])


def ticket_of(hello: Hello | None) -> JoinTokenClaims | None:
    """That of a node that has a token."""
    for feature in () if hello is None else hello.features:
        if found := _FEATURE.fullmatch(feature):
            return JoinTokenClaims(int(found[1]), found[2])
    return None
