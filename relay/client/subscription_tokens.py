"""Keeps a subscription's token fresh, using the application's token callback."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from relay.client.driver import fetch_token
from relay.errors import RelayError

if TYPE_CHECKING:
    from relay.client.driver import Driver, TokenSource
    from relay.client.runtime import Task
    from relay.client.subscriptions import Subscription
    from relay.wire.handshake import SubscribeOptions

EARLY_S: Final = 30.0
"""A token is renewed this long before it expires, or halfway through its lifetime if that is later."""
RETRY_S: Final = 2.0
"""The delay after the callback has failed, and the shortest interval between renewals."""


class TokenRenewer:
    """Subscribes with a token from ``source``, and subscribes again with a new one before it expires.

    Args:
        fail: Ends the subscription with an error.
    """

    def __init__(
        self,
        driver: Driver,
        subscription: Subscription,
        options: SubscribeOptions,
        source: TokenSource,
        fail: Callable[[RelayError], None],
    ) -> None:
        self._driver = driver
        self._subscription = subscription
        self._options = options
        self._source = source
        self._fail = fail
        self._timer: Task | None = None
        self._interval_s: float | None = None
        self._joined = self._fetching = self._stopped = False
        self._replaced_expired = False
        """True from the moment that a token is reported as expired until the server accepts its replacement."""

    def renew(self) -> None:
        """Get a token and send it to the server."""
        if not (self._fetching or self._stopped):
            self._fetching = True
            self._driver.callbacks.spawn(self._renew(), f"the token callback of {self._subscription!r}")

    def confirmed(self, expires_in_ms: int | None) -> None:
        """Schedule the next renewal, because the server has accepted the token."""
        self._replaced_expired = False
        left_s = None if expires_in_ms is None else expires_in_ms / 1000
        self._interval_s = None if left_s is None else max(left_s - EARLY_S, left_s / 2, RETRY_S)
        self._schedule(self._interval_s)

    def expired(self, error: RelayError) -> None:
        """Replace a token that expired before it could be renewed. If the new one has expired too, give up."""
        if self._replaced_expired:
            self._fail(error)
        else:
            self._replaced_expired = True
            self.renew()

    def stop(self) -> None:
        """Stop renewing, because the subscription has ended."""
        self._stopped = True
        self._schedule(None)

    async def _renew(self) -> None:
        try:
            token = await fetch_token(self._source)
            if not self._stopped:
                self._driver.run(lambda now: self._send(token, now))
        except RelayError as error:
            if self._joined and not self._replaced_expired:
                self._driver.callbacks.notice("token", error)
                self._schedule(RETRY_S)
            else:
                self._fail(error)
        finally:
            self._fetching = False

    def _send(self, token: str, now: float) -> None:
        subscription, registry = self._subscription, self._driver.core.subscriptions
        options = msgspec.structs.replace(self._options, token=token)
        if self._joined:
            options = msgspec.structs.replace(options, since=None, last=0, since_time=0, retained=False)
            registry.update(subscription.name, subscription, options, now)
        else:
            registry.join(subscription.name, subscription, options, now, renews=True)
            self._joined = True
        self._schedule(self._interval_s)  # no confirmation arrives while the client is disconnected

    def _schedule(self, delay_s: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if delay_s is not None and not self._stopped:
            runtime = self._driver.runtime
            self._timer = runtime.call_at(runtime.now() + delay_s, self._due)

    def _due(self) -> None:
        self._timer = None
        self.renew()
