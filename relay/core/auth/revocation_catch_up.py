"""Makes logins with tokens wait until a starting process has the revocations that it missed while it was down.

With a shared table, the process reads the table, which in a cluster takes a majority. Without one, it asks each peer
that it has found to send its list. A peer whose link is lost is not waited for, and sends its list when it returns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.core.auth.revocation_sync import REPLICATE_S, SEND_MISSING
from relay.errors import RelayError, Unavailable
from relay.util.coroutines import start_coroutine

if TYPE_CHECKING:
    from relay.core.hub import Hub

RETRY_S: Final = 0.05
LOGIN_WAIT_S: Final = 5.0
PEERS_S_MAX: Final = 60.0
"""The longest wait for peers that stay linked, but do not finish sending their lists."""
NOT_CURRENT: Final = "this node has just started, and cannot check for revocations yet; try again, or use another node"

log = Logger()


class RevocationCatchUp:
    """Fetches the revocations once, and holds logins until then."""

    def __init__(self, hub: Hub) -> None:
        self._is_importing: Callable[[], bool] = lambda: False
        self._hub = hub
        self._is_current = True
        self._task: Deferred[None] | None = None
        self._waiting: dict[Deferred[None], None] = {}

    def hold_logins(self) -> None:
        """Hold logins from now on. Call this at start-up if there are other processes."""
        self._is_current = False

    def wait_for_import(self, is_importing: Callable[[], bool]) -> None:
        """Also hold logins while ``is_importing`` says that the shared table is still being filled from a backup."""
        self._is_importing = is_importing

    def start(self) -> None:
        """Begin to fetch the revocations, unless that has begun. The links to other processes must have started."""
        if self._task is None and not self._is_current:
            self._task = start_coroutine(self._catch_up())
            self._task.addErrback(Failure.trap, CancelledError)
            self._task.addErrback(lambda failure: log.failure("fetching the revocations failed", failure))

    def stop(self) -> None:
        """Stop fetching, and refuse the logins that wait."""
        if self._task is not None:
            self._task.cancel()
        for waiter in list(self._waiting):
            waiter.errback(Unavailable(NOT_CURRENT))

    def check_login(self) -> Deferred[None] | None:
        """Return None if a login may proceed, or else a Deferred, which can fail with ``Unavailable``."""
        self.start()
        if self._is_current:
            return None

        def forget(result: Failure | None) -> Failure | None:
            del self._waiting[waiter]
            if timer.active():
                timer.cancel()
            return result

        waiter: Deferred[None] = Deferred()
        timer = self._hub.clock.callLater(LOGIN_WAIT_S, waiter.errback, Unavailable(NOT_CURRENT))
        self._waiting[waiter] = None
        waiter.addBoth(forget)
        return waiter

    async def _catch_up(self) -> None:
        clock = self._hub.clock
        peers_deadline_s = clock.seconds() + PEERS_S_MAX
        while not await self._fetch():
            if self._hub.shared_tables is None and clock.seconds() > peers_deadline_s:
                log.warn("accepting tokens although another node has not finished sending its revocations")
                break
            await deferLater(clock, RETRY_S)

        self._is_current = True
        while self._waiting:
            next(iter(self._waiting)).callback(None)

    async def _fetch(self) -> bool:
        """Make one attempt, and return whether this process now has the revocations."""
        hub = self._hub
        assert hub.peer_requests is not None
        if hub.remote_nodes is not None and not hub.remote_nodes.startup.is_finished:
            return False

        if hub.shared_tables is None:
            requests = hub.peer_requests
            results = await requests.call_each(requests.peers(), SEND_MISSING, None, bool, REPLICATE_S)
            return all(result is True for result in results)

        try:
            await hub.shared_tables.synchronize()
        except RelayError as error:
            log.debug("the shared revocations cannot be read yet: {error}", error=str(error))
            return False
        return not self._is_importing()
