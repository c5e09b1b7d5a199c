"""Proves that a party to a call receives datagrams at an IP address.

A client guesses ports only at an address that is known to be its peer's, so that it cannot be made to scan a third
party. The address of the peer's session does not help if that session uses IPv6 or a proxy, or has changed networks.
The node's STUN responses therefore contain a proof, which the client passes to its peer, and which the peer has its own
node verify.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable
from struct import Struct
from typing import Final

from relay.core.internode.interfaces import PeerRequests

VERIFY: Final = "direct.verify_address"
LIFETIME_S: Final = 60
PROOF: Final = Struct("!QI12s")
"""The number of the issuing process, the expiry time on its clock, and a truncated HMAC."""


class AddressProofs:
    """Issues and verifies proofs. The key stays in this process, so a proof is always checked by its issuer."""

    def __init__(self, requests: PeerRequests | None, clock: Callable[[], float]) -> None:
        self._requests = requests
        self._clock = clock
        self._key = secrets.token_bytes()
        self._process = 0 if requests is None else requests.node
        if requests is not None:
            requests.register(VERIFY, tuple[bytes, str, bytes], lambda content: self._verify_own(*content))

    def issue(self, call_id: bytes, host: str) -> bytes:
        """Return a proof, which must be sent only to ``host``."""
        return self._sign(call_id, host, expires_at=int(self._clock()) + LIFETIME_S)

    async def verify(self, call_id: bytes, host: str, proof: bytes) -> bool:
        """Return whether ``proof`` was recently sent to ``host`` for this call. May raise ``Unavailable``."""
        if len(proof) != PROOF.size:
            return False
        issuer, _, _ = PROOF.unpack(proof)
        if self._requests is not None and issuer in self._requests.peers():
            return bool(await self._requests.call(issuer, VERIFY, (call_id, host, proof), bool))
        return self._verify_own(call_id, host, proof)

    def _verify_own(self, call_id: bytes, host: str, proof: bytes) -> bool:
        _, expires_at, _ = PROOF.unpack(proof)
        return self._clock() <= expires_at and hmac.compare_digest(proof, self._sign(call_id, host, expires_at))

    def _sign(self, call_id: bytes, host: str, expires_at: int) -> bytes:
        signature = hmac.digest(self._key, f"{expires_at} {call_id.hex()} {host}".encode(), "sha256")
        return PROOF.pack(self._process, expires_at, signature)
