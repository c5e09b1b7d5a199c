"""The node's plugin for these tests: an echo handler, and the logins that due and Fabrica leave to the application."""

from __future__ import annotations

from zope.interface import implementer

from relay.app import Context, alias
from relay.errors import Denied
from relay.interfaces import INode, IRelayPlugin


@implementer(IRelayPlugin)
class Five:
    name = "five"
    node: INode

    def routes(self) -> list[object]:
        return [Home(self)]

    def start(self, node: INode) -> None:
        self.node = node


class Home:
    prefix = "group"

    def __init__(self, plugin: Five) -> None:
        self._plugin = plugin

    @alias("fabrica.1.0")
    @alias("fabrica.auth")
    def login(self, ctx: Context, words: bytes) -> bytes:
        """Log in with a body of the form ``USER CHANNEL ...``."""
        if not words:
            raise Denied("no user")
        user, *channels = words.decode().split()
        ctx.bind(user)
        for channel in channels:
            self._plugin.node.subscribe(ctx.session, channel)
        return b"auth success"

    @alias("due.2")
    @alias("fabrica.2.0")
    @alias("fabrica.pack")
    @alias("janus.2.0")
    def test(self, body: bytes) -> bytes:
        return body
