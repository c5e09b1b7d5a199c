"""Makes a plugin's ``authenticate`` hook a member of the chain of authenticators."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable
from typing import Any

from twisted.logger import Logger
from zope.interface import implementer

from relay.core.identity import Identity
from relay.errors import AuthUnavailable, Unavailable
from relay.hosting.entry import Entry, is_answer
from relay.hosting.error_log import ErrorKind
from relay.hosting.host import Host
from relay.hosting.invocation import Invocation
from relay.hosting.portable_deferred import PortableDeferred
from relay.hosting.time_limit import limit_hook_time
from relay.interfaces import IAuthenticator, IPeer
from relay.util.log_throttle import LogThrottle
from relay.wire.handshake import Hello


@implementer(IAuthenticator)
class PluginAuthenticator:
    """Calls the hook of one plugin. Its unexpected exceptions are reported, with the credentials masked."""

    def __init__(self, plugin: Any, host: Host, log: Logger, throttle: LogThrottle) -> None:
        self.name: str = plugin.name
        self._plugin = plugin
        self._start_gate = host.start_gate_of(plugin)
        self._entry = Entry(
            host,
            self.name,
            ErrorKind.HOOK,
            "authenticate",
            loop=host.loop_of(plugin),
            is_expected=is_answer,
            failure_text=f"the authenticator {self.name} failed",
            log=log,
            throttle=throttle,
            is_short_lived=True,
        )

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity | None] | None:
        """Return what the hook returns, or an awaitable for it."""
        if self._entry.loop is not None or inspect.iscoroutinefunction(self._plugin.authenticate):
            return self._authenticate_when_awaited(hello, peer)  # The chain may have too many pending logins.
        result: object = self._entry.invoke(
            self._plugin.authenticate, hello, peer, secrets=(hello.token, hello.password)
        )
        if isinstance(result, Invocation):
            return self._limit_time(result).addCallback(self._check_result)
        return self._check_result(result)

    def _check_result(self, result: object) -> Identity | None:
        """Return the hook's result if it is valid. Otherwise, report and raise a ``TypeError``."""
        if result is None or isinstance(result, Identity):
            return result
        error = TypeError(f"authenticate must return an Identity or None, not {type(result).__name__}")
        self._entry.report(error, self._entry.new_context())
        raise error

    async def _authenticate_when_awaited(self, hello: Hello, peer: IPeer) -> Identity | None:
        if self._start_gate is not None:
            try:
                await self._start_gate.wait()
            except Unavailable as error:
                raise AuthUnavailable(str(error)) from error
        invocation = self._entry.start(self._plugin.authenticate, hello, peer, secrets=(hello.token, hello.password))
        # A failure that stayed in ``invocation`` would be in a cycle with this frame.
        result: object = await PortableDeferred(self._limit_time(invocation))
        return self._check_result(result)

    def _limit_time(self, invocation: Invocation) -> Invocation:
        # This error ends the login. The next authenticator might accept a client that the plugin would have rejected.
        limit_hook_time(invocation, AuthUnavailable(f"the plugin {self.name} has not answered in time; try again"))
        return invocation
