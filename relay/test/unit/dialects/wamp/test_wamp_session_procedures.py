"""Tests for WAMP retained events, event history and testaments."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelHistory, ChannelRule, Config, Limits, Wamp
from relay.config.history import HistoryLimits
from relay.dialects.wamp import session_procedures
from relay.dialects.wamp.broker import OFFSETS
from relay.dialects.wamp.errors import HISTORY_UNAVAILABLE, uri_for
from relay.errors import LimitExceeded, Unavailable
from relay.interfaces.records import HistoryResult
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import CALL, ERROR, EVENT, GOODBYE, PUBLISH, RESULT, SUBSCRIBE, SUBSCRIBED
from relay.wire import kinds


class RetainedEventTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = WampNode()
        self.one = self.node.client()
        self.two = self.node.client()

    def test_retained_event_follows_subscribed(self) -> None:
        self.two.ask(PUBLISH, {"acknowledge": True, "retain": True}, "kept.x", [1])
        _, _, publication = self.two.ask(PUBLISH, {"acknowledge": True, "retain": True}, "kept.x", [2])
        self.two.send(PUBLISH, 1, {}, "kept.x", [3])

        self.one.send(SUBSCRIBE, 9, {"get_retained": True}, "kept.x")
        (_, _, subscription_id), event = self.one.receive()
        self.assertEqual(event, [EVENT, subscription_id, publication, {"retained": True}, [2]])
        self.assertEqual(self.node.client().ask(SUBSCRIBE, {}, "kept.x")[0], SUBSCRIBED)

    def test_pattern_gets_retained_events(self) -> None:
        for topic in ("pos.a1.x", "pos.a2.x", "pos.a2.y"):
            self.two.ask(PUBLISH, {"acknowledge": True, "retain": True}, topic, [topic])
        for pattern, match, expected in (
            ("pos.a2.", "prefix", ["pos.a2.x", "pos.a2.y"]),
            ("pos.a", "prefix", ["pos.a1.x", "pos.a2.x", "pos.a2.y"]),
            ("pos..x", "wildcard", ["pos.a1.x", "pos.a2.x"]),
            ("pos.a1.x", "exact", ["pos.a1.x"]),
        ):
            one = self.node.client()
            one.send(SUBSCRIBE, 9, {"get_retained": True, "match": match}, pattern)
            (_, _, subscription_id), *events = one.receive()
            self.assertEqual({event[1] for event in events}, {subscription_id}, pattern)
            self.assertEqual(sorted(event[4][0] for event in events), expected, pattern)
            self.assertTrue(all(event[3]["retained"] for event in events))

    def test_history_is_paged_by_publication(self) -> None:
        subscription_id = self.one.subscribe("kept.x")
        plain = self.one.subscribe("plain")
        ids = [
            self.two.ask(PUBLISH, {"acknowledge": True}, "kept.x", [number], {"a": number})[2] for number in range(5)
        ]
        self.assertEqual([event[2] for event in self.one.receive()], ids)

        def events(*args: object, **kwargs: object) -> list[int]:
            code, _, _, (entries,) = self.one.ask(CALL, {}, "wamp.subscription.get_events", list(args), kwargs)
            self.assertEqual(code, RESULT)
            for entry in entries:
                self.assertEqual((entry["subscription"], entry["kwargs"]), (subscription_id, {"a": entry["args"][0]}))
                self.assertEqual(entry["publication"], ids[entry["args"][0]])
            return [entry["args"][0] for entry in entries]

        self.assertEqual(events(subscription_id), [0, 1, 2, 3, 4])
        self.assertEqual(events(subscription_id, 2), [0, 1])
        self.assertEqual(events(subscription_id, 2, reverse=True), [4, 3])
        self.assertEqual(events(subscription_id, after_publication=ids[2]), [3, 4])
        self.assertEqual(events(subscription_id, from_publication=ids[2], until_publication=ids[3]), [2, 3])
        self.assertEqual(events(subscription_id, before_publication=ids[1]), [0])

        for wrong, error in (
            ([1], "no_such_subscription"),
            (["x"], "invalid_argument"),
            ([], "invalid_argument"),
            ([plain], "history_unavailable"),
        ):
            answer = self.one.ask(CALL, {}, "wamp.subscription.get_events", wrong)
            self.assertEqual(answer[4], f"wamp.error.{error}")

    def start_history_again(self):
        """Return an ID of the old history, and a function that calls get_events on a new one with three events."""
        old_id = self.two.ask(PUBLISH, {"acknowledge": True}, "kept.x", ["before the restart"])[2]
        restarted = WampNode()
        restarted.core.memory.epochs = self.node.core.memory.epochs
        publisher, reader = restarted.client(), restarted.client()
        for number in range(3):
            publisher.ask(PUBLISH, {"acknowledge": True}, "kept.x", [number])
        subscription_id = reader.subscribe("kept.x")

        def get_events(**kwargs):
            return reader.ask(CALL, {}, "wamp.subscription.get_events", [subscription_id], kwargs)

        return old_id, get_events

    def test_outage_is_not_taken_for_another_epoch(self):
        subscription_id = self.one.subscribe("kept.x")
        failure = HistoryResult("", 1, 0, error=Unavailable("Redis is down"))
        self.patch(self.node.core.memory, "read", lambda query, done: done(failure))
        answer = self.one.ask(CALL, {}, "wamp.subscription.get_events", [subscription_id])
        self.assertEqual((answer[0], answer[4]), (ERROR, "relay.error.unavailable"))

    def test_id_of_another_epoch_is_refused(self) -> None:
        """The old ID's offset would skip the first events of the history that started again."""
        old_id, get_events = self.start_history_again()

        for bound in ("after_publication", "from_publication"):
            answer = get_events(**{bound: old_id})
            self.assertEqual((answer[0], answer[4]), (ERROR, "wamp.error.history_unavailable"))
            self.assertIn("repeat the call without that ID", answer[5][0])

    def test_current_id_and_bare_offset_are_accepted(self) -> None:
        _, get_events = self.start_history_again()
        current_id = get_events()[3][0][0]["publication"]

        for bound in (current_id, 1):
            answer = get_events(after_publication=bound)
            self.assertEqual([event["args"] for event in answer[3][0]], [[1], [2]])

    def test_same_epoch_is_accepted(self) -> None:
        _, get_events = self.start_history_again()

        answer = get_events(same_epoch=True, after_publication=1)
        self.assertEqual([event["args"] for event in answer[3][0]], [[1], [2]])

    def test_history_is_selected_by_time(self) -> None:
        subscription_id = self.one.subscribe("kept.", match="prefix")
        for number in range(4):
            self.two.ask(PUBLISH, {"acknowledge": True}, "kept.y", [number])
            self.node.core.pass_time(1)
        self.one.receive()

        def events(**options: object) -> object:
            answer = self.one.ask(CALL, {}, "wamp.subscription.get_events", [subscription_id], options)
            return answer[3][0] if answer[0] == RESULT else answer[4]

        entries = events(topic="kept.y")
        assert isinstance(entries, list)
        times = [entry["timestamp"] for entry in entries]
        self.assertEqual((len(times), entries[0]["details"]), (4, {"topic": "kept.y"}))
        for options, expected in (
            ({"from_time": times[1]}, [1, 2, 3]),
            ({"after_time": times[1]}, [2, 3]),
            ({"before_time": times[2]}, [0, 1]),
            ({"until_time": times[2], "limit": 1, "reverse": True}, [2]),
            ({"from_time": times[1], "until_time": times[2]}, [1, 2]),
        ):
            entries = events(topic="kept.y", **options)
            assert isinstance(entries, list)
            self.assertEqual([entry["args"][0] for entry in entries], expected, options)
        for wrong in ({}, {"topic": "other"}, {"topic": "kept.y", "from_time": "yesterday"}):
            self.assertEqual(events(**wrong), "wamp.error.invalid_argument")


class TestamentTests(SynchronousTestCase):
    def test_testament_is_published_unless_flushed(self) -> None:
        node = WampNode()
        watcher = node.client()
        watcher.subscribe("gone")
        for goodbye in (False, True):
            client = node.client()
            for scope in ("detached", "destroyed", "destroyed"):
                answer = client.ask(
                    CALL, {}, "wamp.session.add_testament", ["gone", [scope], {"a": 1}], {"scope": scope}
                )
                self.assertEqual(answer[0], RESULT)
            if goodbye:
                flushed = client.ask(CALL, {}, "wamp.session.flush_testaments", [], {"scope": "destroyed"})
                self.assertEqual(flushed[3], [2])
                client.send(GOODBYE, {}, "wamp.close.normal")
            client.transport.lose()
            node.core.pass_time(31)
            expected = ["detached"] if goodbye else ["detached", "destroyed", "destroyed"]
            self.assertEqual([event[4:] for event in watcher.receive()], [[[text], {"a": 1}] for text in expected])

        client = node.client()
        bad: tuple[list[object], ...] = (["a b", [], {}], [], ["x", [], {}, None, "never"])
        for wrong in bad:
            self.assertEqual(client.ask(CALL, {}, "wamp.session.add_testament", wrong)[0], ERROR)

        for _ in range(100):
            client.ask(CALL, {}, "wamp.session.add_testament", ["x", [], {}])
        self.assertIn("testaments_max", client.ask(CALL, {}, "wamp.session.add_testament", ["x", [], {}])[5][0])

    def test_total_testament_size_is_limited(self) -> None:
        client = WampNode(wamp=Wamp(testament_bytes_max=1000)).client()

        def add(scope: str) -> int:
            code: int = client.ask(CALL, {}, "wamp.session.add_testament", ["x", ["y" * 300], {}], {"scope": scope})[0]
            return code

        self.assertEqual([add(scope) for scope in ("detached", "destroyed", "destroyed")], [RESULT, RESULT, ERROR])
        client.ask(CALL, {}, "wamp.session.flush_testaments", [], {"scope": "detached"})
        self.assertEqual([add("detached"), add("detached")], [RESULT, ERROR])


class MalformedHistoryTests(SynchronousTestCase):
    """The history begins with publications that are not valid JSON, and the node reads at most five at a time."""

    def get_first_event(self, malformed_count):
        kept = ChannelRule(pattern="kept", history=ChannelHistory())
        node = WampNode(Core(Config(channels=(kept,), history=HistoryLimits(page_messages_max=5))))
        publisher = node.core.connect("ann")
        for body in [b"{"] * malformed_count + [b"1", b"2"]:
            publisher.send(kinds.PUBLISH, "kept", body, codec=kinds.JSON)
        client = node.client()
        (events,) = client.ask(CALL, {}, "wamp.subscription.get_events", [client.subscribe("kept"), 1])[3]
        return [event["args"] for event in events]

    def test_skipped_publications_do_not_end_the_history(self):
        self.assertEqual(self.get_first_event(malformed_count=2), [[1]])

    def test_scan_continues_after_a_page_without_events(self):
        self.assertEqual(self.get_first_event(malformed_count=12), [[1]])


class PagedHistoryTests(SynchronousTestCase):
    """The history has five events, one per second, and the node reads three at a time."""

    def setUp(self):
        kept = ChannelRule(pattern="kept", history=ChannelHistory())
        node = WampNode(Core(Config(channels=(kept,), history=HistoryLimits(page_messages_max=3))))
        self.scheduler = node.core.hub.scheduler
        self.client = node.client()
        self.subscription = self.client.subscribe("kept")
        self.times = []
        for number in range(5):
            self.client.ask(PUBLISH, {"acknowledge": True}, "kept", [number])
            self.times.append(self.get_events(reverse=True)[0]["timestamp"])
            node.core.pass_time(1)

    def get_events(self, **options):
        return self.client.ask(CALL, {}, "wamp.subscription.get_events", [self.subscription], options)[3][0]

    def pages(self, **options):
        page = self.get_events(paged=True, **options)
        numbers = [event["args"][0] for event in page["events"]]
        if page["next"] is None:
            return [numbers]
        cursor = "before_publication" if options.get("reverse") else "after_publication"
        return [numbers, *self.pages(**options | {cursor: page["next"]})]

    def numbers(self, **options):
        return [event["args"][0] for event in self.get_events(**options)]

    def assert_fails(self, uri, **options):
        response = self.client.ask(CALL, {}, "wamp.subscription.get_events", [self.subscription], options)
        self.assertEqual((response[0], response[4]), (ERROR, uri))

    def test_plain_result_has_all_pages(self):
        self.assertEqual(self.numbers(limit=100), [0, 1, 2, 3, 4])

    def test_further_page_waits_for_its_turn(self):
        jobs = []
        self.patch(self.scheduler, "run_later", jobs.append)
        self.client.send(CALL, 99, {}, "wamp.subscription.get_events", [self.subscription], {"limit": 100})
        self.assertEqual(self.client.receive(), [])

        self.scheduler.run(*jobs)
        (result,) = self.client.receive()
        self.assertEqual([event["args"][0] for event in result[3][0]], [0, 1, 2, 3, 4])

    def test_plain_result_ends_at_the_limit(self):
        self.assertEqual(self.numbers(limit=4, reverse=True), [4, 3, 2, 1])

    def test_plain_result_has_the_events_behind_a_page_of_newer_ones(self):
        self.assertEqual(self.numbers(reverse=True, until_time=self.times[1]), [1, 0])

    def test_call_that_needs_too_many_pages_fails(self):
        self.patch(session_procedures, "PAGES_MAX", 1)
        self.assert_fails(uri_for(LimitExceeded.code), limit=100)

    def test_call_that_needs_too_many_bytes_fails(self):
        for _ in range(30):
            self.client.ask(PUBLISH, {"acknowledge": True}, "kept", ["x" * (Limits().frame_bytes_max // 20)])
        self.assert_fails(uri_for(LimitExceeded.code), limit=100)

    def test_upper_bound_from_another_epoch_fails(self):
        newest = self.get_events(reverse=True)[0]["publication"]
        self.assert_fails(HISTORY_UNAVAILABLE, before_publication=newest ^ OFFSETS)

    def test_result_that_the_node_has_cut_short_says_so(self):
        self.assertEqual(self.pages(limit=100), [[0, 1, 2], [3, 4]])

    def test_newest_first(self):
        self.assertEqual(self.pages(limit=2, reverse=True), [[4, 3], [2, 1], [0]])

    def test_last_page_may_be_full(self):
        self.assertEqual(self.pages(limit=1), [[0], [1], [2], [3], [4]])

    def test_pages_end_at_the_given_time(self):
        self.assertEqual(self.pages(limit=1, until_time=self.times[1]), [[0], [1]])

    def test_page_without_a_match_is_not_the_last(self):
        self.assertEqual(self.pages(reverse=True, until_time=self.times[1]), [[], [1, 0]])
