"""Tests the node's side of views of last values. ``test_view_access`` has who may open one."""

from msgspec import structs
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config import HistoryLimits
from relay.core.last_values.base import LastValueEntry
from relay.core.last_values.feeds import (
    CHECK_S,
    ENTRY_BYTES,
    FEED_BYTES,
    FRESH_S,
    LINGER_S,
    LINGERING_MAX,
    REMOVALS_MIN,
    LastValueLog,
)
from relay.core.last_values.following import FollowingTable
from relay.core.last_values.reader import LastValuePage, LastValueReader
from relay.core.last_values.table import LastValueTable
from relay.core.last_values.views import IDLE_S, SLACK_S, WAIT_S
from relay.errors import BadBody, Unavailable
from relay.interfaces.records import LastValue
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.last_values import config_with_rules, publish_retained
from relay.test.support.fixtures.views import Viewer
from relay.wire import kinds
from relay.wire.audience import USER, Audience, AudienceList
from relay.wire.binary import encode_frame
from relay.wire.contracts import BINARY_STREAM
from relay.wire.message import Message


def stored(name, body):
    return LastValue("default", name, encode_frame(Message(kinds.EVENT, name, body)), 0)


class Leader:
    """An authority that the test can cut off."""

    def __init__(self):
        self.is_reachable = True
        self.answer = None
        self.confirmations = 0

    async def confirm(self):
        self.confirmations += 1
        if self.answer is not None:
            await self.answer
        if not self.is_reachable:
            raise Unavailable("no leader is known")


class ViewCase(SynchronousTestCase):
    def setUp(self):
        self.start()

    def start(self, last_values=LastValueTable, **limits):
        self.core = Core(config_with_rules(**limits), last_values=last_values)
        self.table = self.core.router.last_values
        self.feeds = self.core.router.channels.views.feeds
        self.ann = self.core.connect("ann")
        self.bob = self.core.connect("bob")

    def configure(self, section, **changes):
        config = self.core.hub.config
        self.core.hub.config = structs.replace(
            config, **{section: structs.replace(getattr(config, section), **changes)}
        )

    def retain(self, channel, body, **fields):
        publish_retained(self.ann, channel, body, **fields)

    def open(self, pattern="s.*", client=None, number=1):
        viewer = Viewer(client or self.bob, pattern, number)
        self.assertEqual(viewer.open(), "ok")
        return viewer


class ChangeTests(ViewCase):
    def test_view_starts_with_the_matching_values(self):
        self.retain("s.a", b"1")
        self.retain("other", b"1")
        viewer = self.open()
        self.assertEqual((viewer.values, viewer.end.reset, viewer.end.reason), ({"s.a": b"1"}, True, ""))

    def test_request_waits_for_a_change(self):
        viewer = self.open()
        self.assertEqual(viewer.ask(), "waiting")
        self.retain("s.a", b"1")
        self.assertEqual((viewer.result(), viewer.values, viewer.end.reset), ("ok", {"s.a": b"1"}, False))

    def test_request_without_a_change_is_answered_in_time_to_stay_current(self):
        viewer = self.open()
        viewer.ask()
        self.assertEqual((viewer.result(WAIT_S + 0.1), viewer.page), ("ok", []))
        self.assertApproximates(viewer.end.current_ms / 1000, 2 * WAIT_S + SLACK_S, 0.2)

    def test_promise_holds_for_ten_seconds(self):
        self.assertLess(FRESH_S + WAIT_S + SLACK_S, 10)

    def test_immediate_request_does_not_wait(self):
        self.assertEqual(self.open().ask(immediate=True), "ok")

    def test_slow_viewer_gets_only_the_latest_change_of_each_channel(self):
        self.retain("s.gone", b"1")
        viewer = self.open()
        for body in (b"1", b"2", b"3"):
            self.retain("s.a", body)
        self.retain("s.gone", b"")
        viewer.ask()
        self.assertEqual((viewer.page, viewer.values), (["s.a", "s.gone"], {"s.a": b"3"}))

    def test_publication_that_is_not_retained_changes_nothing(self):
        viewer = self.open()
        self.ann.send(kinds.PUBLISH, "s.a", b"1")
        self.assertEqual(viewer.ask(), "waiting")

    def test_value_of_a_history_is_viewed(self):
        viewer = self.open("mem.*")
        self.retain("mem.a", b"1")
        viewer.ask()
        self.assertEqual(viewer.values, {"mem.a": b"1"})

    def test_expired_value_is_removed(self):
        self.retain("s.a", b"1", ttl_ms=1000)
        viewer = self.open()
        viewer.ask()
        self.assertEqual((viewer.result(1.5), viewer.values), ("ok", {}))

    def test_realms_are_separate(self):
        viewer = self.open(client=self.core.connect("eve", realm="other"))
        self.retain("s.a", b"1")
        self.assertEqual(viewer.ask(), "waiting")

    def test_value_for_other_receivers_removes_the_previous_one(self):
        self.retain("s.a", b"public")
        viewers = self.open(), self.open(client=self.ann)
        only_ann = Audience((AudienceList(USER, True, frozenset({"ann"})),))
        self.table.publish("default", Message(kinds.EVENT, "s.a", b"secret", fields={kinds.AUDIENCE: only_ann}))
        for viewer in viewers:
            viewer.ask()
        self.assertEqual([viewer.values for viewer in viewers], [{}, {"s.a": b"secret"}])

    def test_values_come_in_pages(self):
        self.start(history=HistoryLimits(page_messages_max=2))
        for name in "abc":
            self.retain(f"s.{name}", b"1")
        viewer = self.open()
        self.assertEqual((len(viewer.values), viewer.end.more), (2, True))
        viewer.ask()
        self.assertEqual((len(viewer.values), viewer.end.more), (3, False))

    def test_page_is_limited_in_bytes(self):
        self.start(history=HistoryLimits(page_bytes_max=1024))
        for name in "ab":
            self.retain(f"s.{name}", bytes(1024))
        self.assertEqual(self.open().page, ["s.a"])

    def test_values_of_a_page_take_one_write_on_a_stream(self):
        for name in "abc":
            self.retain(f"s.{name}", b"1")
        writes = []
        self.bob.peer.encoding = BINARY_STREAM
        self.bob.peer.send = lambda frames, key, flags: writes.append(frames)
        for options in ({"view": 1, "open": True}, {}):
            writes.clear()
            self.bob.send(kinds.LAST_VALUES, "s.*", options)
            self.core.pass_time(1)
            self.assertEqual([frames.count(b"s.") for frames in writes], [3, 0])

    def test_value_that_cannot_be_encoded_removes_the_previous_one(self):
        def encode_run(run):
            if run.first.body == b"bad":
                raise BadBody("it cannot be encoded")
            return encode_frame(run.first)

        self.bob.peer.encoding = BINARY_STREAM
        self.bob.peer.encode_run = encode_run
        self.retain("s.a", b"1")
        viewer = self.open()
        self.retain("s.a", b"bad")
        self.retain("s.b", b"1")
        self.assertEqual((viewer.ask(), viewer.page, list(viewer.values)), ("ok", ["s.a", "s.b"], ["s.b"]))

    def test_number_can_be_used_for_another_pattern(self):
        self.retain("t.a", b"1")
        self.open()
        self.assertEqual((self.open("t.*").page, len(self.feeds)), (["t.a"], 1))

    def test_repeated_cursor_brings_the_same_changes(self):
        viewer = self.open()
        cursor = viewer.end.cursor
        self.retain("s.a", b"1")
        viewer.ask()
        viewer.ask(cursor=cursor)
        self.assertEqual(viewer.page, ["s.a"])

    def test_foreign_or_malformed_cursor_brings_all_values(self):
        viewer = self.open()
        key = viewer.end.cursor.partition(".")[0]
        for cursor in (self.open(number=2).end.cursor, f"{key}.1.x.1", f"{key}.99.0.1", key):
            self.assertEqual((viewer.ask(cursor=cursor), viewer.end.reset), ("ok", True))

    def test_viewer_that_has_missed_a_forgotten_removal_gets_all_values(self):
        self.retain("s.gone", b"1")
        viewer = self.open()
        self.retain("s.gone", b"")
        for number in range(3 * REMOVALS_MIN):
            self.retain("s.a", b"%d" % number, seq=0)
        viewer.ask()
        self.assertEqual((viewer.end.reset, list(viewer.values)), (True, ["s.a"]))

    def test_nothing_is_sent_to_a_client_that_does_not_read(self):
        viewer = self.open()
        self.bob.peer.queued_bytes = lambda: 1 << 30
        self.retain("s.a", b"1")
        self.assertEqual(viewer.ask(), "waiting")
        del self.bob.peer.queued_bytes
        self.assertEqual((viewer.result(0.3), viewer.page), ("ok", ["s.a"]))

    def test_later_request_cancels_the_waiting_one(self):
        viewer = self.open()
        viewer.ask()
        self.bob.send(kinds.LAST_VALUES, "s.*", {"view": 1, "cursor": viewer.end.cursor})
        self.assertEqual(viewer.result(), "cancelled")


class CurrentTests(ViewCase):
    def setUp(self):
        super().setUp()
        self.leader = Leader()
        self.table.completeness.add(self.leader)

    def test_view_says_when_its_node_is_cut_off_and_when_it_is_back(self):
        viewer = self.open()
        self.leader.is_reachable = False
        viewer.ask()
        viewer.result(FRESH_S + 0.4)
        self.assertEqual((viewer.end.current_ms, viewer.end.reason), (0, "no leader is known"))

        self.leader.is_reachable = True
        viewer.ask()
        viewer.result(CHECK_S)
        self.assertGreater(viewer.end.current_ms, 0)

    def test_check_counts_from_its_start(self):
        viewer = self.open()
        self.leader.answer = Deferred()
        self.core.pass_time(CHECK_S + FRESH_S + 0.5)
        self.leader.answer.callback(None)
        viewer.ask(immediate=True)
        self.assertEqual(viewer.end.current_ms, 0)

    def test_node_that_is_behind_serves_only_viewers_without_values(self):
        self.leader.is_reachable = False
        self.assertEqual(self.open().end.current_ms, 0)
        returning = Viewer(self.bob, "s.*", 2)
        self.assertEqual(returning.open(cursor="of another node"), "waiting")
        self.assertEqual(returning.result(WAIT_S + 0.1), "unavailable")

    def test_only_committed_values_are_viewed(self):
        self.start(lambda hub: FollowingTable(hub, writer=None))
        self.table.apply_committed([stored(name, b"old") for name in "ab"])
        self.retain("a", b"")
        self.retain("b", b"live")
        viewer = self.open("*")
        self.retain("c", b"live")
        self.assertEqual((viewer.values, viewer.ask()), ({"a": b"old", "b": b"old"}, "waiting"))

        self.table.apply_committed([LastValue("default", "a", b"", 0)])
        viewer.result()
        self.assertEqual(viewer.values, {"b": b"old"})

    def test_nodes_that_share_no_store_are_never_current(self):
        self.table.completeness.unshared_reason = "no shared store"
        self.assertEqual(self.open().end.reason, "no shared store")

    def test_full_table_is_current(self):
        self.configure("last_values", values_max=1)
        self.retain("mem.a", b"1")
        self.retain("mem.b", b"1")
        self.assertEqual(self.open("mem.*").end.reason, "")

    def test_nothing_is_logged_or_checked_without_a_viewer(self):
        self.open().ask(close=True)
        self.core.pass_time(2 * CHECK_S)
        self.leader.confirmations = 0
        self.retain("s.a", b"1")
        self.core.pass_time(5 * CHECK_S)
        self.assertEqual((self.leader.confirmations, self.table.on_committed, self.feeds.bytes), (0, [], 0))


class Source:
    """A store whose reads the test answers."""

    def __init__(self):
        self.reads = []

    def read_page(self, realm, pattern, after):
        self.reads.append(Deferred())
        return self.reads[-1]

    def answer(self, **bodies):
        self.reads.pop().callback(LastValuePage([stored(name, body) for name, body in bodies.items()], ""))


class ReloadTests(ViewCase):
    def setUp(self):
        self.source = Source()
        self.start(lambda hub: LastValueReader(hub, lambda: self.source))
        self.viewer = Viewer(self.bob, "*")
        self.viewer.open()
        self.source.answer(kept=b"1", removed=b"1")
        self.viewer.result()
        self.feeds.reload()

    def test_view_is_not_current_meanwhile(self):
        self.viewer.ask()
        self.assertEqual((self.viewer.end.current_ms, len(self.viewer.values)), (0, 2))

    def test_viewer_gets_only_the_differences(self):
        self.source.answer(kept=b"1", added=b"1")
        self.viewer.ask()
        self.assertEqual((self.viewer.page, self.viewer.end.reason), (["added", "removed"], ""))

    def test_loaded_value_does_not_undo_a_later_change(self):
        self.feeds.put(self.table.entry_of(stored("kept", b"2")))
        self.source.answer(kept=b"1")
        self.viewer.ask()
        self.assertEqual(self.viewer.values, {"kept": b"2"})

    def test_failed_read_removes_nothing_and_is_repeated(self):
        self.source.reads.pop().errback(Unavailable("Redis is away"))
        self.core.pass_time(CHECK_S + 0.1)
        self.viewer.ask()
        self.assertEqual((len(self.viewer.values), len(self.source.reads)), (2, 1))


class LimitTests(ViewCase):
    def subscribe(self, name):
        return self.bob.reply_to(self.bob.send(kinds.SUBSCRIBE, name)).get(kinds.ERROR_NAME, "ok")

    def test_views_and_subscriptions_share_a_limit(self):
        self.configure("limits", subscriptions_max=2)
        self.subscribe("a")
        self.open("b")
        self.assertEqual((self.subscribe("c"), Viewer(self.bob, "c", 2).open()), ("limit", "limit"))

    def test_views_and_subscriptions_share_the_limit_of_patterns(self):
        self.configure("limits", patterns_max=2)
        self.subscribe("a.*")
        self.open("b.*")
        self.assertEqual((self.subscribe("c.*"), Viewer(self.bob, "c.*", 2).open()), ("limit", "limit"))
        self.open("c", number=2)

    def test_view_at_the_limit_can_be_opened_again(self):
        self.configure("limits", subscriptions_max=1)
        viewer = self.open()
        self.assertEqual((viewer.open(), viewer.end.reset), ("ok", False))

    def test_closed_view_frees_its_place(self):
        self.configure("limits", subscriptions_max=1)
        viewer = self.open()
        viewer.ask(close=True)
        self.assertEqual((viewer.ask(), self.subscribe("a")), ("not_found", "ok"))

    def test_idle_view_is_closed(self):
        self.open()
        for _ in range(int(IDLE_S) + 1):
            self.bob.send(kinds.PING, seq=0)
            self.core.pass_time(1)
        self.assertEqual((self.bob.peer.closed, len(self.feeds)), (None, 0))

    def test_views_end_with_their_session(self):
        self.open().ask()
        self.bob.send(kinds.GOODBYE, seq=0)
        self.assertEqual(len(self.feeds), 0)

    def test_views_of_a_pattern_share_a_log(self):
        self.open()
        self.open(client=self.ann)
        self.assertEqual(self.feeds.bytes, FEED_BYTES)

    def test_view_that_does_not_fit_is_refused(self):
        for name in "abc":
            self.retain(f"s.{name}", b"1")
        self.configure("last_values", bytes_max=2 * FEED_BYTES + 4 * ENTRY_BYTES)
        first = self.open()
        self.assertEqual((Viewer(self.bob, "**", 2).open(), first.ask()), ("limit", "waiting"))

    def test_empty_views_are_limited_too(self):
        self.configure("last_values", bytes_max=FEED_BYTES)
        self.open()
        self.assertEqual(Viewer(self.bob, "t.*", 2).open(), "limit")

    def fill_memory_with_the_views_of_eve(self):
        """Return her views. Each is smaller than the others' will be."""
        self.retain("e.a.a", b"1")
        eve = self.core.connect("eve")
        views = [Viewer(eve, pattern, number) for number, pattern in enumerate(("e.*.*", "e.a.*", "e.*.a", "e.**"), 1)]
        self.assertEqual([view.open() for view in views], ["ok"] * 4)
        self.configure("last_values", bytes_max=self.feeds.bytes)
        return views

    def test_views_of_one_user_do_not_end_those_of_another(self):
        viewer = self.open()
        views = self.fill_memory_with_the_views_of_eve()
        for name in "abc":
            self.retain(f"s.{name}", b"1")
        self.assertEqual((viewer.ask(), viewer.page), ("ok", ["s.a", "s.b", "s.c"]))
        self.assertEqual(sorted(view.ask() for view in views), ["limit", "waiting", "waiting", "waiting"])

    def test_views_of_one_user_leave_room_for_a_new_viewer(self):
        views = self.fill_memory_with_the_views_of_eve()
        self.assertEqual(Viewer(views[0].client, "e.b.*", 5).open(), "limit")
        self.assertEqual(Viewer(self.bob, "s.*").open(), "ok")

    def test_view_that_outgrows_the_memory_ends(self):
        self.configure("last_values", bytes_max=FEED_BYTES + ENTRY_BYTES)
        viewer = self.open()
        viewer.ask()
        self.retain("s.a", b"1")
        self.assertEqual((viewer.result(), self.feeds.bytes), ("limit", 0))


class LingeringTests(ViewCase):
    def setUp(self):
        super().setUp()
        self.retain("s.a", b"1")
        self.open().ask(close=True)

    def test_later_view_loads_nothing_and_has_the_changes_in_between(self):
        self.patch(self.table, "read_committed", lambda realm, pattern: self.fail("the values were loaded again"))
        self.retain("s.a", b"")
        self.retain("s.b", b"1")
        self.assertEqual(self.open().page, ["s.b"])

    def pass_lingering_time(self, viewer=None):
        for _ in range(int(LINGER_S) + 1):
            self.bob.send(kinds.PING, seq=0)
            if viewer is not None:
                viewer.ask(immediate=True)
            self.core.pass_time(1)

    def test_log_is_dropped_in_the_end(self):
        self.pass_lingering_time()
        self.assertEqual((len(self.feeds), self.feeds.bytes), (0, 0))

    def test_log_that_is_viewed_again_stays(self):
        viewer = self.open()
        self.pass_lingering_time(viewer)
        self.assertEqual(viewer.ask(immediate=True), "ok")

    def test_number_of_logs_is_limited(self):
        for number in range(2 * LINGERING_MAX):
            self.retain(f"t{number}.a", b"1")
            self.open(f"t{number}.*").ask(close=True)
        self.assertEqual(len(self.feeds), LINGERING_MAX)

    def test_log_makes_room_for_a_larger_view(self):
        for name in "abcdefgh":
            self.retain(f"t.{name}", b"1")
        self.configure("last_values", bytes_max=FEED_BYTES + 9 * ENTRY_BYTES)
        self.assertEqual(len(self.open("t.*").page), 8)

    def test_growing_log_ends_no_view(self):
        for name in "abcdefgh":
            self.retain(f"t.{name}", b"1")
        viewer = self.open("t.*")
        self.configure("last_values", bytes_max=self.feeds.bytes)
        self.retain("s.b", b"1")
        self.assertEqual((viewer.ask(), len(self.feeds)), ("waiting", 1))


class LogTests(SynchronousTestCase):
    def test_log_does_not_grow_with_changes_and_removals(self):
        log = LastValueLog(owns_events=True)
        for number in range(20 * REMOVALS_MIN):
            entry = LastValueEntry("default", f"s.{number // 2}")
            if number % 2 == 0:
                entry.event = Message(kinds.EVENT, entry.name, b"1")
                entry.expires_ms = 1 << 40
            log.put(entry, 0)
        self.assertLess(len(log.entries), 3 * REMOVALS_MIN)
        self.assertEqual(log.bytes, sum(entry.size for entry in log.entries.values()))
