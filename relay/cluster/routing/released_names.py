"""Keeps the released interface ``relay.interfaces.IRemoteNodes`` working. relay itself uses only ``Peers``."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from zope.interface import implementer

from relay.interfaces import IRemoteNodes
from relay.interfaces.links import OnReply
from relay.util.node_ids import NodeMask
from relay.wire.internode import Done, Target
from relay.wire.message import Message


def alias(name: str) -> Any:
    """Return a property that reads the attribute ``name``, also if a subclass overrides it."""
    return property(attrgetter(name))


@implementer(IRemoteNodes)
class ReleasedNames:
    """Adds the names of ``IRemoteNodes`` to ``RemoteNodes``. Methods stand in where parameters or results differ."""

    node = alias("node_id")
    reports = alias("reports_shared_events")
    meeting = alias("startup")
    grouped = alias("has_shared_subscriptions")
    others = alias("describe_peers")
    groups = alias("find_shared_subscriptions")
    choose = alias("choose_provider")
    candidates = alias("find_providers")
    policy = alias("provider_policy")
    prevails = alias("has_provider_on_higher_node")
    when_told = alias("when_announced")
    expect = alias("announce_login")
    watched = alias("set_watched")
    members = alias("cached_members")
    tell = alias("send_message")
    ask = alias("query_presence")
    occupied = alias("set_occupied")

    def publish(self: Any, realm: str, event: Message, sender: Any, done: Done | None, mark: str = "") -> Any:
        """Call ``send_event``."""
        return self.send_event(realm, event, sender, done, mark)

    def find(self: Any, realm: str, target: Target, passed: NodeMask = 0) -> Any:
        """Call ``find_known``."""
        return self.find_known(realm, target, passed)

    def pull(
        self: Any, node: NodeMask, realm: str, target: Target, message: Message, sender: Any, on_reply: OnReply
    ) -> Any:
        """Call ``send_call``."""
        return self.send_call(node, realm, target, message, sender, on_reply)

    def moved(self: Any, session: str, here: bool) -> None:
        """Call ``set_session_hosted``."""
        self.set_session_hosted(session, here)

    def knows(self: Any, what: str) -> Any:
        """Call ``all_support``."""
        return self.all_support(what)

    def crowded(self: Any, node: NodeMask) -> Any:
        """Call ``is_congested``."""
        return self.is_congested(node)
