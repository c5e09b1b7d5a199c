"""Tests that a node which is cut off, or wakes from a pause, publishes only the wills that are not outdated."""

from twisted.internet.defer import Deferred

from relay.core.sessions.wills.births import ANSWER_S, FIND_OUTDATED, RestoredWill
from relay.core.sessions.wills.keeper import POLL_S
from relay.dialects.mqtt import codec
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.mqtt import V5, MqttNode, publish, subscribe
from relay.wire import kinds

WILL = ("status", b"offline", 1, False)


class HeldWillTests(StoredSessionCase):
    """The nodes share one clock, so a partition stands for a pause too."""

    def setUp(self):
        self.begin()
        self.exchange(self.bob, subscribe(1, "status"))
        for node, core in self.all.cores.items():
            requests = self.all.messages.messages[node].requests
            core.add_collaborators(peer_requests=requests)
            core.sessions.wills.births.serve(requests)

    def published_within(self, seconds=3.0):
        self.all.run(seconds)
        return [packet.payload for packet in self.bob.receive()]

    def lose_after_a_takeover(self, client):
        """Have node 1 find the connection closed once it is linked again, but before its Raft groups catch up."""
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
        ann.lose()
        self.assertEqual(self.published_within(), [b"online"])

    def test_newer_session_discards_the_will(self):
        self.connected(1, "ann", will=WILL)
        self.connected(3, "ann")
        self.assertEqual(self.published_within(), [])

    def test_other_will_is_published_once(self):
        ann = self.connected(1, "ann", will=WILL)
        ann.lose()
        self.assertEqual(self.published_within(), [b"offline"])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [])

    def test_other_will_of_a_persistent_session_is_published_once(self):
        ann = self.connected(1, "ann", clean=False, will=WILL)
        ann.lose()
        self.assertEqual(self.published_within(), [b"offline"])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [])

    def test_own_birth_keeps_the_will(self):
        ann = self.connected(1, "ann", will=WILL)
        ann.send_raw(publish("status", b"online"))
        ann.lose()
        self.assertEqual(self.published_within(), [b"online", b"offline"])

    def test_held_will_survives_a_crash(self):
        ann = self.connected(1, "ann", will=WILL)
        self.cut_off_store()
        ann.lose()
        self.assertEqual(self.published_within(0.5), [])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [b"offline"])

    def test_held_will_of_a_persistent_session_survives_a_crash(self):
        ann = self.connected(1, "ann", clean=False, will=WILL)
        self.cut_off_store()
        ann.lose()
        self.assertEqual(self.published_within(0.5), [])
        self.all.kill(1)
        self.assertEqual(self.published_within(), [b"offline"])

    def test_node_that_is_cut_off_publishes_no_will(self):
        watcher = self.connected(1, "watcher")
        self.exchange(watcher, subscribe(1, "status"))
        clients = [self.connected(1, "ann", will=WILL), self.connected(1, "eve", clean=False, will=WILL)]
        self.all.partition(1)
        for client in clients:
            client.lose()
        self.all.run(40)
        self.assertEqual(watcher.receive(), [])

    def test_takeover_in_the_same_process_publishes_the_will_before_the_birth(self):
        for clean in (True, False):
            self.connected(1, f"ann-{clean}", clean=clean, will=WILL)
            ann = MqttNode(core=self.all.cores[1]).client(f"ann-{clean}", clean=clean)
            ann.send_raw(publish("status", b"online"))
            self.assertEqual(self.published_within(1), [b"offline", b"online"])

    def lose(self, **login):
        self.connected(1, "ann", will=WILL, **login).lose()

    def cut_off_store(self):
        """Have the checks of node 1 fail, although its clients can still log in."""

        async def fail(sessions):
            return False

        self.outage = self.patch(self.all.cores[1].sessions.persistence.replicated, "check_owners", fail)

    def restore_store(self):
        self.outage.restore()

    def silence(self, node):
        """Have ``node`` leave all questions about births unanswered. Return the list in which they are collected."""
        questions = []
        requests = self.all.cores[node].hub.peer_requests
        requests.register(FIND_OUTDATED, list[RestoredWill], lambda wills: questions.append(wills) or Deferred())
        return questions

    def test_will_is_held_only_briefly_without_a_fault(self):
        self.lose()
        self.assertEqual(self.published_within(POLL_S), [b"offline"])

    def test_will_waits_for_the_store(self):
        self.cut_off_store()
        self.lose()
        self.assertEqual(self.published_within(1), [])
        self.restore_store()
        self.assertEqual(self.published_within(2 * POLL_S), [b"offline"])

    def test_later_will_does_not_overtake_one_that_waits_for_the_store(self):
        eve = self.connected(1, "eve", will=("status", b"eve is offline", 1, False))
        self.cut_off_store()
        self.lose()
        self.all.run(0.5)
        eve.lose()
        self.restore_store()
        self.assertEqual(self.published_within(2 * POLL_S), [b"offline", b"eve is offline"])

    def test_wills_that_were_held_together_share_one_question(self):
        questions = self.silence(3)
        eve = self.connected(1, "eve", will=WILL)
        self.cut_off_store()
        self.lose()
        eve.lose()
        self.restore_store()
        self.all.run(2 * POLL_S)
        self.assertEqual([[will.device for will in wills] for wills in questions], [["ann", "eve"]])

    def test_will_is_published_if_a_node_does_not_answer(self):
        self.silence(3)
        self.lose()
        self.assertEqual((self.published_within(ANSWER_S), self.published_within(1)), ([], [b"offline"]))

    def test_will_whose_delay_expires_is_held(self):
        self.cut_off_store()
        self.lose(level=V5, properties={codec.SESSION_EXPIRY: 100}, will_properties={codec.WILL_DELAY: 1})
        self.assertEqual(self.published_within(), [])
        self.restore_store()
        self.assertEqual(self.published_within(1), [b"offline"])

    def resume_while_held(self, node):
        """Resume a persistent session on ``node`` while its will waits for the store."""
        self.cut_off_store()
        self.lose(clean=False)
        self.all.run(0.2)
        ann = self.connected(node, "ann", clean=False)
        self.assertEqual(ann.welcome[1:], (1, 0))
        return ann

    def test_client_that_has_resumed_discards_its_held_will(self):
        self.resume_while_held(1)
        self.restore_store()
        self.assertEqual(self.published_within(1), [])

    def test_client_that_has_resumed_and_left_again_keeps_its_held_will(self):
        self.resume_while_held(1).lose()
        self.restore_store()
        self.assertEqual(self.published_within(1), [b"offline"])

    def test_held_will_stays_behind_when_its_session_migrates(self):
        self.resume_while_held(3).lose()
        self.restore_store()
        self.assertEqual((self.published_within(1), self.holders("ann")), ([b"offline"], [3]))

    def test_end_of_the_session_does_not_release_its_held_will(self):
        self.cut_off_store()
        self.lose(level=V5, properties={codec.SESSION_EXPIRY: 1})
        self.assertEqual((self.published_within(1.9), self.holders("ann")), ([], []))
        self.restore_store()
        self.assertEqual(self.published_within(), [b"offline"])

    def test_will_without_a_device_is_held_too(self):
        ann = FakeClient(self.all.cores[1])
        ann.send(kinds.HELLO, "", {"user": "ann"}, seq=0)
        self.all.until(lambda: ann.receive(kinds.WELCOME))
        ann.send(kinds.WILL, "status", b"offline", delay_ms=0)
        self.all.run(0.2)
        self.cut_off_store()
        ann.disconnect()
        self.assertEqual(self.published_within(), [])
        self.restore_store()
        self.assertEqual(self.published_within(1), [b"offline"])
