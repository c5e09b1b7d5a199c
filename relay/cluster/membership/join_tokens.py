"""Expiring tokens that let a node join as a non-voting member without knowing the cluster secret.

    token    relay-member.END.ID.KEY            END is a Unix time; ID is 8 random hexadecimal digits
    KEY      HMAC-SHA-256(secret, "member token END ID" · cluster name), in hexadecimal

The joining node uses KEY in place of the cluster secret. In its handshake message (the "hello"), it includes the string
``token END ID`` in the list of features. A node that has the cluster secret can compute KEY from that string. The
handshake authenticates the whole hello, so the expiry time cannot be altered.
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
    """The public part of a join token: its expiry time and ID."""

    expires_at_s: int
    id: str

    @property
    def feature(self) -> str:
        """The claims in the form ``token END ID``, as they appear in the handshake's list of features."""
        return f"token {self.expires_at_s} {self.id}"

    def derive_key(self, secret: bytes, cluster: str) -> bytes:
        """Derive the secret that the token's holder uses in link handshakes."""
        return hmac.digest(secret, f"member {self.feature}{cluster}".encode(), "sha256")


def make_token(secret: bytes, cluster: str, ends_s: int, token_id: bytes) -> str:
    """Create a join token that expires at ``ends_s``. ``token_id`` must be ``ID_BYTES`` random bytes."""
    claims = JoinTokenClaims(ends_s, token_id.hex())
    return f"relay-member.{ends_s}.{claims.id}.{claims.derive_key(secret, cluster).hex()}"


def read_token(token: str) -> tuple[JoinTokenClaims, bytes]:
    """Parse a join token into its claims and key. Raises ``ValueError`` if it is malformed."""
    match = _TOKEN.fullmatch(token.strip())
    if match is None:
        raise ValueError("expected what `relay cluster token` prints, which begins with relay-member.")
    return JoinTokenClaims(int(match[1]), match[2]), bytes.fromhex(match[3])


def token_claims_of(hello: Hello | None) -> JoinTokenClaims | None:
    """Return the join token claims in the handshake message ``hello``, or None if it contains none."""
    if hello is None:
        return None
    for feature in hello.features:
        match = _FEATURE.fullmatch(feature)
        if match:
            return JoinTokenClaims(int(match[1]), match[2])
    return None
