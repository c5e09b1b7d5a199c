"""Tests the publications that go to the session journal and then to a history, or around that history."""

from types import SimpleNamespace

from twisted.internet.defer import maybeDeferred
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.dispatcher import Caller
from relay.core.channels.channels import without_storing
from relay.core.journal.entries import JOURNAL_REALM, add_entry_id, read_entry_id
from relay.errors import BadBody, Conflict, Full, Unavailable
from relay.test.support.clusters.stored_session_case import Qos2Case
from relay.test.support.fixtures.mqtt import Published, publish, subscribe
from relay.wire import kinds
from relay.wire.audience import USER, Audience, AudienceList
from relay.wire.binary import FIELD_SECTION_BYTES_MAX, decode_frame, encode_frame
from relay.wire.message import Message

CALLER = Caller(name="test")


def publication(body, channel="disk.a", key="", audience=None):
    fields = {kinds.IDEMPOTENCY_KEY: key} if key else {}
    if audience is not None:
        fields[kinds.AUDIENCE] = audience
    return Message(kinds.PUBLISH, channel, body, fields=fields or None)


class JournalCase(Qos2Case):
    topic = "disk/a"

    def setUp(self):
        super().setUp()
        for node in self.all.cores:
            self.all.share_journal(node)
        self.router = self.all.cores[2].router
        self.store = self.all.slots.nodes[2].history

    def finish(self, receipt):
        """Return a publication's Deferred once it has fired."""
        self.all.until(lambda: receipt.called and not receipt.paused)
        return receipt

    def publish(self, message):
        return self.finish(self.router.backend_publisher.publish(CALLER, message))

    def received_after_takeover(self, **login):
        return self.payloads(self.connected(3, "ann", clean=False, **login))

    def received(self, client):
        return [packet.payload for packet in self.exchange(client) if isinstance(packet, Published)]

    def intercept_appends(self, is_journal, handle):
        """Pass the batches for either the journal or the histories to ``handle``, instead of the store."""
        append = self.store.append

        def intercept(batch, done):
            (handle if (batch[0].realm == JOURNAL_REALM) == is_journal else append)(batch, done)

        return self.patch(self.store, "append", intercept)


def refuse(batch, done):
    error = Full("the disk is full")
    for append in batch:
        append.error = error
    done(batch)


class DeliveryTests(JournalCase):
    def test_memory_history_loses_nothing_in_a_takeover(self):
        self.listen("kept/a")
        self.send(b"1", topic="kept/a")
        self.receive(self.exchange(self.ann))
        self.all.kill(1)
        self.all.until(lambda: self.router.histories.is_shared("kept.a"))
        self.send(b"2", topic="kept/a")
        self.reconnect()
        self.assertEqual(self.delivered, [b"1", b"2"])

    def test_other_subscribers_get_the_publication_once(self):
        self.listen("disk/#")
        carl = self.connected(1, "carl")
        self.exchange(carl, subscribe(1, "disk/a"))
        self.send(b"1")
        self.assertEqual(self.received(carl), [b"1"])

    def test_subscription_is_confirmed_only_once_the_journal_covers_it(self):
        filters = self.all.cores[1].router.channels.journal.filters
        self.patch(filters, "_start_registering", lambda: None)
        ann = self.connected(1, "ann", clean=False)
        self.assertEqual(self.exchange(ann, subscribe(1, "disk/a", options=1)), [])

    def test_unreliable_publication_does_not_overtake(self):
        self.listen("disk/a")
        carl = self.connected(3, "carl")
        self.exchange(carl, subscribe(1, "disk/a"))
        self.exchange(self.bob, publish("disk/a", b"1", 1, 1), publish("disk/a", b"2"))
        self.assertEqual(self.received(carl), [b"1", b"2"])

    def test_each_publication_of_a_run_is_an_entry(self):
        policy = self.router.histories.policy_for("disk.a")
        self.router.histories.store_for(policy)
        policy.run_store = SimpleNamespace(takes_run=lambda *run: True)  # Redis takes runs.
        self.listen("disk/a")
        self.all.kill(1)
        self.bob.send_raw(b"".join(publish("disk/a", b"%d" % number, 1, number) for number in (1, 2, 3)))
        self.all.until(self.bob.receive)
        self.assertEqual(self.received_after_takeover(), [b"1", b"2", b"3"])

    def test_new_subscription_does_not_end_with_an_older_last_value(self):
        """The history is read after the journal has a new value, and before the history has it."""
        self.exchange(self.bob, publish("disk/a", b"old", 1, 1, retain=True))
        reads = []
        read = self.all.slots.nodes[1].history.read
        self.patch(
            self.all.slots.nodes[1].history,
            "read",
            lambda query, done: read(query, done) if query.realm == JOURNAL_REALM else reads.append((query, done)),
        )
        self.listen("disk/a")
        query, done = self.all.until(lambda: reads)[0]

        self.intercept_appends(is_journal=False, handle=lambda batch, done: None)
        self.exchange(self.bob, publish("disk/a", b"new", 1, 2, retain=True))
        read(query, done)
        self.assertEqual(self.received(self.ann), [b"new"])


class IdempotencyTests(JournalCase):
    def setUp(self):
        super().setUp()
        self.listen("disk/#")

    def test_retry_is_not_delivered(self):
        self.successResultOf(self.publish(publication(b"1", key="k")))
        reply = self.successResultOf(self.publish(publication(b"1", key="k")))
        self.assertEqual((reply[kinds.REPEATED], self.received(self.ann)), (True, [b"1"]))

    def test_conflict_is_not_delivered(self):
        self.successResultOf(self.publish(publication(b"1", key="k")))
        failure = self.failureResultOf(self.publish(publication(b"2", key="k")), Conflict)
        self.assertEqual((failure.value.outcome, self.received(self.ann)), ("not_done", [b"1"]))

    def test_key_of_another_channel_is_no_retry(self):
        self.successResultOf(self.publish(publication(b"1", key="k")))
        self.successResultOf(self.publish(publication(b"2", "disk.b", key="k")))
        self.assertEqual(self.received(self.ann), [b"1", b"2"])

    def test_invalid_key_is_not_delivered(self):
        failure = self.failureResultOf(self.publish_catching(publication(b"1", key="k" * 256)), BadBody)
        self.assertEqual((failure.value.outcome, self.received(self.ann)), ("not_done", []))

    def publish_catching(self, message):
        return self.finish(maybeDeferred(self.router.backend_publisher.publish, CALLER, message))

    def test_refusal_of_the_history_has_an_unknown_outcome(self):
        self.intercept_appends(is_journal=False, handle=refuse)
        failure = self.failureResultOf(self.publish(publication(b"1")), Full)
        self.assertEqual((failure.value.outcome, self.received(self.ann)), ("unknown", [b"1"]))

    def test_refusal_reaches_a_plugin(self):
        self.intercept_appends(is_journal=False, handle=refuse)
        receipt = self.router.channels.publish_in_realm("default", publication(b"1"))
        self.assertEqual(self.failureResultOf(self.finish(receipt), Full).value.outcome, "unknown")

    def test_retry_after_a_refusal_reaches_only_the_history(self):
        refusing = self.intercept_appends(is_journal=False, handle=refuse)
        self.failureResultOf(self.publish(publication(b"1", key="k")), Full)
        refusing.restore()
        reply = self.successResultOf(self.publish(publication(b"1", key="k")))
        self.assertEqual((reply[kinds.OFFSET], self.received(self.ann)), (1, [b"1"]))


class BatchTests(JournalCase):
    """The stores claim to honour ``FOLLOWS``, as a single Redis does."""

    def setUp(self):
        super().setUp()
        self.listen("disk/a")

    def publish_in_order(self, *messages):
        return list(self.router.backend_publisher.publish_in_order(CALLER, messages))

    def test_entries_follow_each_other(self):
        batches = []
        self.intercept_appends(is_journal=True, handle=lambda batch, done: batches.append(batch))
        self.publish_in_order(publication(b"1"), publication(b"2"))
        self.assertEqual([append._follows for append in self.all.until(lambda: batches)[0]], [False, True])

    def test_publication_without_an_entry_waits_for_the_next_batch(self):
        self.assertEqual(len(self.publish_in_order(publication(b"1"), publication(b"2", "disk.b"))), 1)

    def test_publication_does_not_overtake_a_rejected_one(self):
        accept = self.router.histories.accept

        def reject_first(realm, rule, event, *arguments, **options):
            if event.body == b"1":
                raise Full("too many publications are waiting")
            return accept(realm, rule, event, *arguments, **options)

        self.patch(self.router.histories, "accept", reject_first)
        first, second = self.publish_in_order(publication(b"1"), publication(b"2"))
        self.assertEqual(self.failureResultOf(self.finish(first), Full).value.outcome, "unknown")
        self.assertEqual(self.failureResultOf(self.finish(second), Unavailable).value.outcome, "unknown")


class AudienceTests(JournalCase):
    def setUp(self):
        super().setUp()
        self.ann = self.connected(1, "ann", clean=False, user="ann")
        self.exchange(self.ann, subscribe(1, "disk/a", "plain/a", options=1))

    def publish_for(self, user, channel):
        audience = Audience((AudienceList(USER, True, frozenset([user])),))
        return self.successResultOf(self.publish(publication(user.encode(), channel, audience=audience)))

    def test_event_that_skips_the_history_survives_a_takeover(self):
        self.all.kill(1)
        rule = self.all.cores[2].hub.channel_rule("disk.a")
        reply = self.successResultOf(self.publish(without_storing(rule, publication(b"1"))))
        self.assertNotIn(kinds.OFFSET, reply)
        self.assertEqual(self.received_after_takeover(user="ann"), [b"1"])

    def test_only_the_audience_gets_an_event_after_a_takeover(self):
        self.all.kill(1)
        for channel in ("disk.a", "plain.a"):
            self.publish_for("carl", channel)
            self.publish_for("ann", channel)
        self.assertEqual(self.received_after_takeover(user="ann"), [b"ann", b"ann"])

    def test_only_the_audience_gets_the_live_copy(self):
        carl = self.connected(3, "carl", user="carl")
        self.exchange(carl, subscribe(1, "disk/a"))
        counts = [self.publish_for(user, "disk.a")[kinds.REACHED] for user in ("ann", "carl")]
        self.assertEqual((self.received(self.ann), self.received(carl), counts), ([b"ann"], [b"carl"], [1, 1]))


class StoredFrameTests(SynchronousTestCase):
    EVENT = Message(kinds.EVENT, "a", b"\x7f" * 20, fields={kinds.TAGS: {"colour": "red"}})

    def test_entry_is_read_back(self):
        self.assertEqual(read_entry_id(add_entry_id(encode_frame(self.EVENT), ("epoch", 7))), ("epoch", 7))

    def test_event_is_unchanged(self):
        self.assertEqual(decode_frame(add_entry_id(encode_frame(self.EVENT), ("epoch", 7))), self.EVENT)

    def test_body_is_not_taken_for_an_entry(self):
        self.assertIsNone(read_entry_id(encode_frame(Message(kinds.EVENT, "a", self.EVENT.body))))

    def test_full_field_section_is_refused(self):
        event = Message(kinds.EVENT, "a", fields={kinds.MESSAGE_ID: bytes(FIELD_SECTION_BYTES_MAX - 3)})
        self.assertRaises(BadBody, add_entry_id, encode_frame(event), ("epoch", 7))
