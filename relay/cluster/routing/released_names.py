"""Keeps the released interface ``relay.interfaces.IRemoteNodes`` working. relay itself uses only ``Peers``."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from relay.core.internode.peers import OnPresence
from relay.interfaces.links import OnReply
from relay.util.node_ids import NodeMask
from relay.wire.internode import MEMBERS, Done, PresenceQuery, Target
from relay.wire.message import Message


def alias(name: str) -> Any:
    """Return a property that reads the attribute ``name``, also if a subclass overrides it."""
    return property(attrgetter(name))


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

    def publish(self: Any, realm: str, event: Message, sender: Any, done: Done | None, mark: str = "") -> int:
        """Call ``send_event``, and return the number of nodes, or 1 if they are being looked up."""
        counts: list[int] = []
        is_sent = self.send_event(realm, event, sender, done, counts.append, mark)
        return sum(counts) or int(is_sent)

    def tell(self: Any, realm: str, target: Target, message: Message, sender: Any, done: Done | None) -> int:
        """Call ``send_message``, and return the number of nodes, or 1 if they are being looked up."""
        counts: list[int] = []
        is_sent = self.send_message(realm, target, message, sender, done, counts.append)
        return sum(counts) or int(is_sent)

    def await_counts(self: Any, nodes: NodeMask, done: Done) -> Any:
        """Call ``expect_counts`` for one message."""
        return self.expect_counts(nodes, 1, lambda part, tally: done(tally))[0]

    def ask(self: Any, question: PresenceQuery, done: OnPresence) -> int:
        """Call ``query_presence``, unless there is no node to ask. Return the number of nodes that may be asked."""
        node_mask: NodeMask = self._peers.usable_mask
        if self.knows_all_names and question.what == MEMBERS:
            node_mask &= self._directory.nodes_with_members(question.realm, question.name)
        if node_mask:
            self.query_presence(question, done)
        return node_mask.bit_count()

    def occupied(self: Any, realm: str, name: str, occupied: bool) -> bool:
        """Call ``set_occupied``. Return whether it is already known that no other node has members."""
        self.set_occupied(realm, name, occupied)
        return self.knows_all_names and not self._directory.nodes_with_members(realm, name)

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
