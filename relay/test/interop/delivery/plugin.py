"""The nodes' plugin: the logins of due and Fabrica, and a handler that sends a direct message."""

from zope.interface import implementer

from relay.app import Context, alias
from relay.interfaces import IRelayPlugin
from relay.test.interop.compat.plugin import Five, Home


@implementer(IRelayPlugin)
class Delivery(Five):
    def routes(self):
        home = Home(self)
        return [home, Notifier(home)]


class Notifier:
    def __init__(self, home):
        self._home = home

    @alias("due.1")
    @alias("janus.3.0")
    def log_in(self, ctx: Context, words: bytes) -> bytes:
        return self._home.login(ctx, words)

    @alias("notify")
    async def notify(self, ctx: Context, user: str, name: str, value: dict):
        return await ctx.push_user(user, name, value)
