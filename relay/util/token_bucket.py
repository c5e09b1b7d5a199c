"""A token bucket for rate limiting."""

from __future__ import annotations


class TokenBucket:
    """Refills at ``rate`` tokens per second, up to ``depth`` tokens.

    The balance may go negative, and the caller is then told how long to wait.
    """

    __slots__ = ("_at", "_tokens", "depth", "rate")

    def __init__(self, rate: float, depth: float, now: float) -> None:
        assert rate > 0 and depth > 0
        self.rate = rate
        self.depth = depth
        self._tokens = depth
        self._at = now

    def balance(self, now: float) -> float:
        """Return the number of tokens that are available."""
        return min(self.depth, self._tokens + (now - self._at) * self.rate)

    def take(self, amount: float, now: float) -> float:
        """Remove ``amount`` tokens, and return how many seconds the caller should wait.

        That is the time until the balance is back at zero, or 0.0 if there were enough tokens.
        """
        tokens = self.balance(now) - amount
        self._tokens = tokens
        self._at = now
        return 0.0 if tokens >= 0 else -tokens / self.rate
