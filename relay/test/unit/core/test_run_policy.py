"""One example for each thing that ends a run or forbids one, in ``relay.core.run_policy`` and in the decoders.

A client's ``send`` fails if the frames give other results together than singly, and returns the lengths of the runs.
"""

from msgspec.structs import replace
from twisted.internet.defer import Deferred
from zope.interface import alsoProvides

from relay import errors
from relay.config import ChannelHistory, ChannelRule, Config, Limits, Mqtt, PushRule, Slow
from relay.config.auth import Permit
from relay.config.history import HistoryLimits
from relay.config.user_budget import UserBudget
from relay.core.channels.histories import DELIVERIES_PER_BATCH
from relay.core.run_policy import SINGLE_DELIVERIES_MAX, SLOW_RUN_MESSAGES_MAX
from relay.dialects.wamp import codes as wamp
from relay.interfaces import ISharedHistory
from relay.test.support.fakes_history import FakeHistory
from relay.test.support.fixtures.mqtt import V3, V5, publish
from relay.test.support.fixtures.twins import PUBLISH, PUSH, SAFE, TwinsCase, replies_to, request_with
from relay.test.support.models.twins import Device, Guest, Marker, Side, WampClient
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.runs import RUN_BYTES_MAX, RUN_MESSAGES_MAX

SINGLY = [1, 1, 1]
ONE_IS_NO_JSON = (b"1", b"[", b"3")


class PolicyCase(TwinsCase):
    def configure(self, **sections):
        self.connect_clients(config=Config(**sections))

    def send_three(self, message, **changes):
        """Have Ann send three messages that differ in their bodies and, unless it is 0, in their ``seq``."""
        message = replace(message, **changes)
        return self.ann.send(
            *(replace(message, body=b"%d" % number, seq=message.seq and message.seq + number) for number in range(3))
        )

    def add_subscribers(self, count, channel):
        """Connect subscribers that take one message at a time."""
        for side in self.twins.sides:
            for _ in range(count):
                side.core.connect().send(kinds.SUBSCRIBE, channel)


class WaitingHook:
    name = "waiting"
    message_names = ("slow",)

    def before_message(self, session, message):
        return Deferred()


class AnyKindTests(PolicyCase):
    def test_other_kind(self):
        self.ann.send(*self.calls(3))
        failures = [replace(reply, kind=kinds.ERROR) for reply in replies_to(self.bob)]
        self.assertEqual(self.bob.send(*failures), SINGLY)

    def test_other_flag(self):
        self.assertEqual(self.send_three(PUBLISH, flags=kinds.RETAINED), SINGLY)

    def test_other_field(self):
        self.assertEqual(self.send_three(self.calls(1)[0], fields={kinds.USER: "bob"}), SINGLY)

    def test_receiver_that_takes_frames_out_of_band(self):
        """Its transport also takes runs, as QUIC does."""
        for side in self.twins.sides:
            peer = side.transports[self.bob.number].protocol.peer
            peer.apart = kinds.UNRELIABLE
            peer.loose = lambda frame, key, side=side: side.observed.append(frame)
            side.core.hub.has_out_of_band = True
        self.assertEqual(self.send_three(PUBLISH, flags=kinds.UNRELIABLE), SINGLY)

    def test_trace(self):
        self.twins.both(Side.trace)
        self.assertEqual(self.send_three(PUBLISH), SINGLY)

    def test_hook_affects_only_its_names(self):
        self.twins.both(lambda side: side.core.hooks.add(Marker("room")))
        self.assertEqual([self.send_three(PUBLISH), self.send_three(PUSH)], [SINGLY, [3]])

    def test_earlier_frame_waits_for_a_hook(self):
        self.twins.both(lambda side: side.core.hooks.add(WaitingHook()))
        self.ann.send(Message(kinds.PUBLISH, "slow"))
        self.assertEqual(self.send_three(PUBLISH), SINGLY)

    def test_earlier_frame_waits_for_a_store(self):
        self.ann.send(SAFE)
        self.assertEqual(self.send_three(PUBLISH), SINGLY)

    def test_rate_limit(self):
        for limits in ({"frames_per_s_max": 4}, {"bytes_per_s_max": 84}):
            self.configure(limits=Limits(rate_burst_s=1, rate_delay_s_max=0.3, **limits))
            self.assertEqual([self.send_three(PUBLISH), self.send_three(PUBLISH)], [[3], SINGLY])

    def test_invalid_name(self):
        self.assertEqual(self.send_three(PUBLISH, name="$own"), SINGLY)

    def test_frames_before_the_welcome(self):
        for side in self.twins.sides:
            side.core.identify = lambda hello, peer: Deferred()
        self.assertEqual(self.twins.client().send(*[PUBLISH] * 3), SINGLY)


class PublicationTests(PolicyCase):
    def test_rule_with_an_unlisted_setting(self):
        self.assertEqual(self.send_three(PUBLISH, name="last"), SINGLY)

    def test_reloaded_rule(self):
        self.assertEqual(self.send_three(PUBLISH, name="quiet"), [3])
        config = Config(channels=(ChannelRule(pattern="quiet", retained=True),))
        self.twins.both(lambda side: side.core.hub.reconfigure(config))
        self.assertEqual(self.send_three(PUBLISH, name="quiet"), SINGLY)

    def test_realm_limit(self):
        self.configure(limits=Limits(realm_deliveries_per_s_max=1, rate_burst_s=1))
        self.assertEqual(self.send_three(PUBLISH), SINGLY)

    def test_subscriber_with_a_rate(self):
        self.twins.client().send(request_with(kinds.SUBSCRIBE, "room", max_rate=1))
        self.assertEqual(self.send_three(PUBLISH), SINGLY)

    def test_session_journal(self):
        row = b'["default","room"]'
        self.twins.both(lambda side: side.core.router.channels.journal.filters.row_changed(row, None))
        self.assertEqual(self.send_three(PUBLISH), SINGLY)

    def test_shared_subscription_affects_only_its_channel(self):
        self.twins.client().send(request_with(kinds.SUBSCRIBE, "$group.g.jobs"))
        self.assertEqual([self.send_three(PUBLISH, name="jobs"), self.send_three(PUBLISH)], [SINGLY, [3]])

    def test_echo_alternates_with_the_replies(self):
        self.ann.send(request_with(kinds.SUBSCRIBE, "room"))
        self.assertEqual([self.send_three(PUBLISH, seq=1), self.send_three(PUBLISH)], [SINGLY, [3]])

    def test_suppressed_echo_allows_a_run(self):
        self.ann.send(request_with(kinds.SUBSCRIBE, "*"))
        self.assertEqual(self.send_three(PUBLISH, seq=1, flags=kinds.NO_ECHO), [3])
        self.assertEqual(self.send_three(PUBLISH, seq=1, name="quiet"), [3])

    def test_echo_to_a_publisher_that_takes_no_runs(self):
        self.ann.send(request_with(kinds.SUBSCRIBE, "room"))
        self.ann.pause()
        self.assertEqual(self.send_three(PUBLISH), SINGLY)

    def test_receiver_that_takes_no_runs_shortens_them(self):
        self.bob.pause()
        self.assertEqual(self.ann.send(*[PUBLISH] * 2 * SLOW_RUN_MESSAGES_MAX), [SLOW_RUN_MESSAGES_MAX] * 2)

    def test_many_such_receivers_shorten_them_further(self):
        self.add_subscribers(SINGLE_DELIVERIES_MAX // 4, "room")
        self.assertEqual(self.ann.send(*[PUBLISH] * 8), [4, 4])

    def test_body_that_no_subscriber_can_take_fails_alone(self):
        WampClient(self.twins, "eve").say(wamp.SUBSCRIBE, 1, {}, "hall")
        messages = [Message(kinds.PUBLISH, "hall", body, kinds.JSON, seq=1) for body in ONE_IS_NO_JSON]
        self.assertEqual(self.ann.send(*messages), [3])
        self.assertEqual([answer.kind for answer in self.ann.take()], [kinds.REPLY, kinds.ERROR, kinds.REPLY])

    def test_subscriber_overflows_during_a_run(self):
        self.configure(slow=Slow(queue_bytes_max=100))
        self.bob.send(request_with(kinds.SUBSCRIBE, "hall", presence=True))
        slow = self.twins.client(resume=False)
        slow.send(request_with(kinds.SUBSCRIBE, "hall"))
        slow.pause()
        self.ann.send(*(Message(kinds.PUBLISH, "hall", b"x" * 20, seq=seq) for seq in range(1, 17)))
        self.assertTrue(slow.is_closed)

    def test_publisher_overflows_with_the_replies_to_a_run(self):
        self.configure(slow=Slow(queue_bytes_max=100))
        self.ann.pause()
        self.ann.send(*(replace(PUBLISH, seq=seq) for seq in range(1, 30)))
        self.assertTrue(self.ann.is_closed)


class StoredPublicationTests(PolicyCase):
    def connect_clients(self, **options):
        super().connect_clients(**options)
        self.open_store("safe")

    def open_store(self, channel):
        self.ann.send(replace(SAFE, name=channel))
        self.twins.both(Side.store)

    def publish_three(self, **changes):
        lengths = self.send_three(SAFE, **changes)
        self.twins.both(Side.store)
        return lengths

    def test_run_is_stored_with_consecutive_offsets(self):
        self.ann.take()
        self.assertEqual(self.publish_three(), [3])
        self.assertEqual([(reply.seq, reply.get(kinds.OFFSET)) for reply in self.ann.take()], [(7, 2), (8, 3), (9, 4)])

    def test_history_that_a_cluster_shares(self):
        """Subscribers are counted, but left to the store to notify. A shared subscription is served from here."""
        super().connect_clients(nodes=2)
        self.twins.both(lambda side: alsoProvides(side.core.durable, ISharedHistory))
        self.bob.send(request_with(kinds.SUBSCRIBE, "safe"), request_with(kinds.SUBSCRIBE, "$group.workers.safe"))
        self.open_store("safe")
        self.ann.take()
        self.bob.take()
        self.assertEqual(self.publish_three(), [3])
        self.assertEqual([reply.get(kinds.REACHED) for reply in self.ann.take()], [2] * 3)
        self.assertEqual([event.body for event in self.bob.take()], [b"0", b"1", b"2"])

    def test_store_that_is_not_open_yet(self):
        self.configure(channels=(ChannelRule(pattern="new", history=ChannelHistory(kind="durable")),))
        self.assertEqual(self.publish_three(name="new"), SINGLY)

    def test_memory_history(self):
        self.open_store("kept")
        self.assertEqual(self.publish_three(name="kept"), SINGLY)

    def test_store_that_takes_runs_but_writes_at_once(self):
        self.configure(channels=(ChannelRule(pattern="new", history=ChannelHistory(kind="memory")),))
        for side in self.twins.sides:
            side.core.memory = FakeHistory(lambda: 0)
        self.open_store("new")
        self.assertEqual(self.publish_three(name="new"), SINGLY)

    def test_metadata(self):
        self.assertEqual(self.publish_three(fields={kinds.METADATA: {"a": "b"}}), SINGLY)

    def test_budget(self):
        self.configure(user_budget=UserBudget(bytes_per_hour_max=1000))
        self.assertEqual(self.ann.send(*[replace(SAFE, body=b"1" * 400)] * 3), SINGLY)

    def test_room_for_only_some(self):
        self.configure(history=HistoryLimits(waiting_bytes_max=60))
        self.assertEqual(self.publish_three(), SINGLY)

    def test_store_refuses_the_run(self):
        for side in self.twins.sides:
            side.core.durable.runs = False
        self.assertEqual(self.publish_three(), SINGLY)

    def test_large_audience(self):
        self.add_subscribers(DELIVERIES_PER_BATCH // RUN_MESSAGES_MAX + 1, "safe")
        self.assertEqual(self.ann.send(*[SAFE] * RUN_MESSAGES_MAX), [RUN_MESSAGES_MAX - 1, 1])

    def test_error_of_the_store_reaches_each_publication(self):
        for side in self.twins.sides:
            side.core.durable.failing = errors.Unavailable()
        self.ann.take()
        self.assertEqual(self.publish_three(), [3])
        self.assertEqual([error.get(kinds.ERROR_NAME) for error in self.ann.take()], ["unavailable"] * 3)

    def test_publisher_ends_during_the_write(self):
        self.bob.send(request_with(kinds.SUBSCRIBE, "safe"))
        self.twins.both(Side.store)
        self.bob.take()
        self.send_three(SAFE)
        self.twins.both(lambda side: side.core.hub.sessions[self.ann.welcome["session"]].close(kinds.EXPIRED))
        self.twins.both(Side.store)
        self.assertEqual([event.body for event in self.bob.take()], [b"0", b"1", b"2"])


class PushTests(PolicyCase):
    def test_push_to_a_procedure(self):
        for fields in (None, {kinds.METADATA: {"a": "b"}}):
            self.assertEqual(self.send_three(PUSH, name="add", fields=fields), SINGLY)

    def test_budget_for_a_slow_receiver(self):
        self.configure(user_budget=UserBudget(), slow=Slow(queue_bytes_max=2000))
        self.bob.pause()
        self.assertEqual(self.ann.send(*[replace(PUSH, body=b"1" * 400)] * 8), [1] * 8)

    def test_handler(self):
        for side in self.twins.sides:
            side.core.hub.push_handlers["m"] = lambda session, message, side=side: side.observed.append(message.body)
        self.assertEqual(self.send_three(PUSH), SINGLY)

    def test_rule_affects_only_its_names(self):
        self.configure(pushes=(PushRule(pattern="m", inbox="away"),))
        self.assertEqual([self.send_three(PUSH, seq=1), self.send_three(PUSH, name="n")], [SINGLY, [3]])

    def test_user_on_another_node(self):
        self.connect_clients(nodes=2)
        self.assertEqual(self.send_three(PUSH), [3])
        Guest(self.twins, 2, "bob")
        self.assertEqual(self.send_three(PUSH), SINGLY)

    def test_session_on_another_node(self):
        self.connect_clients(nodes=2)
        remote_id = Guest(self.twins, 2, "eve").connections[0].connection.session.id
        self.assertEqual(self.send_three(PUSH, fields={kinds.SESSION: remote_id}), SINGLY)
        self.assertEqual(self.send_three(PUSH, fields={kinds.SESSION: self.bob.welcome["session"]}), [3])

    def test_receiver_of_another_protocol(self):
        Device(self.twins, user="bob").subscribe("#")
        self.assertEqual(self.send_three(PUSH, seq=1), SINGLY)

    def test_push_to_oneself_alternates_with_the_replies(self):
        to_ann = replace(PUSH, seq=1, fields={kinds.USER: "ann"})
        self.assertEqual([self.send_three(to_ann), self.send_three(to_ann, flags=kinds.NO_ECHO)], [SINGLY, [3]])


class CallTests(PolicyCase):
    def test_budget(self):
        self.configure(user_budget=UserBudget(calls_max=2))
        self.assertEqual(self.ann.send(*self.calls(3)), SINGLY)

    def test_stopping_node(self):
        for side in self.twins.sides:
            side.core.router.procedures.check_caller = lambda session, side=side: side.observed.append(session.id)
        self.assertEqual(self.ann.send(*self.calls(3)), SINGLY)

    def test_pattern(self):
        self.bob.send(request_with(kinds.REGISTER, "any.*"))
        self.assertEqual(self.ann.send(*self.calls(3, "any.thing")), SINGLY)

    def test_several_providers(self):
        for provider in (self.bob, self.twins.client()):
            provider.send(request_with(kinds.REGISTER, "many", policy="round_robin"))
        self.assertEqual(self.ann.send(*self.calls(3, "many")), SINGLY)

    def test_handler_that_hides_a_provider(self):
        for side in self.twins.sides:
            hub = side.core.hub
            hub.add_local_providers({"add": hub.local_providers["own.echo"]})
        self.assertEqual(self.ann.send(*self.calls(3)), SINGLY)

    def test_further_provider_on_another_node(self):
        self.connect_clients(nodes=2)
        self.assertEqual(self.ann.send(*self.calls(3)), [3])
        for provider in (self.bob, Guest(self.twins, 2, "eve")):
            provider.send(request_with(kinds.REGISTER, "many", policy="round_robin"))
        self.assertEqual(self.ann.send(*self.calls(3, "many")), SINGLY)

    def test_provider_of_another_protocol(self):
        WampClient(self.twins, "eve").say(wamp.REGISTER, 1, {}, "far")
        calls = [call for body in ONE_IS_NO_JSON for call in self.calls(1, "far", body)]
        self.assertEqual(self.ann.send(*calls), SINGLY)

    def test_limit_of_bytes(self):
        self.configure(limits=Limits(pending_bytes_max=1000))
        self.ann.send(*self.calls(1, "own.later", b"1" * 900))
        self.assertEqual(self.ann.send(*self.calls(1), *self.calls(2, body=b"1" * 200)), SINGLY)

    def test_repeated_seq(self):
        first, second = self.calls(2)
        self.assertEqual(self.ann.send(first, second, second), [2, 1])

    def test_seq_in_use(self):
        calls = self.calls(3)
        self.ann.send(calls[2])
        self.assertEqual(self.ann.send(*calls), [2, 1])

    def test_calls_without_a_seq(self):
        self.assertEqual(self.send_three(Message(kinds.PULL, "add")), SINGLY)

    def test_limit_of_the_caller(self):
        self.configure(limits=Limits(pending_pulls_max=3))
        self.ann.send(*self.calls(1, "own.later"))
        self.assertEqual(self.ann.send(*self.calls(3)), [2, 1])

    def test_limit_of_the_provider(self):
        self.configure(limits=Limits(pending_pulls_max=3))
        self.twins.client().send(*self.calls(1))
        self.assertEqual(self.ann.send(*self.calls(3)), [2, 1])

    def test_concurrency(self):
        self.bob.send(request_with(kinds.REGISTER, "few", concurrency=2))
        self.assertEqual(self.ann.send(*self.calls(3, "few")), [2, 1])


class ReplyTests(PolicyCase):
    def test_call_that_has_ended(self):
        self.ann.send(*self.calls(3))
        replies = replies_to(self.bob)
        self.bob.send(replies[2])
        self.assertEqual([self.bob.send(*replies), self.bob.send(*replies)], [[2, 1], SINGLY])

    def test_repeated_reply(self):
        self.ann.send(*self.calls(2))
        first, second = replies_to(self.bob)
        self.assertEqual(self.bob.send(first, second, second), [2, 1])

    def test_other_caller(self):
        self.ann.send(*self.calls(2))
        self.twins.client().send(*self.calls(1))
        self.assertEqual(self.bob.send(*replies_to(self.bob)), [2, 1])

    def test_caller_on_another_node(self):
        self.connect_clients(nodes=2)
        Guest(self.twins, 2, "eve").send(*self.calls(3))
        self.assertEqual(self.bob.send(*replies_to(self.bob)), SINGLY)

    def test_caller_of_another_protocol(self):
        caller = WampClient(self.twins, "eve")
        for request in (1, 2, 3):
            caller.say(wamp.CALL, request, {}, "add")
        replies = [replace(reply, body=body) for reply, body in zip(replies_to(self.bob), ONE_IS_NO_JSON, strict=True)]
        self.assertEqual(self.bob.send(*replies), SINGLY)


class DecoderCase(PolicyCase):
    form = "ws"

    def setUp(self):
        self.connect_clients(self.form)

    def assert_ends_run(self, good, odd):
        """Assert that the frame ``odd`` does not join a run of ``good``."""
        self.connect_clients(self.form, config=Config(limits=Limits(frame_bytes_max=4096)))
        self.assertEqual(self.write(good, good, odd)[0], 2, odd)

    def write(self, *frames):
        return self.ann.write(*map(self.ann.framed, frames))


class BinaryDecoderTests(DecoderCase):
    def encoded(self, **changes):
        return self.ann.encoded(replace(PUBLISH, **{"body": b"1", "codec": kinds.JSON} | changes))

    def test_number_of_messages(self):
        self.assertEqual(self.write(*[self.encoded()] * (RUN_MESSAGES_MAX + 1)), [RUN_MESSAGES_MAX, 1])

    def test_size_of_the_bodies(self):
        self.assertEqual(self.write(*[self.encoded(body=b"1" * (RUN_BYTES_MAX // 2))] * 3), [2, 1])

    def test_other_header(self):
        others = ({"kind": kinds.PUSH}, {"name": "hall"}, {"flags": kinds.NO_ECHO}, {"codec": kinds.TEXT})
        for seq in (0, 5):
            for changes in (*others, {"fields": {kinds.TTL_MS: 1}}, {"seq": 5 - seq}):
                self.assert_ends_run(self.encoded(seq=seq), self.encoded(**{"seq": seq} | changes))

    def test_oversized_frame(self):
        self.assert_ends_run(self.encoded(), self.encoded(body=b"1" * 5000))

    def test_truncated_header(self):
        for seq in (0, 5):
            good = self.encoded(seq=seq)
            for size in range(len(good) - 1):
                self.assert_ends_run(good, good[:size])


class JsonDecoderTests(BinaryDecoderTests):
    form = "browser"
    head = b'{"kind":"publish","name":"room","body":'

    def test_body_brings_in_no_keys(self):
        for keys in (b'"seq":9', b'"name":"hall"', b'"body":2', b'"metadata":{"a":"b"}'):
            self.assert_ends_run(self.head + b"1}", self.head + b"1,%b}" % keys)

    def test_body_is_exactly_one_value(self):
        for ending in (b"}", b"11", b" 1}", b"1 }", b"1}}", b"01}", b"[1,]}", b"NaN}", b'"\xc0\x80"}', b'"\\ud83d"}'):
            self.assert_ends_run(self.head + b"1}", self.head + ending)

    def test_invalid_seq(self):
        frame = b'{"kind":"publish","seq":%b,"name":"room","body":1}'
        for seq in (b"", b"0", b"05", b"5.5", b"5e1", b"-5", b" 5", b"4294967296"):
            self.assert_ends_run(frame % b"5", frame % seq)

    def test_seq_in_a_nested_object_is_not_the_frames(self):
        frame = b'{"kind":"publish","x":{"a":1,"seq":%d,"b":1},"seq":5,"name":"room","body":1}'
        self.assertEqual(self.write(frame % 5, frame % 6), [1, 1])

    def test_seq_in_another_spelling(self):
        frame = b'{"kind":"publish","seq": 5,"name":"room","body":1}'
        for malformed in (frame.replace(b'kind"', b"kind6"), b"1}"):
            self.connect_clients(self.form)
            self.assertEqual(self.write(frame, malformed), [1])

    def test_body_is_not_the_last_key(self):
        frame = b'{"kind":"publish","body":1,"name":"room","x":%d}'
        self.assertEqual(self.write(frame % 1, frame % 2), [1, 1])

    def test_repaired_frame_begins_no_run(self):
        self.assertEqual(self.write(self.head + b"NaN}", self.head + b"1}"), [1, 1])


class MqttDecoderTests(PolicyCase):
    def write(self, level, *packets):
        self.configure(limits=Limits(frame_bytes_max=4096))
        self.device = Device(self.twins, level)
        return self.device.write(*packets)

    def test_number_of_messages(self):
        self.assertEqual(self.write(V3, *[publish("room", b"x")] * (RUN_MESSAGES_MAX + 1)), [RUN_MESSAGES_MAX, 1])

    def test_other_topic_qos_flag_or_codec(self):
        others = ({"topic": "hall"}, {"qos": 0}, {"qos": 2}, {"retain": True}, {"again": True}, {"payload": b"{}"})
        for level in (V3, V5):
            usual = {"topic": "room", "payload": b"x", "qos": 1, "id_": 1, "level": level}
            for changes in others:
                self.assertEqual(self.write(level, *[publish(**usual)] * 2, publish(**usual | changes)), [2, 1])

    def test_packet_with_options_begins_no_run(self):
        for changes in ({"retain": True}, {"qos": 2}, {"properties": {0x26: [("a", "b")]}}):
            usual = {"topic": "room", "payload": b"x", "qos": int("qos" in changes), "id_": 1, "level": V5}
            self.assertEqual(self.write(V5, publish(**usual | changes), publish(**usual))[0], 1, changes)

    def test_malformed_packet_closes_the_connection(self):
        for level, qos, packet in (
            (V3, 0, b"\x30\x87\x00\0\4roomx"),
            (V3, 0, b"\x30\x05\0\4room"),
            (V3, 0, b"\x30\x01\0"),
            (V3, 1, b"\x32\x09\0\4room\0\0x"),
            (V3, 1, b"\x32\x07\0\4room\1"),
            (V5, 0, b"\x30\x06\0\4room"),
            (V3, 0, b"\x30\xff\xff\xff\xff\1"),
            (V3, 0, publish("room", b"x" * 5000)),
        ):
            good = publish("room", b"x", qos, 1, level=level)
            self.write(level, good, good, packet, good)
            self.assertEqual((len(self.bob.take()), self.device.is_closed), (2, True), packet)

    def test_limit_of_the_payload(self):
        self.connect_clients(mqtt_options=Mqtt(payload_bytes_max=100))
        small, large = publish("room", b"x"), publish("room", b"x" * 200)
        self.assertEqual(Device(self.twins).write(small, small, large), [2])

    def test_listener_that_does_not_guess_codecs(self):
        self.connect_clients(mqtt_options=Mqtt(guess_payload=False))
        self.assertEqual(Device(self.twins).write(*[publish("room", b"\xff")] * 3), SINGLY)

    def test_incomplete_packet_waits_for_its_rest(self):
        packet = publish("room", b"x" * 200)
        for cut in (1, 2, 3, 100):
            self.assertEqual(self.write(V3, packet, packet, packet[:cut]), [2])
            self.assertEqual(self.device.write(packet[cut:]), [1])

    def test_rest_of_a_divided_run_is_dropped_after_a_refusal(self):
        """MQTT 3 can refuse a packet that will never fit only by closing the connection."""
        self.configure(user_budget=UserBudget(bytes_per_hour_max=100))
        device = Device(self.twins, V3, user="eve")
        self.assertEqual(device.write(*(publish("safe", b"x" * 500, 1, number) for number in (1, 2, 3))), [1])
        self.assertTrue(device.is_closed)

    def test_run_that_is_denied(self):
        self.twins.permit(Permit())
        for level in (V3, V5):
            for qos in (0, 1):
                packets = [publish("room", b"x", qos, number, level=level) for number in (1, 2, 3)]
                Device(self.twins, level).write(*packets)
