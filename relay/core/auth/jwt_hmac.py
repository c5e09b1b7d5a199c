"""PyJWT's HMAC algorithms, without the repeated examination of the same secret."""

from __future__ import annotations

from jwt.algorithms import HMACAlgorithm


class PreparedHmacAlgorithm(HMACAlgorithm):
    """Remembers that a secret has passed ``prepare_key``, which costs more than verifying a signature."""

    def __init__(self, original: HMACAlgorithm) -> None:
        super().__init__(original.hash_alg)
        self._latest: tuple[str | bytes, bytes] | None = None

    def prepare_key(self, key: str | bytes) -> bytes:
        """Return the secret as bytes. Raises ``InvalidKeyError`` if it looks like a public key."""
        if self._latest is None or self._latest[0] is not key:
            self._latest = key, super().prepare_key(key)
        return self._latest[1]
