"""Tests for WAMP retained events, event history and testaments."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Wamp
from relay.test.support.fixtures.wamp import WampNode


class Kept(SynchronousTestCase):
    """In channels with history."""

    def setUp(self) -> None:
        self.node = WampNode()
        self.one, self.two = self.node.client(), self.node.client()

    def test_retained_event_follows_subscribed(self) -> None:
        """The last value comes right behind SUBSCRIBED, to who wants it."""
        self.two.ask(16, {"acknowledge": True, "retain": True}, "kept.x", [1])
        _, _, publication = self.two.ask(16, {"acknowledge": True, "retain": True}, "kept.x", [2])
        self.two.say(16, 1, {}, "kept.x", [3])
        self.one.say(32, 9, {"get_retained": True}, "kept.x")
        (_, _, id_), event = self.one.heard()
        self.assertEqual(event, [36, id_, publication, {"retained": True}, [2]])
        self.assertEqual(self.node.client().ask(32, {}, "kept.x")[0], 33)

    def test_pattern_gets_retained_events(self) -> None:
        """Those of channels without history, too, and of all that the pattern means."""
        for topic in ("pos.a1.x", "pos.a2.x", "pos.a2.y"):
            self.two.ask(16, {"acknowledge": True, "retain": True}, topic, [topic])
        for pattern, match, wanted in (
            ("pos.a2.", "prefix", ["pos.a2.x", "pos.a2.y"]),
            ("pos.a", "prefix", ["pos.a1.x", "pos.a2.x", "pos.a2.y"]),
            ("pos..x", "wildcard", ["pos.a1.x", "pos.a2.x"]),
            ("pos.a1.x", "exact", ["pos.a1.x"]),
        ):
            one = self.node.client()
            one.say(32, 9, {"get_retained": True, "match": match}, pattern)
            (_, _, id_), *events = one.heard()
            self.assertEqual({event[1] for event in events}, {id_}, pattern)
            self.assertEqual(sorted(event[4][0] for event in events), wanted, pattern)
            self.assertTrue(all(event[3]["retained"] for event in events))

    def test_history_is_paged_by_publication(self) -> None:
        """Pages by publication, from the oldest on or backwards; the ids are those that the events had."""
        id_ = self.one.subscribe("kept.x")
        plain = self.one.subscribe("plain")
        ids = [self.two.ask(16, {"acknowledge": True}, "kept.x", [number], {"a": number})[2] for number in range(5)]
        self.assertEqual([event[2] for event in self.one.heard()], ids)

        def events(*args: object, **kwargs: object) -> list[int]:
            code, _, _, (found,) = self.one.ask(48, {}, "wamp.subscription.get_events", list(args), kwargs)
            self.assertEqual(code, 50)
            for each in found:
                self.assertEqual((each["subscription"], each["kwargs"]), (id_, {"a": each["args"][0]}))
                self.assertEqual(each["publication"], ids[each["args"][0]])
            return [each["args"][0] for each in found]

        self.assertEqual(events(id_), [0, 1, 2, 3, 4])
        self.assertEqual(events(id_, 2), [0, 1])
        self.assertEqual(events(id_, 2, reverse=True), [4, 3])
        self.assertEqual(events(id_, after_publication=ids[2]), [3, 4])
        self.assertEqual(events(id_, from_publication=ids[2], until_publication=ids[3]), [2, 3])
        self.assertEqual(events(id_, before_publication=ids[1]), [0])
        for wrong, error in (
            ([1], "no_such_subscription"),
            (["x"], "invalid_argument"),
            ([], "invalid_argument"),
            ([plain], "history_unavailable"),
        ):
            answer = self.one.ask(48, {}, "wamp.subscription.get_events", wrong)
            self.assertEqual(answer[4], f"wamp.error.{error}")

    def test_history_is_selected_by_time(self) -> None:
        """Of a topic of a pattern, too."""
        id_ = self.one.subscribe("kept.", match="prefix")
        for number in range(4):
            self.two.ask(16, {"acknowledge": True}, "kept.y", [number])
            self.node.core.pass_time(1)
        self.one.heard()

        def events(**given: object) -> object:
            answer = self.one.ask(48, {}, "wamp.subscription.get_events", [id_], given)
            return answer[3][0] if answer[0] == 50 else answer[4]

        found = events(topic="kept.y")
        assert isinstance(found, list)
        times = [each["timestamp"] for each in found]
        self.assertEqual((len(times), found[0]["details"]), (4, {"topic": "kept.y"}))
        for given, wanted in (
            ({"from_time": times[1]}, [1, 2, 3]),
            ({"after_time": times[1]}, [2, 3]),
            ({"before_time": times[2]}, [0, 1]),
            ({"until_time": times[2], "limit": 1, "reverse": True}, [2]),
            ({"from_time": times[1], "until_time": times[2]}, [1, 2]),
        ):
            found = events(topic="kept.y", **given)
            assert isinstance(found, list)
            self.assertEqual([each["args"][0] for each in found], wanted, given)
        for wrong in ({}, {"topic": "other"}, {"topic": "kept.y", "from_time": "yesterday"}):
            self.assertEqual(events(**wrong), "wamp.error.invalid_argument")


class Testaments(SynchronousTestCase):
    """Published when their client is gone."""

    def test_testaments_are_published_unless_flushed(self) -> None:
        """Also after a GOODBYE; not what was flushed, nor more than may be."""
        node = WampNode()
        watcher = node.client()
        watcher.subscribe("gone")
        for goodbye in (False, True):
            client = node.client()
            for scope in ("detached", "destroyed", "destroyed"):
                answer = client.ask(48, {}, "wamp.session.add_testament", ["gone", [scope], {"a": 1}], {"scope": scope})
                self.assertEqual(answer[0], 50)
            if goodbye:
                flushed = client.ask(48, {}, "wamp.session.flush_testaments", [], {"scope": "destroyed"})
                self.assertEqual(flushed[3], [2])
                client.say(6, {}, "wamp.close.normal")
            client.transport.lose()
            node.core.pass_time(31)
            wanted = ["detached"] if goodbye else ["detached", "destroyed", "destroyed"]
            self.assertEqual([event[4:] for event in watcher.heard()], [[[each], {"a": 1}] for each in wanted])
        client = node.client()
        bad: tuple[list[object], ...] = (["a b", [], {}], [], ["x", [], {}, None, "never"])
        for wrong in bad:
            self.assertEqual(client.ask(48, {}, "wamp.session.add_testament", wrong)[0], 8)
        for _ in range(100):
            client.ask(48, {}, "wamp.session.add_testament", ["x", [], {}])
        self.assertIn("testaments_max", client.ask(48, {}, "wamp.session.add_testament", ["x", [], {}])[5][0])

    def test_total_testament_size_is_limited(self) -> None:
        """All of a session's together have a limit; what is flushed makes room."""
        client = WampNode(wamp=Wamp(testament_bytes_max=1000)).client()

        def add(scope: str) -> int:
            code: int = client.ask(48, {}, "wamp.session.add_testament", ["x", ["y" * 300], {}], {"scope": scope})[0]
            return code

        self.assertEqual([add(scope) for scope in ("detached", "destroyed", "destroyed")], [50, 50, 8])
        client.ask(48, {}, "wamp.session.flush_testaments", [], {"scope": "detached"})
        self.assertEqual([add("detached"), add("detached")], [50, 8])
