"""Tests that a node with a store publishes the wills of clean MQTT sessions after a crash."""

import copy
from types import SimpleNamespace

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config, Limits
from relay.core.sessions.stored.local_sessions import LocalSessions
from relay.core.sessions.stored.persistence import CORE_PART
from relay.core.sessions.wills import births
from relay.core.sessions.wills import local as local_wills
from relay.dialects.mqtt import codec
from relay.node.workers.wills import WillKeeper, WillSender
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import CONNACK, V5, MqttNode
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.wire import kinds

WINDOW_S = Config().timing.resume_window_s
DISCONNECT = b"\xe0\x00"


class WillTestCase(SynchronousTestCase):
    def setUp(self):
        self.store = FakeSessionStore()
        self.node = MqttNode(self.store)

    def connect_pump(self, node=None, *, retain=True, delay_s=0, expiry_s=0):
        node = node or self.node
        pump = node.connected(
            "pump",
            V5,
            will=("status/pump", b"offline", 1, retain),
            properties={codec.SESSION_EXPIRY: expiry_s},
            will_properties={codec.WILL_DELAY: delay_s},
        )
        node.turn()
        return pump

    def assert_login_waits_for_the_store(self, node):
        self.store.at_once = False
        pump = node.client("pump", will=("status/pump", b"offline", 1, True))
        self.assertEqual(pump.receive(), [])
        self.store.complete_writes()
        self.assertEqual(pump.receive(), [(CONNACK, 0, 0)])

    def crash(self, core=None, at=0.0):
        """Start a new node with what is in the store, and subscribe to the will."""
        self.store = copy.deepcopy(self.store)
        self.node = MqttNode(self.store, at, core)
        self.subscribe()

    def start_successor(self, node=None, *, will_topic="status/pump", will=b"offline", birth=b"online", **login):
        """Connect the pump's program under a new client ID."""
        successor = (node or self.node).connected("pump-2", will=(will_topic, will, 1, False), **login)
        if birth:
            successor.publish("status/pump", birth)
        return successor

    def subscribe(self):
        self.dashboard = self.node.core.connect("dashboard")
        self.dashboard.send(kinds.SUBSCRIBE, "status.*")

    def wills_within(self, seconds):
        for _ in range(round(seconds * 2)):
            self.node.core.clock.advance(0.5)
            self.node.turn()
        return [event.body for event in self.dashboard.receive(kinds.EVENT)]


class SingleNodeTests(WillTestCase):
    def test_retained_will_is_published_at_once(self):
        self.connect_pump()
        self.crash()
        self.assertEqual(self.wills_within(1), [b"offline"])

    def test_will_is_not_published_again_after_a_second_crash(self):
        self.connect_pump()
        self.crash()
        self.wills_within(1)
        self.assertEqual((self.store.sessions, len(self.node.core.hub.sessions)), ({}, 1))

    def leave_will_of_ann(self):
        self.node.connected("pump", V5, user="ann", password=b"x", will=("status/pump", b"offline", 1, False))
        self.node.turn()

    def test_waiting_will_does_not_count_as_a_session_of_its_user(self):
        self.leave_will_of_ann()
        self.crash(Core(Config(limits=Limits(sessions_per_user_max=1, realm_sessions_max=2))))
        self.assertIsNotNone(self.node.core.connect("ann").connection.session)

    def test_waiting_will_receives_no_direct_message(self):
        self.leave_will_of_ann()
        self.crash()
        reply = self.dashboard.reply_to(self.dashboard.send(kinds.PUSH, "note", b"", user="ann"))
        self.assertEqual(reply.get(kinds.ERROR_CODE), errors.NoReceiver.code)

    def test_other_will_waits_for_subscribers_to_reconnect(self):
        self.connect_pump(retain=False)
        self.crash()
        self.assertEqual((self.wills_within(WINDOW_S - 1), self.wills_within(2)), ([], [b"offline"]))

    def test_waiting_will_survives_a_second_crash(self):
        self.connect_pump(retain=False)
        self.crash()
        self.wills_within(5)
        self.crash(at=5)
        self.assertEqual(self.wills_within(2 * WINDOW_S), [b"offline"])

    def test_delay_starts_at_the_restart(self):
        self.connect_pump(delay_s=45, expiry_s=50)
        self.crash(at=1000)
        self.assertEqual((self.wills_within(44), self.wills_within(2)), ([], [b"offline"]))

    def test_delay_that_had_begun_continues(self):
        self.connect_pump(delay_s=45, expiry_s=50).transport.lose()
        self.node.turn()
        self.crash(at=5)
        self.assertEqual((self.wills_within(39), self.wills_within(2)), ([], [b"offline"]))

    def test_end_of_the_session_cuts_the_delay_short(self):
        self.connect_pump(delay_s=3600, expiry_s=10)
        self.crash()
        self.assertEqual((self.wills_within(9), self.wills_within(2)), ([], [b"offline"]))

    def test_reconnection_discards_the_will(self):
        self.connect_pump(retain=False)
        self.crash()
        self.node.connected("pump")
        self.assertEqual((self.wills_within(2 * WINDOW_S), self.store.sessions), ([], {}))

    def crash_with_a_waiting_will(self, **options):
        self.connect_pump(retain=False, **options)
        self.crash()

    def test_birth_under_a_new_client_id_discards_the_will(self):
        self.crash_with_a_waiting_will()
        self.start_successor().exchange(DISCONNECT)
        self.assertEqual((self.wills_within(2 * WINDOW_S), self.store.sessions), ([b"online"], {}))

    def test_birth_discards_the_will_of_a_persistent_session(self):
        self.crash_with_a_waiting_will(expiry_s=3600)
        self.start_successor()
        self.assertEqual(self.wills_within(2 * WINDOW_S), [b"online"])

    def test_birth_discards_a_will_that_waits_for_the_end_of_its_session(self):
        self.crash_with_a_waiting_will(delay_s=3600, expiry_s=60)
        self.start_successor()
        self.assertEqual(self.wills_within(70), [b"online"])

    def test_birth_is_seen_after_another_client_has_used_its_topic(self):
        self.crash_with_a_waiting_will()
        successor = self.start_successor(birth=b"")
        self.node.connected("other").publish("status/pump", b"?")
        successor.publish("status/pump", b"online")
        self.assertEqual(self.wills_within(2 * WINDOW_S), [b"?", b"online"])

    def test_new_client_id_without_a_birth_keeps_the_will(self):
        self.crash_with_a_waiting_will()
        self.start_successor(birth=b"")
        self.assertEqual(self.wills_within(2 * WINDOW_S), [b"offline"])

    def test_publication_of_a_client_with_another_will_topic_keeps_the_will(self):
        self.crash_with_a_waiting_will()
        self.start_successor(will_topic="status/lamp")
        self.assertEqual(self.wills_within(2 * WINDOW_S), [b"online", b"offline"])

    def test_birth_of_another_device_on_a_shared_topic_keeps_the_will(self):
        self.crash_with_a_waiting_will()
        self.start_successor(will=b"lamp offline", birth=b"lamp online")
        self.assertEqual(self.wills_within(2 * WINDOW_S), [b"lamp online", b"offline"])

    def test_birth_of_another_user_keeps_the_will(self):
        self.crash_with_a_waiting_will()
        self.start_successor(user="ann", password=b"x")
        self.assertEqual(self.wills_within(2 * WINDOW_S), [b"online", b"offline"])

    def test_birth_keeps_a_will_that_was_not_restored(self):
        self.subscribe()
        self.connect_pump(delay_s=5, expiry_s=10).lose()
        self.start_successor()
        self.assertEqual(self.wills_within(10), [b"online", b"offline"])

    def test_reconnection_during_a_hook_discards_the_will(self):
        hook_result = Deferred()
        held = []
        self.connect_pump()
        self.crash(Core(before_publish=lambda session, message: held.append(message) or hook_result))
        self.wills_within(1)
        self.node.connected("pump")
        hook_result.callback(held[0])
        self.assertEqual(self.wills_within(1), [])

    def test_will_of_a_client_that_disconnected_normally_is_deleted(self):
        self.connect_pump().exchange(DISCONNECT)
        self.assertEqual(self.store.sessions, {})

    def test_will_that_was_published_before_the_crash_is_deleted(self):
        self.connect_pump().transport.lose()
        self.node.turn()
        self.assertEqual(self.store.sessions, {})

    def test_persistent_session_has_no_second_record(self):
        self.connect_pump(expiry_s=3600)
        self.assertEqual([record.dialect for record in self.store.sessions.values()], ["mqtt"])

    def test_login_without_a_will_writes_nothing(self):
        self.store.at_once = False
        self.node.connected("lamp")
        self.assertEqual(self.store.waiting, [])

    def test_will_of_the_native_protocol_is_not_stored(self):
        self.node.core.connect("ann", device="phone").send(kinds.WILL, "status.ann", b"gone")
        self.node.turn()
        self.assertEqual(self.store.sessions, {})

    def test_stored_session_that_expired_during_downtime_publishes_its_will(self):
        self.connect_pump(delay_s=1000, expiry_s=100).lose()
        self.crash(at=200)
        self.assertEqual((self.wills_within(1), self.store.sessions), ([b"offline"], {}))

    def test_client_that_returns_to_an_expired_session_discards_its_will(self):
        self.connect_pump(retain=False, delay_s=50, expiry_s=100).lose()
        self.crash(at=200)
        pump = self.node.connected("pump", clean=False)
        self.assertEqual(pump.welcome, (CONNACK, 0, 0))
        self.assertEqual(self.wills_within(WINDOW_S + 1), [])

    def test_expired_session_does_not_repeat_a_published_will(self):
        self.connect_pump(expiry_s=100).lose()
        self.crash(at=200)
        self.assertEqual((self.wills_within(1), self.store.sessions), ([], {}))

    def test_expired_token_discards_the_will(self):
        identify = self.node.core.identify
        expires_at = self.node.core.hub.unix_time() + 100
        self.node.core.identify = lambda *arguments: attrs.evolve(identify(*arguments), expires_at=expires_at)
        self.connect_pump()
        self.crash(at=200)
        self.assertEqual((self.wills_within(1), self.store.sessions), ([], {}))

    def test_failed_write_is_repeated(self):
        self.store.failing = errors.Full("the disk is full")
        self.connect_pump()
        self.store.failing = None
        self.subscribe()
        self.wills_within(local_wills.RETRY_S + 1)
        self.assertEqual(len(self.store.sessions), 1)

    def test_failed_write_is_not_repeated_after_its_deletion(self):
        self.store.failing = errors.Full("the disk is full")
        pump = self.connect_pump()
        self.store.failing = None
        pump.exchange(DISCONNECT)
        self.subscribe()
        self.wills_within(local_wills.RETRY_S + 1)
        self.assertEqual(self.store.sessions, {})

    def test_changes_for_a_failing_store_are_limited(self):
        self.patch(local_wills, "UNCONFIRMED_MAX", 1)
        self.store.at_once = False
        for name in ("pump", "lamp"):
            self.node.client(name, will=(f"status/{name}", b"offline", 1, True))
            self.node.turn()
        self.assertEqual(sum(len(batch) for batch, _ in self.store.waiting), 1)

    def test_login_is_confirmed_once_its_will_is_stored(self):
        self.assert_login_waits_for_the_store(self.node)

    def test_only_the_last_of_two_records_of_a_device_is_published(self):
        self.connect_pump()
        [record] = self.store.sessions.values()
        self.store.sessions[9] = msgspec.structs.replace(record, number=9)
        self.crash()
        self.assertEqual((self.wills_within(1), self.store.sessions), ([b"offline"], {}))

    def test_unreadable_record_is_logged_and_deleted(self):
        self.connect_pump()
        [record] = self.store.sessions.values()
        record.parts[CORE_PART] = b"\x01"
        self.crash()
        self.assertEqual((len(self.flushLoggedErrors()), self.store.sessions), (1, {}))


class WorkerTests(WillTestCase):
    """The pump is on worker 1, and ``node`` is worker 0."""

    def setUp(self):
        super().setUp()
        self.handlers = {}
        rpc = SimpleNamespace(register=self.register, register_with_sender=self.register_with_sender)
        self.keeper = WillKeeper(self.node.core, rpc)
        self.subscribe()

    def register(self, method, content_type, handler):
        self.register_with_sender(method, content_type, lambda sender, content: handler(content))

    def register_with_sender(self, method, content_type, handler):
        self.handlers[method] = content_type, handler

    def start_worker(self, number):
        def send(worker, method, content, result_type=None):
            content_type, handler = self.handlers[method]
            result = handler(number, msgspec.msgpack.decode(msgspec.msgpack.encode(content), type=content_type))
            self.node.turn()
            return result

        worker = MqttNode(core=Core(prefix=f"w{number}"))
        WillSender(worker.core, SimpleNamespace(notify=send, call=send))
        return worker

    def test_will_survives_a_crash_of_all_workers(self):
        self.connect_pump(self.start_worker(1))
        self.crash()
        self.assertEqual(self.wills_within(1), [b"offline"])

    def test_login_is_confirmed_once_worker_0_has_stored_its_will(self):
        self.assert_login_waits_for_the_store(self.start_worker(1))

    def test_normal_disconnect_deletes_the_record(self):
        self.connect_pump(self.start_worker(1)).exchange(DISCONNECT)
        self.assertEqual(self.store.sessions, {})

    def test_will_of_a_crashed_worker_is_published_once(self):
        self.connect_pump(self.start_worker(1))
        self.keeper.worker_exited(1)
        self.assertEqual((self.wills_within(1), self.store.sessions), ([b"offline"], {}))

    def test_delayed_will_of_a_crashed_worker_survives_a_crash_of_the_node(self):
        self.connect_pump(self.start_worker(1), delay_s=20, expiry_s=50)
        self.keeper.worker_exited(1)
        self.node.turn()
        self.crash(at=5)
        self.assertEqual((self.wills_within(14), self.wills_within(2)), ([], [b"offline"]))

    def test_will_of_a_crashed_worker_does_not_follow_a_reconnection_to_another(self):
        self.connect_pump(self.start_worker(1))
        self.connect_pump(self.start_worker(2))
        self.keeper.worker_exited(1)
        self.assertEqual((self.wills_within(1), len(self.store.sessions)), ([], 1))


class SeveralNodesTests(WillTestCase):
    """Node 1 has crashed with the pump's will in its own store, and is not linked to node 2 yet."""

    def restart(self, config=None, during_downtime=lambda: None, **login):
        self.connect_pump(**login)
        self.cluster = MessageCluster(2, config)
        for number, core in self.cluster.cores.items():
            requests = self.cluster.messages[number].requests
            core.add_collaborators(peer_requests=requests)
            core.sessions.wills.births.serve(requests)
        self.other = MqttNode(core=self.cluster.cores[2])
        self.cluster.partition(1)
        self.cluster.settle(14)
        during_downtime()
        self.cluster.settle(1)
        self.store = copy.deepcopy(self.store)
        core = self.cluster.cores[1]
        LocalSessions(core.hub, core.sessions, self.store).start(has_other_nodes=True)
        self.node = MqttNode(core=self.cluster.cores[1])
        self.subscribe()

    def link(self):
        self.cluster.join(1)
        self.cluster.settle(1)

    def test_will_of_an_absent_device_is_published_after_the_nodes_have_linked(self):
        self.restart()
        self.link()
        self.assertEqual((self.wills_within(WINDOW_S - 3), self.wills_within(4)), ([], [b"offline"]))

    def test_device_that_is_on_another_node_discards_the_will(self):
        self.restart()
        pump = self.connect_pump(self.other)
        self.link()
        self.assertEqual((self.wills_within(2 * WINDOW_S), pump.ended), ([], False))

    def linked_wills(self):
        """Link the nodes, and return what is published until the will is long overdue."""
        self.link()
        self.cluster.settle(2 * WINDOW_S)
        return self.wills_within(1)

    def test_birth_on_another_node_discards_the_will(self):
        self.restart()
        self.start_successor(self.other).exchange(DISCONNECT)
        self.assertEqual((self.linked_wills(), self.store.sessions), ([], {}))

    def test_birth_before_the_restart_discards_the_will(self):
        self.restart(during_downtime=lambda: self.start_successor(self.other))
        self.assertEqual(self.linked_wills(), [])

    def test_earlier_birth_of_a_client_that_has_left_keeps_the_will(self):
        self.restart(during_downtime=lambda: self.start_successor(self.other).exchange(DISCONNECT))
        self.assertEqual(self.linked_wills(), [b"offline"])

    def test_earlier_birth_of_a_client_with_another_will_keeps_the_will(self):
        self.restart(during_downtime=lambda: self.start_successor(self.other, will=b"lamp is offline"))
        self.assertEqual(self.linked_wills(), [b"offline"])

    def test_will_is_published_if_a_node_does_not_know_the_question(self):
        self.restart()
        self.patch(births, "FIND_OUTDATED", "unknown")
        self.assertEqual(self.linked_wills(), [b"offline"])

    def test_older_disconnected_session_on_another_node_is_kept(self):
        self.restart()
        [placeholder] = self.cluster.cores[1].hub.realms["default"].devices.values()
        placeholder.started_at += 60
        self.other.connected("pump", clean=False).exchange(DISCONNECT)
        self.link()
        self.assertEqual((self.wills_within(2 * WINDOW_S), len(self.cluster.cores[2].hub.sessions)), ([], 1))

    def test_later_login_on_another_node_discards_the_will_even_if_duplicates_are_refused(self):
        self.restart(msgspec.convert({"auth": {"duplicate_device": "refuse"}}, Config))
        self.link()
        self.other.client("pump")
        self.assertEqual(self.wills_within(2 * WINDOW_S), [])

    def test_will_is_not_held_after_a_pause_without_a_shared_store(self):
        self.restart()
        self.link()
        pump = self.connect_pump()
        self.patch(self.node.core.hub.remote_nodes, "was_paused", lambda: True)
        pump.lose()
        self.assertEqual(self.wills_within(0), [b"offline"])

    def restart_until_asked(self, **login):
        """Run until node 1 asks node 2 about births. Return the answer, a Deferred for the outdated wills' indexes."""
        self.restart(**login)
        self.link()
        answers = []

        def answer_later(wills):
            answers.append(Deferred())
            return answers[-1]

        self.other.core.hub.peer_requests.register(births.FIND_OUTDATED, list[births.RestoredWill], answer_later)
        for _ in range(round(4 * WINDOW_S)):
            self.cluster.settle(0.5)
            if answers:
                break
        [answer] = answers
        return answer

    def test_will_waits_for_the_answer_about_births(self):
        answer = self.restart_until_asked()
        self.assertEqual(self.wills_within(0), [])
        answer.callback([])
        self.cluster.settle()
        self.assertEqual(self.wills_within(0), [b"offline"])

    def test_will_is_published_if_a_node_does_not_answer(self):
        self.restart_until_asked()
        self.assertEqual(self.wills_within(births.ANSWER_S + 0.5), [b"offline"])

    def test_resume_during_the_question_discards_the_will(self):
        answer = self.restart_until_asked(expiry_s=3600)
        self.node.connected("pump", clean=False)
        answer.callback([])
        self.assertEqual(self.wills_within(2), [])

    def test_end_of_the_session_during_the_question_publishes_the_will_once(self):
        answer = self.restart_until_asked(expiry_s=3600)
        [session] = self.node.core.hub.realms["default"].devices.values()
        session.close(kinds.KICKED, "")
        self.assertEqual(self.wills_within(0), [b"offline"])
        answer.callback([])
        self.assertEqual(self.wills_within(2), [])

    def test_session_that_is_resumed_during_the_question_does_not_expire(self):
        answer = self.restart_until_asked(delay_s=3600, expiry_s=40)
        pump = self.node.connected("pump", clean=False)
        answer.callback([])
        self.assertEqual((self.wills_within(2), pump.ended), ([], False))
