"""A plugin with a custom authenticator, and procedures that stream replies and call their caller.

handlers: {plugins: ["token_echo:TokenEcho"]}      with this directory on PYTHONPATH, and RELAY_ECHO_KEY set

token            echo:USER:HEX, with HEX = HMAC-SHA256 of USER under the key
demo.say         returns the body unchanged
demo.greet       asks its caller for a name ("name?") and greets it
demo.countdown   {"start": 3, "every_s": 1.0} streams several replies
demo.login       binds the caller's session to the user of a token
demo.**          any other name returns the list of procedures
"""

from __future__ import annotations

import hmac
import os
from collections.abc import AsyncIterator

from relay.app import Context, Reply, call, route, unknown
from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.errors import Unauthenticated
from relay.interfaces import IPeer, IRelayPlugin, implementer
from relay.wire.handshake import Hello

PERMIT = Permit(publish=("**",), subscribe=("**",), call=("demo.**",))
START_MAX = 1000


@route("")
class Demo:
    """The empty route omits the class name, giving demo.say instead of demo.demo.say."""

    prefix = "demo"

    def __init__(self, plugin: TokenEcho) -> None:
        self._plugin = plugin

    def say(self, ctx: Context, body: bytes) -> Reply:
        """Echo the body. A ``bytes`` argument receives it undecoded, and a ``Reply`` sets the codec explicitly."""
        return Reply(body, ctx.message.codec, ctx.metadata)

    async def greet(self, ctx: Context) -> str:
        """Call the caller back. This does not block the node, and is cancelled at the caller's deadline."""
        name = await ctx.call("name?", type=str, deadline_s=5)
        return f"hello {name}"

    async def countdown(self, ctx: Context, start: int, every_s: float = 1.0) -> AsyncIterator[int]:
        """Count down. The arguments are keys of the body, and each ``yield`` sends one reply."""
        for number in range(min(start, START_MAX), 0, -1):
            yield number
            await ctx.sleep(every_s)

    @call
    def login(self, ctx: Context, token: str) -> str:
        """Bind the session to the token's user."""
        ctx.bind(self._plugin.user_of(token))
        return ctx.user

    @unknown
    @call
    def list_procedures(self, ctx: Context) -> dict[str, object]:
        """Handle any name under ``demo`` that has no procedure of its own."""
        return {"asked": ctx.message.name, "procedures": ["say", "greet", "countdown", "login"]}


@implementer(IRelayPlugin)
class TokenEcho:
    """The plugin. ``key`` signs tokens; without one it is read from the environment."""

    name = "token_echo"

    def __init__(self, key: str = "") -> None:
        self._key = (key or os.environ["RELAY_ECHO_KEY"]).encode()

    def routes(self) -> list[object]:
        """Return the objects whose methods become procedures."""
        return [Demo(self)]

    def token_for(self, user: str) -> str:
        """Create a token for ``user``, as the issuer would."""
        return f"echo:{user}:{self._sign(user)}"

    def authenticate(self, hello: Hello, peer: IPeer) -> Identity | None:
        """Check a login. Returning None passes it to the next authenticator, and raising rejects it."""
        if not hello.token.startswith("echo:"):
            return None
        user = self.user_of(hello.token)
        return Identity(user=user, realm="", permissions=permissions_for(PERMIT, user), method=self.name)

    def user_of(self, token: str) -> str:
        """Return the token's user, or raise ``Unauthenticated`` if the token is invalid."""
        kind, _, rest = token.partition(":")
        user, _, signature = rest.rpartition(":")
        if kind != "echo" or not user or not hmac.compare_digest(signature.encode(), self._sign(user).encode()):
            raise Unauthenticated("the token is invalid")
        return user

    def _sign(self, user: str) -> str:
        return hmac.new(self._key, user.encode(), "sha256").hexdigest()
