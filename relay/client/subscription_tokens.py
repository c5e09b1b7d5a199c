"""Keeps a subscription's token fresh, using the application's token callback."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec

from relay.client.protocol.credentials import _SIGNED_OUT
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
        self._first_token_deadline = driver.runtime.now() + driver.core.options.connect_timeout_s
        self._timer: Task | None = None
        self._interval_s: float | None = None
        self._is_token_new = False
        self._is_subscribed = self._is_fetching = self._is_stopped = False
        self._is_replacing_expired = False
        """True from the moment that a token is reported as expired until the server accepts its replacement."""
        self._requested_on: int | None = None
        """The number of the connection during which the latest token was requested, or None if there was none."""

    def renew(self) -> None:
        """Get a token and send it to the server."""
        if not (self._is_fetching or self._is_stopped):
            self._is_fetching = True
            self._driver.callbacks.spawn(self._renew(), f"the token callback of {self._subscription!r}")

    def confirmed(self, expires_in_ms: int | None) -> None:
        """Schedule the next renewal, because the server has accepted the token."""
        self._is_replacing_expired = False
        if not self._is_token_new:
            return  # Other requests, such as frequent changes of the info, must not postpone the renewal.
        self._is_token_new = False
        if expires_in_ms is None:
            self._interval_s = None
        else:
            lifetime_s = expires_in_ms / 1000
            self._interval_s = max(lifetime_s - EARLY_S, lifetime_s / 2, RETRY_S)
        self._schedule(self._interval_s)

    def expired(self, error: RelayError) -> None:
        """Replace a token that has ended. Give up if it was a replacement itself, unless it predates the connection."""
        if self._is_replacing_expired and self._requested_on == self._driver.core.link.attempt:
            self._fail(error)
        else:
            self._is_replacing_expired = True
            self.renew()

    def stop(self) -> None:
        """Stop renewing, because the subscription has ended."""
        self._is_stopped = True
        self._schedule(None)

    async def _renew(self) -> None:
        link = self._driver.core.link
        requested_on = link.attempt if link.state == "ready" else None
        try:
            token = await self._driver.fetch_token(self._source)
            self._requested_on = requested_on
            if not self._is_stopped:
                self._driver.run(lambda now: self._send(token, now))
        except RelayError as error:
            if self._should_retry(error):
                self._driver.callbacks.notice("token", error)
                self._schedule(RETRY_S)
            else:
                self._fail(error)
        finally:
            self._is_fetching = False

    def _should_retry(self, error: RelayError) -> bool:
        if isinstance(error, _SIGNED_OUT) or self._driver.core.requests.closed is not None:
            return False
        # The application is waiting for the first token, so that wait is limited.
        return self._is_subscribed or self._driver.runtime.now() + RETRY_S < self._first_token_deadline

    def _send(self, token: str, now: float) -> None:
        subscription = self._subscription
        registry = self._driver.core.subscriptions
        options = registry.options_of(subscription.name, subscription) or self._options
        options = msgspec.structs.replace(options, token=token)
        self._is_token_new = True
        if self._is_subscribed:
            # ``retained`` stays set for the next session. It is not sent while the server has the subscription.
            options = msgspec.structs.replace(options, since=None, last=0, since_time=0)
            registry.update(subscription.name, subscription, options, now)
        else:
            registry.join(subscription.name, subscription, options, now, renews=True)
            self._is_subscribed = True
        self._schedule(self._interval_s)  # no confirmation arrives while the client is disconnected

    def _schedule(self, delay_s: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if delay_s is not None and not self._is_stopped:
            runtime = self._driver.runtime
            self._timer = runtime.call_at(runtime.now() + delay_s, self._handle_timer)

    def _handle_timer(self) -> None:
        self._timer = None
        self.renew()
