"""Tests the adoption of a session that relay 1.1 has stored, with positions in histories instead of the journal."""

import msgspec

from relay.core.journal.journal import SessionJournal
from relay.core.sessions.custody import Custody
from relay.core.sessions.stored import owed_events
from relay.core.sessions.stored.owed_events import HistoryIndex, OwedEvents
from relay.core.sessions.stored.replicated_session import ReplicatedPersistentSession
from relay.errors import Unavailable
from relay.interfaces.records import HistoryQuery, StoredSession
from relay.test.support.clusters.stored_session_case import Qos2Case


class OwedEventsTests(Qos2Case):
    topic = "disk/a"

    def setUp(self):
        super().setUp()
        for node in self.all.cores:
            self.all.share_journal(node)
        self.old_release = [self.patch(SessionJournal, "_journaled_subscriptions", lambda journal, session: set())]
        for adopter in self.all.orphans.values():
            self.old_release.append(self.patch(adopter, "_check_holders", lambda slot, holders: None))

    def now_ms(self):
        return int(self.all.cores[2].hub.unix_time() * 1000)

    def session(self):
        sessions = (session for core in self.all.cores.values() for session in core.hub.sessions.values())
        return next((session for session in sessions if session.device == "ann"), None)

    def crash_old_release(self, topic_filter, epoch=None, offset=2, **more_parts):
        """Kill the node of a session that has received the second publication, after subscribing behind the first."""
        self.send(b"before")
        self.all.run(0.01)
        since_ms = self.now_ms()
        self.listen(topic_filter)
        self.send(b"1")
        self.receive(self.exchange(self.ann))

        pages = []
        self.all.slots.nodes[2].history.read(HistoryQuery("default", "disk.a", limit=1), pages.append)
        epoch = epoch or self.all.until(lambda: pages)[0].epoch
        session = self.session()
        parts = {
            "positions": msgspec.msgpack.encode((dict.fromkeys(session.subscriptions, since_ms), 0)),
            "positions.7": msgspec.msgpack.encode({"disk.a": (epoch, offset, self.now_ms())}),
            **more_parts,
        }
        self.old_release.append(self.patch(ReplicatedPersistentSession, "_dump_parts", lambda stored: parts))
        session.persistent.mark_changed()
        self.all.run(0.2)
        self.all.kill(1)

    def upgrade(self):
        for patch in self.old_release:
            patch.restore()

    def start_slow_adoption(self):
        """Adopt the session on node 3, where its reads fail until ``can_read`` is set."""

        async def read(owed, query):
            if not self.can_read:
                raise Unavailable("no leader")
            return await read_once(owed, query)

        self.upgrade()
        self.can_read = False
        read_once = OwedEvents._read_once
        self.patch(OwedEvents, "_read_once", read)
        self.all.orphans[3].claim(("default", "", "ann"), lambda result: None)
        self.all.until(lambda: self.holders("ann") == [3])
        self.all.run(0.5)
        self.assertIs(self.session().custody, Custody.FILLING)

    def missed_count(self):
        return sum(core.hub.losses.counts["missed"] for core in self.all.cores.values())

    def assert_delivered(self, *payloads, node=3, missed_count=0):
        self.reconnect(node)
        self.assertEqual((self.delivered, self.missed_count()), (list(payloads), missed_count))

    def test_channel_continues_from_its_position(self):
        self.crash_old_release("disk/a")
        self.send(b"2", b"3")
        self.upgrade()
        self.assert_delivered(b"1", b"2", b"3")

    def test_wildcard_gets_a_channel_without_a_position(self):
        self.send(b"before", topic="disk/b")
        self.crash_old_release("disk/#")
        self.send(b"2", topic="disk/b")
        self.upgrade()
        self.assert_delivered(b"1", b"2")

    def test_denied_channel_is_not_delivered(self):
        self.deny("disk.secret")
        self.crash_old_release("disk/#")
        self.send(b"secret", topic="disk/secret")
        self.upgrade()
        self.all.orphans[3].claim(("default", "", "ann"), lambda result: None)
        self.all.until(lambda: self.holders("ann") == [3] and self.session().custody is Custody.HELD)
        self.assertNotIn(b"secret", [message.body for message in self.session().unacked])

    def test_memory_history_has_what_was_published_before_the_adoption(self):
        self.old_release.append(self.patch(ReplicatedPersistentSession, "uses_journal", False))
        self.listen("kept/a")
        self.all.kill(1)
        self.send(b"1", topic="kept/a")
        self.upgrade()
        self.assert_delivered(b"1")

    def test_memory_history_is_not_replayed_to_a_session_of_this_release(self):
        self.upgrade()
        self.send(b"before", topic="kept/a")
        self.listen("kept/a")
        # This replaces a crash, which could take the history with it.
        self.all.cores[1].sessions.persistence.replicated.adopt(self.stored_copy())
        self.all.run(0.5)
        self.assert_delivered(node=1)

    def stored_copy(self):
        stored = self.session().persistent
        return StoredSession(stored.number, "mqtt", "default", "", "ann", 0, dict(stored._parts), [])

    def test_history_from_a_backup_repeats_nothing(self):
        self.crash_old_release("disk/a", epoch="before the restore")
        self.send(b"2")
        self.upgrade()
        self.assert_delivered(b"1", b"2")

    def test_offsets_that_a_new_primary_has_reused_are_delivered(self):
        self.crash_old_release("disk/a", epoch="former primary", offset=4)
        self.send(b"2", b"3", b"4")
        self.upgrade()
        self.assert_delivered(b"1", b"2", b"3", b"4")

    def test_imported_publications_are_not_repeated(self):
        self.crash_old_release("disk/a", offset=0, imported=b"%d" % (self.now_ms() + 3_600_000))
        self.upgrade()
        self.assert_delivered(b"1")

    def test_session_is_migrated_only_once(self):
        self.crash_old_release("disk/a")
        self.send(b"2")
        self.upgrade()
        self.reconnect()
        self.send(b"3")
        self.receive(self.exchange(self.ann))
        self.all.restart(1)
        self.all.share_journal(1)

        self.all.kill(3)
        self.send(b"4")
        self.assert_delivered(b"1", b"2", b"3", b"4", node=2)

    def test_newer_publications_follow_those_that_are_owed(self):
        self.crash_old_release("disk/a")
        self.send(b"2")
        self.start_slow_adoption()
        self.send(b"3")
        self.all.run(0.1)
        self.can_read = True
        self.all.run(1.5)
        self.assert_delivered(b"1", b"2", b"3")

    def test_publication_that_is_not_in_the_journal_arrives_once(self):
        """Its publisher's node has not learnt of the subscription yet."""
        self.crash_old_release("disk/a")
        self.start_slow_adoption()
        self.patch(SessionJournal, "applies_to", lambda journal, realm, message: False)
        self.send(b"2")
        self.all.run(0.1)
        self.can_read = True
        self.all.run(1.5)
        self.assert_delivered(b"1", b"2")

    def test_crash_during_the_migration_loses_nothing(self):
        self.crash_old_release("disk/a")
        self.send(b"2")
        self.start_slow_adoption()
        self.send(b"3")
        self.all.restart(1)
        self.all.share_journal(1)

        self.all.kill(3)
        self.can_read = True
        self.assert_delivered(b"1", b"2", b"3", node=2)

    def test_unreadable_history_is_reported_and_costs_no_other_message(self):
        self.patch(owed_events, "RETRIES_MAX", 2)
        self.crash_old_release("disk/a")
        self.send(b"2")
        self.start_slow_adoption()
        self.send(b"3")
        self.all.until(lambda: self.session().custody is Custody.HELD)
        self.assert_delivered(b"1", b"3", missed_count=1)

    def test_wildcard_whose_channels_cannot_be_listed_is_reported(self):
        async def deny(index, realm):
            raise Unavailable("SCAN is denied", temporary=False)

        self.patch(HistoryIndex, "_list_channels", deny)
        self.crash_old_release("disk/+")
        self.send(b"2")
        self.upgrade()
        self.assert_delivered(b"1", b"2", missed_count=1)

    def trim_before(self, first):
        async def read_trimmed(owed, query):
            page = await read_once(owed, query)
            if page.publications and page.publications[0].offset < first:
                page = await read_once(owed, msgspec.structs.replace(query, after=first - 1, since_ms=0))
            return msgspec.structs.replace(page, first=first)

        read_once = OwedEvents._read_once
        self.patch(OwedEvents, "_read_once", read_trimmed)

    def test_trimmed_history_without_a_position_is_reported(self):
        self.trim_before(2)
        self.crash_old_release("disk/+")
        self.send(b"2", b"3", topic="disk/b")
        self.upgrade()
        self.assert_delivered(b"1", b"3", missed_count=1)

    def test_trimmed_history_is_reported(self):
        self.trim_before(4)
        self.crash_old_release("disk/a")
        self.send(b"2", b"3")
        self.upgrade()
        self.assert_delivered(b"1", b"3", missed_count=1)
