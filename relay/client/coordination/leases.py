"""A lease that is renewed for as long as an ``async with`` block runs, and that cancels the block if it is lost.

The store starts a lease's time when it receives a grant or renewal. The client counts from the moment at which it
*sent* the last successful one, so its deadline is always the earlier of the two.

The lease is renewed four times per TTL, and counts as lost after 0.9 of it. A revoked lease cancels a lock's block at
once, and a plain lease's block at its next renewal. A release is awaited for 2 seconds, or for 50 ms if the block was
cancelled, and then continues in the background.
"""

from __future__ import annotations

from collections.abc import Coroutine
from functools import partial
from typing import Any, Final, Self

import msgspec

from relay.client.coordination.calls import StoreCalls
from relay.client.coordination.cancel_scope import CancelScope, is_cancellation
from relay.client.runtime import OneShotEvent, Task
from relay.errors import ConfigError, DeadlineExceeded, RelayError, Unavailable
from relay.util.monotonic_clock import suspended_s

TTL_S: Final = 10.0
RENEWALS_PER_TTL: Final = 4
MARGIN: Final = 0.1
"""The block is cancelled this fraction of the TTL early, to allow for clock drift and for its clean-up."""
POLL_INTERVAL_S: Final = 0.25
"""The interval for checking the deadline. Polling is needed because timers stop while the host is suspended."""
REVOKE_TIMEOUT_S: Final = 2.0
HURRIED_RELEASE_S: Final = 0.05
"""How long a cancelled block waits for its revocation. It may be inside another block, whose lease is about to end."""


class LeaseLost(Unavailable):
    """The block of a lock, leadership or lease was cancelled, because another process may soon take over."""

    outcome = "unknown"


class _GrantReply(msgspec.Struct):
    lease: int


class _RenewalReply(msgspec.Struct):
    lost: list[int]


class Lease:
    """A lease that lasts for as long as its ``async with`` block, as returned by ``Keys.lease``.

    If the lease cannot be renewed, the block is cancelled before the lease can have expired, and raises ``LeaseLost``.

    Attributes:
        id: The lease's number in the store.
    """

    def __init__(self, calls: StoreCalls, ttl_s: float) -> None:
        self.id = 0
        self._calls = calls
        self._ttl_s = ttl_s
        self._subject = "the lease"
        self._is_in_use = False
        self._reports_overrun = True  # False if the block reports that itself.
        self._is_overrunning = False
        self._scope: CancelScope | None = None  # Set while the block runs.
        self._valid_until = 0.0
        self._loss = ""
        self._renewal_error = "the node did not answer"
        self._deadline_timer: Task | None = None
        self._background: list[Task] = []

    @property
    def held(self) -> bool:
        """Whether the lease is certainly still valid. Check this in code that runs for long without awaiting."""
        return self._scope is not None and self._is_valid()

    async def __aenter__(self) -> Self:
        if self._is_in_use:
            raise ConfigError(f"{self._subject} is already in use; create a new object for each block")
        self._is_in_use = True
        try:
            await self._calls.sleep(0)  # See ``CancelScope``.
            scope = CancelScope(self._calls.runtime, self._report_overrun)
            await self._acquire()
        except BaseException as error:
            await self._leave(error)
            raise

        self._scope = scope
        if self._loss:
            scope.cancel()
        return self

    async def __aexit__(self, _type: object, raised: BaseException | None, _traceback: object) -> None:
        assert self._scope is not None
        may_replace_error = self._scope.close(raised)
        self._scope = None
        if self._is_overrunning:
            self._is_overrunning = False
            self._calls.driver.callbacks.count_overruns(-1)
        # A block that never awaits cannot be cancelled, but it must still learn that it has overrun.
        loss = "" if self._is_valid() else self._loss or self._describe_expiry()

        await self._leave(raised)
        if loss and may_replace_error:
            raise LeaseLost(f"{self._subject} was lost: {loss}") from raised

    async def _leave(self, raised: BaseException | None) -> None:
        try:
            if isinstance(raised, GeneratorExit):
                # A coroutine that is being destroyed cannot wait, and the garbage collector may have interrupted the
                # client's own code.
                self._calls.driver.schedule_cleanup(partial(self._revoke, self.id))
                self.id = 0
            elif is_cancellation(raised) or isinstance(raised, LeaseLost | DeadlineExceeded):
                await self._release(HURRIED_RELEASE_S)
            else:
                await self._release()
        finally:
            self._stop_background()
            self._is_in_use = False

    async def _acquire(self) -> None:
        """Obtain whatever the block holds."""
        await self._grant(self._calls)

    async def _grant(self, calls: StoreCalls) -> None:
        sent_at = self._now()
        reply = await calls.call_keys("lease_grant", {"ttl_s": self._ttl_s}, _GrantReply)
        self.id = reply.lease
        self._loss = ""
        self._extend(sent_at)
        self._check_deadline()
        self._run_in_background(self._keep_renewing())

    async def _release(self, wait_s: float = REVOKE_TIMEOUT_S) -> None:
        """Revoke the lease, so that others need not wait for it to expire. Wait up to ``wait_s`` for the reply."""
        self._stop_background()
        lease = self.id
        self.id = 0
        revoked = self._revoke(lease)
        if revoked is None or not self._is_valid():
            return  # After a loss, the store is probably out of reach.

        runtime = self._calls.runtime
        timer = runtime.call_at(runtime.now() + wait_s, revoked.fire)
        try:
            await revoked.wait()
        finally:
            timer.cancel()

    def _revoke(self, lease: int) -> OneShotEvent | None:
        """Send a revocation that no cancellation withdraws. If it fails, the lease expires by itself."""
        if not lease:
            return None
        return self._calls.start_keys_call("lease_revoke", {"lease": lease}, REVOKE_TIMEOUT_S)

    async def _keep_renewing(self) -> None:
        while not self._loss:
            await self._calls.sleep(self._ttl_s / RENEWALS_PER_TTL)
            await self._renew()

    async def _renew(self) -> None:
        """Renew the lease once, trying until that succeeds or the lease is lost."""
        timeout_s = self._ttl_s / 3  # This leaves time to try another node.
        while not self._loss:
            sent_at = self._now()
            try:
                reply = await self._calls.call_keys("lease_keep", {"leases": [self.id]}, _RenewalReply, timeout_s)
            except RelayError as error:
                self._renewal_error = str(error)
                if self._calls.can_retry(error):
                    await self._calls.prepare_retry(error)
                else:
                    self._lose(f"it cannot be renewed: {error}")
                continue

            if reply.lost:
                self._lose("its lease has expired or was revoked")
            else:
                self._extend(sent_at)
            return

    def _extend(self, sent_at: float) -> None:
        self._valid_until = sent_at + self._ttl_s * (1 - MARGIN)
        self._renewal_error = "the node did not answer, or this process was blocked"

    def _check_deadline(self) -> None:
        remaining_s = self._valid_until - self._now()
        if remaining_s <= 0:
            self._lose(self._describe_expiry())
            return
        runtime = self._calls.runtime
        self._deadline_timer = runtime.call_at(runtime.now() + min(remaining_s, POLL_INTERVAL_S), self._check_deadline)

    def _describe_expiry(self) -> str:
        return f"it was not renewed within {self._ttl_s:g} s (ttl_s): {self._renewal_error}"

    def _lose(self, reason: str) -> None:
        self._loss = self._loss or reason
        if self._scope is not None:
            self._scope.cancel()

    def _report_overrun(self) -> None:
        if not self._reports_overrun:
            return
        error = LeaseLost(f"{self._subject} was lost, but its block ignores the cancellation and is still running")
        self._calls.driver.callbacks.report(self._subject, error)
        self._is_overrunning = True
        self._calls.driver.callbacks.count_overruns(1)

    def _is_valid(self) -> bool:
        return not self._loss and self._now() < self._valid_until

    def _now(self) -> float:
        return self._calls.runtime.now() + suspended_s()

    def _run_in_background(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._background.append(self._calls.runtime.spawn(coroutine))

    def _stop_background(self) -> None:
        if self._deadline_timer is not None:
            self._deadline_timer.cancel()
            self._deadline_timer = None  # If it has fired, it still refers to this lease.
        while self._background:
            self._background.pop().cancel()


def lease_id(lease: Lease | int, group: str) -> int:
    """Return the ID to send for ``lease``. Raises ``ConfigError`` unless it is held, and in the key group ``group``."""
    if isinstance(lease, int):
        return lease
    if lease._calls.group != group:
        # Each group numbers its own leases, so the ID could be that of somebody else's lease.
        raise ConfigError(f"the lease belongs to the key group {lease._calls.group}; take one in {group} instead")
    if not lease.id:
        # The ID 0 would create a key that never expires.
        raise ConfigError("the lease is not held; use it inside its `async with` block")
    return lease.id
