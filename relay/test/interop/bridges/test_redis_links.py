"""Tests for links between nodes through a real Redis: ordering, loss, limits, logins, and nodes joining and leaving."""

from __future__ import annotations

import signal
import time

import msgspec
from twisted.internet.defer import inlineCallbacks
from zope.interface.verify import verifyObject

from relay.interfaces import INodeTransport
from relay.interfaces.link_version import LINK_VERSION
from relay.redis.connection import RedisCredentials
from relay.redis.transport import VERSIONS, StoreAnnouncement
from relay.test.support.fixtures.links import capture_log_lines
from relay.test.support.scenarios.redis_links import QUEUE_BYTES_MAX, LinksTestCase


class RedisLinkTests(LinksTestCase):
    @inlineCallbacks
    def test_frames_arrive_whole_and_in_order(self):
        (a, at_a), (b, at_b), (_, at_c) = (self.node(number) for number in (1, 2, 3))
        verifyObject(INodeTransport, a)
        yield self.until(lambda: at_a.up == {2, 3} and at_b.up == {1, 3} and at_c.up == {1, 2})
        frames = [bytes([number]) * number * 10 for number in range(1, 100)]
        self.assertTrue(all(a.send(2, 0, frame) for frame in frames))
        self.assertGreater(a.waiting_bytes(2, 0), 0)
        b.send(1, 0, b"12")
        b.send(1, 0, b"")
        yield self.until(lambda: len(at_b.got) == 99 and at_a.got)
        self.assertEqual((at_b.got, at_c.got), ([(1, frame) for frame in frames], []))
        self.assertEqual(at_a.got, [(2, b"12")])  # digits must stay bytes
        yield self.until(lambda: a.waiting_bytes(2, 0) == 0)
        self.assertFalse(a.send(4, 0, b"nobody"))

    async def send_to_stopped_redis(self):
        """Send a frame that Redis cannot answer yet, and return a list that receives whether it was accepted."""
        (sender, at_sender), _ = (self.node(number, silent_s=60) for number in (1, 2))
        await self.until(lambda: at_sender.up)
        self.redis.send(signal.SIGSTOP)
        reports = []
        sender.send(2, 0, b"frame")
        sender.when_accepted(2, reports.append)
        self.assertEqual(reports, [])
        return reports

    async def test_frame_is_accepted_when_redis_answers(self):
        reports = await self.send_to_stopped_redis()
        self.redis.send(signal.SIGCONT)
        await self.until(lambda: reports)
        self.assertEqual(reports, [True])

    async def test_frame_is_not_accepted_if_redis_dies(self):
        reports = await self.send_to_stopped_redis()
        self.redis.kill()
        await self.until(lambda: reports)
        self.assertEqual(reports, [False])

    @inlineCallbacks
    def test_stopped_redis_is_dropped_and_reconnected(self):
        (a, at_a), (_, at_b) = (self.node(number, silent_s=1.0) for number in (1, 2))
        yield self.until(lambda: at_a.up and at_b.up)
        self.redis.send(signal.SIGSTOP)
        sent = 0
        while a.send(2, 0, b"x" * 1000):
            sent += 1
        self.assertEqual(sent, QUEUE_BYTES_MAX // 1000)
        yield self.until(lambda: not at_a.up and not at_b.up and a.waiting == 0)
        self.assertFalse(a.send(2, 0, b"x"))
        self.redis.send(signal.SIGCONT)
        yield self.until(lambda: a.send(2, 0, b"again") and at_b.got and at_b.got[-1] == (1, b"again"))

    async def test_silent_node_is_logged(self):
        lines = capture_log_lines(self)
        _, at_survivor = self.node(1, silent_s=3.0)
        crashing, _ = self.node(2)
        await self.until(lambda: at_survivor.up)

        self.patch(crashing, "_announce", lambda: None)

        await self.until(lambda: any(line.startswith("node 2 is silent") for line in lines))

    async def start_pair(self):
        """Start two nodes, and wait until the first has counted the second."""
        survivor, at_survivor = self.node(1, silent_s=1.0)
        other, _ = self.node(2, silent_s=1.0)
        await self.until(lambda: at_survivor.up and survivor._peers[2].node_count)
        return survivor, other

    async def test_silent_node_is_missing_until_it_is_replaced(self):
        survivor, crashing = await self.start_pair()
        self.patch(crashing, "_announce", lambda: None)
        await self.until(lambda: survivor.missing_nodes.count() == 1)

        self.node(3, silent_s=1.0)
        await self.until(lambda: survivor.missing_nodes.count() == 0)

    async def test_stopped_node_is_not_missing(self):
        survivor, stopping = await self.start_pair()
        stopping.stop()
        await self.until(lambda: not survivor.discovered_nodes())
        survivor._poll()
        self.assertEqual(survivor.missing_nodes.count(), 0)

    async def test_repeated_notice_of_a_shutdown_is_no_sign_of_life(self):
        survivor, stopping = await self.start_pair()
        stopping.stop()
        await self.until(lambda: not survivor.discovered_nodes())
        survivor._on_announcement(msgspec.msgpack.encode(StoreAnnouncement(VERSIONS, 2, "", False, None)))
        self.assertEqual(list(survivor.discovered_nodes()), [])

    async def test_node_of_a_later_link_version_is_reported_until_it_stops(self):
        links, _ = self.node(1)
        await self.until(lambda: links.is_working)
        later = (LINK_VERSION + 1, LINK_VERSION + 1)
        self.redis.call("PUBLISH", "test:0:nodes", msgspec.msgpack.encode([later, 2, "inbox", "a new field"]))
        await self.until(lambda: links.incompatible_nodes.names() == ["node 2"])
        self.assertEqual(list(links.discovered_nodes()), [])

        self.redis.call("PUBLISH", "test:0:nodes", msgspec.msgpack.encode([later, 2, ""]))
        links.incompatible_nodes.record("node 3")
        await self.until(lambda: links.incompatible_nodes.names() == ["node 3"])

    async def test_paused_node_does_not_blame_its_peer(self):
        lines = capture_log_lines(self)
        paused, _ = await self.start_pair()
        time.sleep(1.2)  # noqa: ASYNC251 - this pauses the reactor on purpose
        paused._poll()
        self.assertEqual(list(paused.discovered_nodes()), [])
        self.assertEqual(paused.missing_nodes.count(), 0)
        self.assertEqual([line for line in lines if "is silent" in line], [])

    async def test_paused_node_does_not_blame_redis(self):
        lines = capture_log_lines(self)
        paused, _ = await self.start_pair()
        time.sleep(1.2)  # noqa: ASYNC251 - this pauses the reactor on purpose
        paused._poll()
        self.assertIn("this process was paused or blocked", "\n".join(lines))

    async def test_stop_does_not_wait_long_for_a_frozen_redis(self):
        _, stopping = await self.start_pair()
        self.redis.send(signal.SIGSTOP)
        self.addCleanup(self.redis.send, signal.SIGCONT)
        stopped = stopping.stop()
        self.assertNoResult(stopped)
        await stopped

    @inlineCallbacks
    def test_redis_that_never_responds_is_dropped(self):
        self.redis.send(signal.SIGSTOP)
        links = [
            self.node(1, silent_s=0.5)[0],
            self.node(2, RedisCredentials(password="x", timeout_s=0.5), silent_s=0.5)[0],
        ]
        connections = [links[0]._subscription.connection, links[1]._subscription.connection, links[1]._publisher]
        yield self.until(lambda: all(connection in connection._outages._failed for connection in connections))
        self.redis.send(signal.SIGCONT)

    @inlineCallbacks
    def test_lost_connection_restarts_link(self):
        """Losing either connection restarts the link, so that no node continues after a gap."""
        (a, at_a), (b, at_b) = (self.node(number) for number in (1, 2))
        yield self.until(lambda: at_a.up and at_b.up)
        for connection, receiver in ((b._subscription.connection, at_a), (a._publisher, at_a)):
            before = receiver.ups
            connection.abort()
            yield self.until(lambda receiver=receiver, before=before: receiver.ups > before and at_a.up and at_b.up)
            behind = b"behind %d" % before
            yield self.until(lambda behind=behind: a.send(2, 0, behind) and at_b.got and at_b.got[-1] == (1, behind))

    @inlineCallbacks
    def test_nodes_over_limit_are_not_linked(self):
        _, at_a = self.node(1, nodes_max=1)
        b, _ = self.node(2)
        yield self.until(lambda: at_a.up == {2})
        (_, at_c) = self.node(3)
        yield self.until(lambda: at_c.up == {1, 2})
        self.assertEqual(at_a.up, {2})
        b.stop()
        yield self.until(lambda: at_a.up == {3})

    @inlineCallbacks
    def test_stopping_node_is_unlinked_immediately(self):
        (_, at_a), (b, _) = (self.node(number) for number in (1, 2))
        yield self.until(lambda: at_a.up)
        b.stop()
        yield self.until(lambda: not at_a.up)

    @inlineCallbacks
    def test_documented_acl_is_sufficient(self):
        self.redis.ask(
            "ACL",
            "SETUSER",
            "relay",
            "on",
            ">secret",
            "resetchannels",
            "&test:*",
            "+publish",
            "+subscribe",
            "+auth",
            "+select",
            "+ping",
        )
        login = RedisCredentials(username="relay", password="secret", database=1)
        _, at_a = self.node(1, login)
        _, at_b = self.node(2, RedisCredentials(username="relay", password="later"))
        yield self.later(0.2)
        self.assertFalse(at_a.up or at_b.up)
        self.redis.ask("ACL", "SETUSER", "relay", ">later")
        yield self.until(lambda: at_a.up and at_b.up)
