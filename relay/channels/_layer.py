"""The class that Channels calls. It checks and encodes the arguments, and passes the work to the background loop."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from channels.exceptions import InvalidChannelLayerError, MessageTooLarge
from channels.layers import BaseChannelLayer

from relay.channels._connection import REQUEST_TIMEOUT_S
from relay.channels._router import Router, owner_of
from relay.client.background import BackgroundLoop, background_loop, client_options
from relay.client.protocol.reconnect import parse
from relay.errors import BadName, ConfigError, FrameTooLarge
from relay.wire.names import check_name

POSITIONS_MAX: Final = 1_000_000
"""The client must be able to recover every group, even if the node's ``limits.subscriptions_max`` has been raised."""


def _to_plain_value(value: Any) -> object:
    """Convert an instance of a subclass, such as the ``SafeString`` that a template returns."""
    if isinstance(value, str):
        return str.__str__(value)
    for plain_type in (bytes, int, float):
        if issubclass(type(value), plain_type):
            return plain_type(value)
    raise TypeError(f"a channel layer cannot send a {type(value).__name__}; convert it to a string, list or dictionary")


_encode: Final = partial(msgspec.msgpack.encode, enc_hook=_to_plain_value)
_decode: Final = msgspec.msgpack.Decoder().decode


class RelayChannelLayer(BaseChannelLayer):  # type: ignore[misc]  # Channels has no annotations.
    """A channel layer on relay. It connects on first use, and works in any thread and event loop, and after ``fork``.

    The arguments are the keys of ``CONFIG`` in Django's setting ``CHANNEL_LAYERS``.

    Args:
        urls: The addresses of one or more nodes, such as ``tls://HOST:8000``.
        user: The name of a user of the node's ``auth.static``.
        password: That user's password.
        token: Instead of those, an API key, a token, or a function that returns a token.
        tls: The fields of ``TlsFiles``, such as ``{"ca": "ca.pem"}``.
        prefix: The start of all names that the layer uses on the node.
        expiry: The number of seconds after which an unread message is deleted.
        group_expiry: The number of seconds after ``group_add`` at which a channel leaves the group.
        capacity: How many unread messages a channel can have.
        channel_capacity: Other capacities, by glob or compiled regular expression.
    """

    extensions = ["groups", "flush"]

    def __init__(
        self,
        *,
        urls: str | Sequence[str] = (),
        user: str = "",
        password: str = "",
        token: str | Callable[[], str | Awaitable[str]] = "",
        tls: Mapping[str, str | os.PathLike[str]] | None = None,
        prefix: str = "channels",
        expiry: float = 60,
        group_expiry: float = 86_400,
        capacity: int = 100,
        channel_capacity: Mapping[str | re.Pattern[str], int] | None = None,
    ) -> None:
        super().__init__(expiry=expiry, capacity=capacity)
        self.channel_capacity = self.compile_capacities(channel_capacity or {})
        self.group_expiry = group_expiry
        self._urls = [urls] if isinstance(urls, str) else list(urls)
        self._credentials: dict[str, Any] = {"user": user, "password": password, "token": token}
        self._prefix = prefix
        self._router: Router | None = None
        self._loop: BackgroundLoop | None = None
        try:
            self._check_settings()
            self._options = client_options(tls, request_timeout_s=REQUEST_TIMEOUT_S, positions_max=POSITIONS_MAX)
        except (BadName, ConfigError) as error:
            raise InvalidChannelLayerError(f"the CONFIG of relay's channel layer is not valid: {error}") from None

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel, on which only this process can receive."""
        return await self._run(lambda router: router.new_channel(prefix))

    async def send(self, channel: str, message: Mapping[str, Any]) -> None:
        """Send a message to a channel. Raises ``ChannelFull`` or ``MessageTooLarge``."""
        self._check_name(channel, self.channel_name_regex)
        body = _encode(message)
        await self._run(lambda router: router.send(channel, body))

    async def receive(self, channel: str) -> Any:
        """Wait for a channel's next message, and return it."""
        router = self._own_router()
        # This runs for each delivery, so a name that has a mailbox is not checked again.
        if router is None or channel not in router.mailboxes or "!" not in channel:
            self._check_name(channel, self.channel_name_regex)
            if "!" not in channel:
                return _decode(await self._receive_named(channel))
            if router is None or owner_of(channel) != router.id:
                # Applications know this class of error from channels_redis.
                raise AssertionError(f"{channel} belongs to another process, or to a connection that has ended")
        return _decode(await router.mailboxes.receive(channel))

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel of any process to a group, or renew its membership."""
        self._check_name(group, self.group_name_regex)
        self._check_name(channel, self.channel_name_regex)
        await self._run(lambda router: router.group_add(group, channel))

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel of any process from a group, if it is a member."""
        self._check_name(group, self.group_name_regex)
        self._check_name(channel, self.channel_name_regex)
        await self._run(lambda router: router.group_discard(group, channel))

    async def group_send(self, group: str, message: Mapping[str, Any]) -> None:
        """Send a message to all members of a group that are not full. Raises ``MessageTooLarge``."""
        self._check_name(group, self.group_name_regex)
        body = _encode(message)
        await self._run(lambda router: router.group_send(group, body))

    async def flush(self) -> None:
        """For tests: empty this process's groups and channels, and the named channels to which it has sent."""
        await self._run(Router.flush)

    async def close(self) -> None:
        """Close the connection, which ends this process's channels. A process that exits need not call this."""
        router = self._own_router()
        if router is not None and router.connection.error is None:
            await self._run(lambda router: router.connection.client.close())

    def _check_settings(self) -> None:
        if not self._urls:
            raise ConfigError('urls: expected the address of at least one node, as in ["tcp://127.0.0.1:8000"]')
        for url in self._urls:
            parse(url)
        for name, credential in self._credentials.items():
            if not isinstance(credential, str) and not (name == "token" and callable(credential)):
                raise ConfigError(f"{name}: expected a string, got {type(credential).__name__}")
        check_name(self._prefix)
        for name in ("expiry", "group_expiry", "capacity"):
            value = getattr(self, name)
            if not isinstance(value, int | float) or not value > 0:
                raise ConfigError(f"{name}: expected a number above 0, got {value!r}")

    def _check_name(self, name: str, pattern: re.Pattern[str]) -> None:
        # The base class's own checks were renamed in Channels 4.2.
        if not self.match_type_and_length(name) or not pattern.match(name):
            raise TypeError(
                f"{name!r} cannot name a channel or group; use fewer than {self.MAX_NAME_LENGTH} ASCII letters, "
                "digits, hyphens, underscores and periods"
            )

    def _own_router(self) -> Router | None:
        """Return the router, unless there is none or it is the parent process's."""
        return None if self._loop is None or self._loop.is_inherited else self._router

    async def _receive_named(self, channel: str) -> bytes:
        while True:
            router = self._own_router()
            body = None if router is None else router.mailboxes.take(channel)
            if body is not None:
                return body
            await self._run(lambda router: router.named_channels.fetch(channel))

    async def _run[T](self, operation: Callable[[Router], Awaitable[T]]) -> T:
        loop = background_loop()
        return await asyncio.wrap_future(loop.submit(self._run_in_background(loop, operation)))

    async def _run_in_background[T](self, loop: BackgroundLoop, operation: Callable[[Router], Awaitable[T]]) -> T:
        # Only the background thread replaces the router, so this needs no lock.
        router = self._own_router()
        if router is None or router.connection.error is not None:
            router = self._router = Router(self._prefix, self.expiry, self.group_expiry, self.get_capacity)
            self._loop = loop
        await router.open(partial(loop.connect, self._urls, **self._credentials, options=self._options))
        try:
            return await operation(router)
        except FrameTooLarge as error:
            raise MessageTooLarge(f"{error}; send less, or raise the node's limits.frame_bytes_max") from error
