"""Tests that one client or node cannot harm the others that share its Majula link."""

from __future__ import annotations

from pathlib import Path

from twisted.internet.defer import Deferred

from relay.compat.majula.protocol import frames
from relay.config.majula import MajulaFiles
from relay.test.support.fixtures.majula import MajulaCase, link_set
from relay.wire import kinds

DEEP = "[" * 100_000


class SharedLinkTests(MajulaCase):
    """Each test must leave the link and the session of ``n1`` intact."""

    def setUp(self) -> None:
        super().setUp()
        self.member = self.relay.network.remote_nodes["n1"]

    def tearDown(self) -> None:
        self.relay.second()
        self.assertEqual(self.n1.result("init", "whoami"), {"id": "relay"})
        self.assertIs(self.relay.network.remote_nodes["n1"], self.member)

    def test_deep_json_becomes_text_or_is_refused(self) -> None:
        self.eve.send(kinds.SUBSCRIBE, "t")
        self.n1.send(frames.PUBLISH, f"t|{DEEP}")
        self.assertEqual([message.codec for message in self.eve.receive(kinds.EVENT)], [kinds.TEXT])

        self.eve.send(kinds.PUSH, "bob", DEEP.encode(), codec=kinds.JSON, user="majula:n1")
        self.assertEqual(self.n1.take(frames.P2P), [])

    def test_nodes_with_invalid_ids_are_skipped(self) -> None:
        invalid_ids = "x" * 61, "a\0b", ""
        self.n1.send(frames.HEARTBEAT, link_set(*(("n1", node_id, 1, 1) for node_id in (*invalid_ids, "far"))))
        self.eve.send(kinds.SUBSCRIBE, "t")
        for node_id in invalid_ids:
            self.n1.send(frames.PUBLISH, "t|1", source=node_id)
        self.n1.send(frames.PUBLISH, "t|2", bundle_to=[*invalid_ids, "relay"])
        self.assertEqual([message.body for message in self.eve.receive(kinds.EVENT)], [b"2"])
        self.assertEqual(self.relay.nodes(), ["majula:far", "majula:n1"])

    def test_message_too_large_after_escaping_is_not_sent(self) -> None:
        text = "\1" * 200_000
        self.n1.send(frames.TOPIC_INIT, "t")
        self.eve.send(kinds.PUBLISH, "t", text.encode(), codec=kinds.TEXT)
        self.eve.send(kinds.PUSH, "bob", text.encode(), codec=kinds.TEXT, user="majula:n1")
        self.eve.send(kinds.PULL, "echo", {"a": '"' * 300_000}, user="majula:n1")
        self.assertEqual(
            [self.n1.take(frame_type) for frame_type in (frames.PUBLISH, frames.P2P, frames.REQUEST)], [[]] * 3
        )
        self.assertIn(b"limits.frame_bytes_max", self.eve.receive(kinds.ERROR)[0].body)

        self.eve.send(kinds.REGISTER, "calc.add")
        self.n1.call("calc", "add")
        self.eve.send(kinds.REPLY, "", text.encode(), codec=kinds.TEXT, seq=self.eve.receive(kinds.PULL)[0].seq)
        self.assertIn("limits.frame_bytes_max", self.n1.data(frames.RESPONSE)[0]["Error"])

    def test_unanswered_call_expires_at_deadline(self) -> None:
        self.eve.send(kinds.PULL, "echo", user="majula:n1", deadline_ms=500)
        self.assertEqual(len(self.member._seq_by_invoke_id), 1)
        self.relay.second()
        self.assertEqual((self.member._seq_by_invoke_id, self.member._invoke_id_by_seq), ({}, {}))


class BoundTests(MajulaCase):
    def test_overlong_topic_is_not_stored(self) -> None:
        self.use(topics_max=1)
        for topic in ("x" * 256, "t"):
            self.n1.send(frames.TOPIC_INIT, topic)
        self.eve.send(kinds.PUBLISH, "t", 1)
        self.assertEqual([message.data for message in self.n1.take(frames.PUBLISH)], ["t|1"])
        self.assert_logged("with more than 255 bytes are ignored")

    def test_stream_closed_while_opening_still_counts(self) -> None:
        """The stream counts against the limit until the file has been opened."""
        self.use(streams_max=2, files=MajulaFiles(folder=str(Path(self.mktemp()))))
        self.patch(self.relay.home.folder, "_in_thread", lambda *_: Deferred())
        params = {"stub_id": "s", "filename": "a", "mode": "r"}
        for _ in range(2):
            self.n1.call("init", "_open_file_dynamic", params)
        self.assertIn("majula.streams_max", self.n1.result("init", "_open_file_dynamic", params)["error"])
        self.assertTrue(self.n1.result("init", "_close_file", params)["ok"])

    def test_unknown_functions_share_one_log_line(self) -> None:
        for number in range(5):
            self.n1.result("init", f"_{number}")
        self.assertEqual(sum("has failed" in line for line in self.logged), 1)
