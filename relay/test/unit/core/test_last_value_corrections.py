"""Tests that subscribers get the last values and removals whose live events they have missed."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.core.internode.missed_messages import MissedMessages
from relay.core.last_values.reader import LastValuePage, LastValueReader
from relay.interfaces.records import LastValue
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.last_values import (
    FakeLastValueStore,
    config_with_rules,
    core_with_last_values,
    following_core,
    publish_retained,
)
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import kinds, names
from relay.wire._subscribe_fields import WHEN_ACKNOWLEDGED
from relay.wire.audience import USER, Audience, AudienceList
from relay.wire.binary import encode_frame
from relay.wire.handshake import SubscribeOptions
from relay.wire.message import Message
from relay.wire.restricted_frames import restrict_frame

REALM = "default"
DOOR = "sensors.door"
LONG_S = 10
ONLY_BOB = Audience((AudienceList(USER, wanted=True, values=frozenset({"bob"})),))


class SubscriberCase(SynchronousTestCase):
    def subscribe(self, name=DOOR, user="ann", **options):
        client = self.core.connect(user)
        client.send(kinds.SUBSCRIBE, name, {"retained": True, **options})
        self.core.pass_time(0.1)
        client.inbox.clear()
        return client

    def value(self, body, ttl_ms=0, audience=None, name=DOOR):
        now_ms = int(self.core.hub.unix_time() * 1000)
        frame = restrict_frame(encode_frame(Message(kinds.EVENT, name, body)), audience) if body else b""
        return LastValue(REALM, name, frame, now_ms, ttl_ms and now_ms + ttl_ms)

    def arrive_live(self, body):
        self.core.router.channels.publish_in_realm(
            REALM, Message(kinds.PUBLISH, DOOR, body, flags=kinds.RETAINED), arrived=True
        )

    def bodies_for(self, client):
        self.core.pass_time(LONG_S)
        return [event.body for event in client.receive(kinds.EVENT)]


class CorrectionContract:
    """``commit`` changes a value behind the back of the process, and ``repair`` lets the process notice that."""

    def begin(self, core):
        self.core = core
        self.commit(self.value(b"closed"))
        self.core.pass_time(LONG_S)

    def miss(self, body, **more):
        self.commit(self.value(body, **more))
        self.repair()

    def repair(self):
        pass

    def test_value(self):
        ann = self.subscribe()
        self.miss(b"open")
        self.assertEqual(self.bodies_for(ann), [b"open"])

    def test_removal(self):
        ann = self.subscribe("sensors.*")
        self.miss(b"")
        self.assertEqual(self.bodies_for(ann), [b""])

    def test_subscriber_that_has_not_asked_for_last_values(self):
        ann = self.subscribe(retained=False)
        self.miss(b"open")
        self.assertEqual(self.bodies_for(ann), [])

    def test_subscriber_that_has_changed_its_options_since(self):
        ann = self.subscribe()
        ann.send(kinds.SUBSCRIBE, DOOR, {"info": "new"})
        self.miss(b"open")
        self.assertEqual(self.bodies_for(ann), [b"open"])

    def test_filter_applies(self):
        ann = self.subscribe(tags={"floor": "1"})
        self.miss(b"open")
        self.assertEqual(self.bodies_for(ann), [])

    def test_subscription_that_the_journal_feeds(self):
        ann = self.subscribe()
        (session,) = self.core.hub.sessions.values()
        session.persistent = SimpleNamespace(cursor=SimpleNamespace(names={DOOR}), uses_journal=True)
        self.miss(b"open")
        self.assertEqual(self.bodies_for(ann), [])

    def test_mqtt_subscriber(self):
        panel = MqttNode(core=self.core).connected()
        panel.subscribe("sensors/door")
        self.miss(b"open")
        self.core.pass_time(LONG_S)
        self.assertEqual([packet.payload for packet in panel.receive()], [b"open"])


class TableTests(CorrectionContract, SubscriberCase):
    def setUp(self):
        self.begin(following_core(FakeLastValueStore()))

    def commit(self, value):
        self.core.router.last_values.apply_committed([value])

    def test_first_value(self):
        ann = self.subscribe("sensors.window")
        self.miss(b"open", name="sensors.window")
        self.assertEqual(self.bodies_for(ann), [b"open"])

    def test_commit_that_overtakes_its_live_event(self):
        ann = self.subscribe()
        self.miss(b"open")
        self.core.pass_time(1)
        self.arrive_live(b"open")
        self.assertEqual(self.bodies_for(ann), [b"open"])

    def test_commit_of_the_live_value_with_another_time(self):
        ann = self.subscribe()
        self.arrive_live(b"open")
        self.core.pass_time(LONG_S)
        self.miss(b"open")
        self.assertEqual(self.bodies_for(ann), [b"open"])

    def test_live_value_that_has_lost_to_another(self):
        ann = self.subscribe()
        self.arrive_live(b"ajar")
        self.miss(b"open")
        self.assertEqual(self.bodies_for(ann), [b"ajar", b"open"])

    def test_later_subscriber_has_started_with_the_value(self):
        self.subscribe()
        self.miss(b"open")
        self.core.pass_time(1)
        self.assertEqual(self.bodies_for(self.subscribe(user="bob")), [])

    def test_expiry_on_another_node_is_not_announced(self):
        self.miss(b"open", ttl_ms=1000)
        ann = self.subscribe()
        self.miss(b"")
        self.assertEqual(self.bodies_for(ann), [])

    def test_restricted_value_and_its_removal_reach_only_their_audience(self):
        ann = self.subscribe()
        bob = self.subscribe(user="bob")
        self.miss(b"secret", audience=ONLY_BOB)
        self.core.pass_time(LONG_S)
        self.miss(b"")
        self.assertEqual((self.bodies_for(ann), self.bodies_for(bob)), ([], [b"secret", b""]))

    def test_wamp_subscriber(self):
        client = WampNode(self.core).client()
        client.send(32, 1, {"get_retained": True}, DOOR)
        client.receive()
        self.miss(b"open")
        self.core.pass_time(LONG_S)
        self.assertEqual([details for _, _, _, details, *_ in client.receive()], [{"retained": True}])


class FirstWorkerTests(CorrectionContract, SubscriberCase):
    def setUp(self):
        self.begin(core_with_last_values())

    def commit(self, value):
        self.core.router.last_values.correct(value)


class SharedStore(FakeLastValueStore):
    """Stands in for Redis. A read returns the values from its start, and waits for ``delay`` if that is set."""

    delay = None

    async def read_page(self, realm, pattern, after):
        values = [value for value in self.take() if names.matches(pattern, value.channel)]
        delay, self.delay = self.delay, None
        if delay is not None:
            await delay
        return LastValuePage(values, "")


def reading_core(store):
    return Core(config_with_rules(), last_values=lambda hub: LastValueReader(hub, lambda: store))


class ReaderTests(CorrectionContract, SubscriberCase):
    def setUp(self):
        self.store = SharedStore()
        self.begin(reading_core(self.store))
        self.core.add_collaborators(reachability=SimpleNamespace(is_cut_off=lambda: False))

    def commit(self, value):
        self.store.keep([value], lambda error: None)
        self.store.complete_writes()

    def repair(self):
        MissedMessages(self.core.hub, self.core.router).report(may_bypass_history=False)

    def test_removal_of_a_value_that_arrived_live(self):
        self.commit(self.value(b""))
        ann = self.subscribe()
        self.arrive_live(b"open")
        self.repair()
        self.assertEqual(self.bodies_for(ann), [b"open", b""])

    def test_value_that_arrives_during_the_search_for_removals_stays(self):
        ann = self.subscribe()
        self.miss(b"")
        reading = self.store.delay = Deferred()
        self.core.pass_time(2)
        self.arrive_live(b"open")
        reading.callback(None)
        self.assertEqual(self.bodies_for(ann), [b"open"])


class OverlapContract:
    """A value changes while the confirmation of a subscription is on its way."""

    def last_values_after_confirmation(self, earlier_name):
        ann = self.subscribe(earlier_name, retained=False)
        (session,) = self.core.hub.sessions.values()
        waiting = []
        options = SubscribeOptions(retained=True)
        self.core.router.channels.subscribe(session, DOOR, options, 1, fields={WHEN_ACKNOWLEDGED: waiting.append})
        self.change(b"open")
        waiting.pop()()
        self.core.pass_time(1)
        return [event.body for event in ann.receive(kinds.EVENT) if event.flags & kinds.RETAINED]

    def test_value_follows_if_another_subscription_may_have_taken_the_event(self):
        self.assertEqual(self.last_values_after_confirmation("sensors.*"), [b"open"])

    def test_value_is_not_repeated_otherwise(self):
        self.assertEqual(self.last_values_after_confirmation("other.*"), [])


class TableOverlapTests(OverlapContract, SubscriberCase):
    def setUp(self):
        self.core = core_with_last_values()
        self.change = self.arrive_live


class ReaderOverlapTests(OverlapContract, SubscriberCase):
    def setUp(self):
        self.store = SharedStore()
        self.core = reading_core(self.store)
        self.store.values[REALM, DOOR] = self.value(b"closed")

    def change(self, body):
        self.store.values[REALM, DOOR] = self.value(body)
        self.arrive_live(body)


class RepetitionTests(SubscriberCase):
    def test_watcher_of_a_user_gets_its_last_values_again(self):
        store = SharedStore()
        self.core = reading_core(store)
        store.values[REALM, DOOR] = self.value(b"closed")
        ann = self.core.connect("ann")
        ann.send(kinds.SUBSCRIBE, "$user.ann", {"presence": True})
        ann.send(kinds.SUBSCRIBE, DOOR, {"retained": True})
        self.core.pass_time(1)
        self.core.router.channels.repeat_last_values(ann.connection.session)
        self.core.pass_time(1)
        self.assertEqual([event.body for event in ann.receive(kinds.EVENT)], [b"closed"] * 2)


class OlderWriteTests(SubscriberCase):
    """A value without an acknowledgement must not replace a newer one from another node."""

    def setUp(self):
        self.store = FakeLastValueStore()
        self.core = following_core(self.store)
        publish_retained(self.core.connect("ann"), DOOR, b"older", seq=0)

    def is_newer_stored(self):
        self.core.pass_time(2)
        self.store.complete_writes()
        return self.store.values[REALM, DOOR].frame.endswith(b"newer")

    def test_write_that_has_not_started(self):
        self.arrive_live(b"newer")
        self.assertTrue(self.is_newer_stored())

    def test_write_that_is_under_way(self):
        self.core.pass_time(2)
        self.arrive_live(b"newer")
        self.assertTrue(self.is_newer_stored())

    def test_nothing_is_repeated_after_the_write(self):
        self.core.pass_time(2)
        self.store.complete_writes()
        self.arrive_live(b"newer")
        self.core.pass_time(2)
        self.assertEqual(self.store.waiting, [])


class HistoryTests(SynchronousTestCase):
    def test_changed_options_do_not_repeat_the_last_value(self):
        core = core_with_last_values()
        ann = core.connect("ann")
        publish_retained(ann, "mem.a", b"x")
        ann.send(kinds.SUBSCRIBE, "mem.a", {"retained": True})
        ann.send(kinds.SUBSCRIBE, "mem.a", {"info": "new"})
        core.pass_time(1)
        self.assertEqual(len(ann.receive(kinds.EVENT)), 1)

    def test_history_refuses_to_retain_an_event_for_certain_receivers(self):
        fields = {kinds.AUDIENCE: ONLY_BOB}
        message = Message(kinds.PUBLISH, "mem.a", b"x", flags=kinds.RETAINED, fields=fields)
        channels = core_with_last_values().router.channels
        self.assertRaises(errors.Unsupported, channels.publish_in_realm, REALM, message)
