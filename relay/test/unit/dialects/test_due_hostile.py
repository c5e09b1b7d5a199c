"""Tests that neither a misbehaving client nor a failing instance harms other clients on a shared due link."""

from __future__ import annotations

from relay.compat.due.protocol import link
from relay.compat.due.protocol.link import Request
from relay.config import Limits
from relay.test.support.scenarios.due_links import HI, LinkedCase


class NodeTests(LinkedCase):
    """relay runs as a node behind due's gates."""

    role = "node"

    def test_oversized_frame_is_dropped(self) -> None:
        self.join(Limits(frame_bytes_max=2000))
        self.provide("due.1")
        large = (3005).to_bytes(4) + HI[4:9] + bytes(3000)
        data = b"".join(link.write(Request(link.DELIVER, target=3, frame=frame)) for frame in (large, HI))
        for step in (1, 1000, len(data)):
            for at in range(0, len(data), step):
                self.incoming_link.feed(data[at : at + step])
            self.assertEqual((self.incoming_link.ended, self.reply().body), ("", b"hi"))
        self.assert_logged("limits.frame_bytes_max")

    def test_reused_cid_gets_new_session(self) -> None:
        """A gate reuses connection IDs after it restarts."""
        self.send_request(link.TRIGGER, link.CONNECTED, 3)
        old = self.core.hub.sessions[self.session()]
        self.core.node.bind(old, "ann")
        self.send_request(link.TRIGGER, link.CONNECTED, 3)
        self.assertEqual(
            (old.ended, self.core.hub.sessions[self.session()].user, self.receive_requests()), (True, "", [])
        )


class GateTests(LinkedCase):
    """relay runs as a gate in front of due's nodes."""

    role = "gate"

    def test_link_to_removed_node_ends_even_if_unread(self) -> None:
        self.door.connect()
        self.receive_requests()
        self.patch(self.outgoing_links[0], "loseConnection", lambda: None)
        self.member._peers.update(())
        self.pass_time(3.1)
        self.assertEqual(self.outgoing_links[0].ended, "aborted")
