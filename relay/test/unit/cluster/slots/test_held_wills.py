"""Tests that a node which wakes from a pause publishes only the wills that are not outdated."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred

from relay.core.sessions.stored.replication import ReplicatedSessions
from relay.core.sessions.wills.births import ANSWER_S, FIND_OUTDATED, RestoredWill
from relay.core.sessions.wills.keeper import POLL_S, POLLS_MAX, STORE_S_MAX
from relay.dialects.mqtt import codec
from relay.internode.peers import AFTER_PAUSE_S
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.mqtt import V5, publish, subscribe
from relay.wire import kinds

WILL = ("status", b"offline", 1, False)


class HeldWillTests(StoredSessionCase):
    """The nodes share one clock, so a partition stands for the pause, and node 1 is told when it has woken."""

    def setUp(self):
        self.begin()
        self.exchange(self.bob, subscribe(1, "status"))
        for node, core in self.all.cores.items():
            requests = self.all.messages.messages[node].requests
            core.add_collaborators(peer_requests=requests)
            core.sessions.wills.births.serve(requests)

    def wake(self, seconds=AFTER_PAUSE_S):
        hub = self.all.cores[1].hub
        until_s = hub.clock.seconds() + seconds
        self.patch(hub.remote_nodes, "was_paused", lambda: hub.clock.seconds() < until_s)

    def published_within(self, seconds=3.0):
        self.all.run(seconds)
        return [packet.payload for packet in self.bob.receive()]

    def lose_after_a_takeover(self, client):
        """Have node 1 find the connection closed once it is linked again, but before its Raft groups catch up."""
        self.wake()
        self.all.messages.join(1)
        self.all.run(0.2)
        client.lose()
        self.all.join(1)

    def test_will_that_another_node_has_published_is_not_repeated(self):
        ann = self.connected(1, "ann", will=WILL)
        self.all.partition(1)
        self.assertEqual(self.published_within(), [b"offline"])
        self.lose_after_a_takeover(ann)
        self.assertEqual(self.published_within(), [])

    def test_will_of_an_adopted_persistent_session_is_left_to_its_new_node(self):
        ann = self.connected(1, "ann", clean=False, will=WILL)
        self.all.partition(1)
        self.all.run(3)
        self.lose_after_a_takeover(ann)
        self.assertEqual(self.published_within(), [])

    def test_will_of_a_session_that_expired_before_its_adoption_is_published_once(self):
        lifetimes = {"properties": {codec.SESSION_EXPIRY: 100}, "will_properties": {codec.WILL_DELAY: 1000}}
        self.connected(1, "ann", level=V5, will=WILL, **lifetimes).lose()
        self.all.run(0.2)
        self.all.kill(1)
        for core in self.all.cores.values():
            core.set_clock(200)
        self.assertEqual((self.published_within(5), self.holders("ann")), ([b"offline"], []))
        self.assertEqual(self.connected(3, "ann", clean=False).welcome[1:], (0, 0))
        self.assertEqual(self.published_within(), [])

    def test_birth_under_a_new_client_id_discards_the_will(self):
        ann = self.connected(1, "ann", will=WILL)
        self.exchange(self.connected(3, "ann-2", will=WILL), publish("status", b"online"))
        self.wake()
        ann.lose()
        self.assertEqual(self.published_within(), [b"online"])

    def test_newer_session_discards_the_will(self):
        self.connected(1, "ann", will=WILL)
        self.wake()
        self.connected(3, "ann")
        self.assertEqual(self.published_within(), [])

    def test_other_will_is_published_once(self):
        ann = self.connected(1, "ann", will=WILL)
        self.wake()
        ann.lose()
        self.assertEqual(self.published_within(), [b"offline"])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [])

    def test_other_will_of_a_persistent_session_is_published_once(self):
        ann = self.connected(1, "ann", clean=False, will=WILL)
        self.wake()
        ann.lose()
        self.assertEqual(self.published_within(), [b"offline"])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [])

    def test_own_birth_keeps_the_will(self):
        ann = self.connected(1, "ann", will=WILL)
        self.wake()
        ann.send_raw(publish("status", b"online"))
        ann.lose()
        self.assertEqual(self.published_within(), [b"online", b"offline"])

    def test_held_will_survives_a_crash(self):
        ann = self.connected(1, "ann", will=WILL)
        self.wake()
        ann.lose()
        self.assertEqual(self.published_within(0.5), [])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [b"offline"])

    def test_held_will_of_a_persistent_session_survives_a_crash(self):
        ann = self.connected(1, "ann", clean=False, will=WILL)
        self.wake()
        ann.lose()
        self.assertEqual(self.published_within(0.5), [])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [b"offline"])

    def test_waits_are_bounded(self):
        ann = self.connected(1, "ann", will=WILL)
        self.patch(ReplicatedSessions, "check_owners", lambda *arguments: Deferred())
        self.wake(3600)
        ann.lose()
        self.assertEqual(self.published_within(2 * POLL_S * POLLS_MAX + STORE_S_MAX), [b"offline"])

    def lose_after_a_pause(self, *, pause_s=AFTER_PAUSE_S, **login):
        ann = self.connected(1, "ann", will=WILL, **login)
        self.wake(pause_s)
        ann.lose()

    def cut_links(self):
        """Have node 1 count a node as unreachable."""
        reachability = SimpleNamespace(count_unreachable=lambda: 1, unreachable_count=1, reunion_count=0)
        self.patch(self.all.cores[1].hub, "reachability", reachability)

    def restore_links(self):
        self.all.cores[1].hub.reachability.count_unreachable = lambda: 0

    def silence(self, node):
        """Have ``node`` leave all questions about births unanswered. Return the list in which they are collected."""
        questions = []
        requests = self.all.cores[node].hub.peer_requests
        requests.register(FIND_OUTDATED, list[RestoredWill], lambda wills: questions.append(wills) or Deferred())
        return questions

    def test_will_is_not_held_without_a_pause(self):
        self.cut_links()
        self.connected(1, "ann", will=WILL).lose()
        self.assertEqual(self.published_within(POLL_S / 2), [b"offline"])

    def test_will_waits_for_the_links(self):
        self.cut_links()
        self.lose_after_a_pause(pause_s=0.1)
        self.assertEqual(self.published_within(1), [])
        self.restore_links()
        self.assertEqual(self.published_within(2 * POLL_S), [b"offline"])

    def test_later_will_does_not_overtake_one_that_waits_for_the_links(self):
        eve = self.connected(1, "eve", will=("status", b"eve is offline", 1, False))
        self.cut_links()
        self.lose_after_a_pause(pause_s=0.1)
        self.all.run(0.5)
        eve.lose()
        self.restore_links()
        self.assertEqual(self.published_within(2 * POLL_S), [b"offline", b"eve is offline"])

    def test_wills_that_were_held_together_share_one_question(self):
        questions = self.silence(3)
        eve = self.connected(1, "eve", will=WILL)
        self.lose_after_a_pause(pause_s=0.1)
        eve.lose()
        self.all.run(2 * POLL_S)
        self.assertEqual([[will.device for will in wills] for wills in questions], [["ann", "eve"]])

    def test_will_is_published_if_a_node_does_not_answer(self):
        self.silence(3)
        self.lose_after_a_pause(pause_s=0.1)
        self.assertEqual((self.published_within(ANSWER_S), self.published_within(1)), ([], [b"offline"]))

    def test_will_whose_delay_expires_after_a_pause_is_held(self):
        lifetimes = {"properties": {codec.SESSION_EXPIRY: 100}, "will_properties": {codec.WILL_DELAY: 1}}
        self.lose_after_a_pause(pause_s=2, level=V5, **lifetimes)
        self.assertEqual((self.published_within(1.9), self.published_within(1)), ([], [b"offline"]))

    def resume_while_held(self, node):
        """Resume a persistent session on ``node`` after the pause, while its will waits for the links."""
        self.cut_links()
        self.lose_after_a_pause(pause_s=0.1, clean=False)
        self.all.run(0.2)
        ann = self.connected(node, "ann", clean=False)
        self.assertEqual(ann.welcome[1:], (1, 0))
        return ann

    def test_client_that_has_resumed_discards_its_held_will(self):
        self.resume_while_held(1)
        self.restore_links()
        self.assertEqual(self.published_within(1), [])

    def test_client_that_has_resumed_and_left_again_keeps_its_held_will(self):
        self.resume_while_held(1).lose()
        self.restore_links()
        self.assertEqual(self.published_within(1), [b"offline"])

    def test_held_will_stays_behind_when_its_session_migrates(self):
        self.resume_while_held(3).lose()
        self.restore_links()
        self.assertEqual((self.published_within(1), self.holders("ann")), ([b"offline"], [3]))

    def test_end_of_the_session_does_not_release_its_held_will(self):
        self.lose_after_a_pause(pause_s=2, level=V5, properties={codec.SESSION_EXPIRY: 1})
        self.assertEqual((self.published_within(1.9), self.holders("ann")), ([], []))
        self.assertEqual(self.published_within(), [b"offline"])

    def test_will_without_a_device_is_not_held(self):
        ann = FakeClient(self.all.cores[1])
        ann.send(kinds.HELLO, "", {"user": "ann"}, seq=0)
        self.all.until(lambda: ann.receive(kinds.WELCOME))
        ann.send(kinds.WILL, "status", b"offline", delay_ms=0)
        self.all.run(0.2)
        self.wake()
        ann.disconnect()
        self.assertEqual(self.published_within(POLL_S / 2), [b"offline"])
