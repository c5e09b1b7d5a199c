"""Keeps a forwarded port connected to the client that offers its service.

An open conversation does not show that the other client is alive: after a crash, its session stays resumable for a
while. A new connection therefore waits until that client has answered. If it stays silent, a restarted one is looked
for. No byte is sent before then, because sending it again to another process could run a request twice.

That costs a new connection one round trip, unless the other client has just been heard from. After 10 seconds of
waiting, the cause is logged. ``relay expose --forever`` then closes the connection, whereas ``relay forward`` lets it
wait for up to 60 seconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from relay import errors
from relay.client.api import Client
from relay.client.direct.services import race, reach_service, wait_for_provider
from relay.client.tunnels.options import Forward
from relay.errors import RelayError
from relay.util.cycles import copy_error
from relay.wire.signaling import TUNNEL_SERVICE

if TYPE_CHECKING:
    from relay.client.direct.conversation import Direct
    from relay.client.tunnels.forward import DirectMuxSession

DOUBT_S: Final = 1.0
"""How long the other client may leave a ping unanswered before a restarted one is looked for."""
WATCH_S: Final = 5.0
"""How often ``ForwardPeer.watch`` checks that the other client still answers."""


class ForwardPeer:
    """Holds the conversation for one forwarded port, and replaces it when necessary.

    Args:
        start_session: Starts a multiplexer on a new conversation. It returns None if the other client does not.
        timeout_s: How long ``get_session`` waits for the other client.
    """

    def __init__(
        self,
        client: Client,
        forward: Forward,
        start_session: Callable[[Direct], Coroutine[Any, Any, DirectMuxSession | None]],
        timeout_s: float,
    ) -> None:
        self.forward = forward
        self._client = client
        self._info = {TUNNEL_SERVICE: str(forward.name)}
        self._start_session = start_session
        self.timeout_s = timeout_s
        self._session: DirectMuxSession | None = None
        self._lock = asyncio.Lock()
        self._reached = asyncio.Event()

    async def get_session(self) -> DirectMuxSession:
        """Return a multiplexer whose other end has just answered. Raises ``RelayError``."""
        try:
            async with asyncio.timeout(self.timeout_s), self._lock:
                skipped: list[str] = []
                while not await self._try_to_reach(skipped):
                    pass
        except TimeoutError:
            raise errors.DeadlineExceeded(self.describe_silence(self.timeout_s), outcome="not_done") from None
        self._reached.set()
        assert self._session is not None
        return self._session

    async def watch(self, on_state: Callable[[RelayError | None], object]) -> None:
        """Stay connected. Call ``on_state`` with None when the other client is found, and with the error if lost."""
        was_reachable = None
        while self._client.state != "closed":
            try:
                await self.get_session()
            except RelayError as error:
                if was_reachable is not False:
                    on_state(copy_error(error).with_traceback(None))
                was_reachable = False
            else:
                if not was_reachable:
                    on_state(None)
                was_reachable = True

            if was_reachable:
                await asyncio.sleep(WATCH_S)
            else:
                # Unlike invitations, lookups do not disturb the user's other programs.
                self._reached.clear()
                await race(wait_for_provider(self._client, self.forward.user, self._info), self._reached.wait())

    def describe_silence(self, seconds: float) -> str:
        """Explain why the other client has not answered, as far as that is known."""
        if self._client.state == "ready":
            cause = "check that its program is running and its machine is online"
        else:
            cause = "this client is not connected to the node"
        return f"{self.forward.user}:{self.forward.name} has not answered for {seconds:g} s; {cause}"

    async def _try_to_reach(self, skipped: list[str]) -> bool:
        """Return whether the other client has answered, in the current conversation or a new one."""
        session = self._session
        if session is None or session.mux.over:
            await self._connect(skipped)
            return True

        if not session.direct.paths.is_dependable:
            try:
                await self._connect(skipped)
            except RelayError as error:
                if session.mux.over or not error.temporary:
                    raise
                return await session.answers(DOUBT_S)  # The other client may yet reconnect.
            return True

        if await session.answers(DOUBT_S):
            return True
        if not session.mux.over:
            await race(session.answers(self.timeout_s), self._replace_silent(session.direct.session, skipped))
        return self._session is not session

    async def _replace_silent(self, silent_session: str, skipped: list[str]) -> None:
        skipped.append(silent_session)
        try:
            with suppress(RelayError):  # There is no other provider, but the silent one may only be slow.
                await self._connect(skipped)
        finally:
            skipped.remove(silent_session)

    async def _connect(self, skipped: list[str]) -> None:
        async def invite_latecomer() -> None:
            await wait_for_provider(self._client, self.forward.user, self._info)
            await self._invite(skipped)

        # A dead session keeps the first invitation ringing, and a client that logs in meanwhile does not get it.
        await race(self._invite(skipped), invite_latecomer())

    async def _invite(self, skipped: list[str]) -> None:
        user = self.forward.user
        name = self.forward.name
        try:
            session = await reach_service(self._client, user, self._info, self._start_session, skipped=skipped)
        except errors.Refused as error:
            if error.temporary:
                cause = f"{user}:{name} has not answered ({error})"
            elif skipped:
                cause = f"a program of {user} has accepted the invitation, but does not serve {name}"
            else:
                cause = f"{user} offers this user no service {name}"
            service = name if str(name).isdecimal() else f"PORT --name {name}"
            remedy = f"{user} must run: relay expose tcp {service} --to {self._client.welcome.user or 'USER'}"
            raise errors.Refused(f"{cause}; {remedy}") from None

        if self._session is not None:
            self._session.close_when_idle()  # Its open streams continue if the other client is alive after all.
        self._session = session
