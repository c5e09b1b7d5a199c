"""Tests for ``/events``, which streams channels over HTTP to clients without an SDK."""

from __future__ import annotations

import json
from urllib.parse import urlencode

from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Http, Limits, Proxies, Slow, WebSocket
from relay.config.api import Api
from relay.core.auth.grant import Declined
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.protocols.http.events import FIELDS
from relay.test.support.fixtures.events import KEYS, READER, WRITER, EventsNode, Json, Listener
from relay.test.support.fixtures.listener import CLIENT
from relay.test.support.strategies import runs
from relay.wire import kinds

SEEDS = ("kept.a", "room.*", "poll", "lines", "1-a", "1-a,,2-b", "0", "1e9", "-1", "true", "relay_x", "\x00", "é")


class ServerSentEvents(SynchronousTestCase):
    """A response that goes on."""

    def setUp(self) -> None:
        self.node = EventsNode()

    def test_one_stream_carries_channels_and_patterns(self) -> None:
        """Several of them in one response; each event says its channel and who has published it."""
        listener = self.node.ask("?channel=news.a&channel=room.*")
        self.assertEqual(listener.heard(), b":\n\n")
        self.assertIn(b"Content-Type: text/event-stream\r\n", listener.head)
        self.assertIn(b"Connection: close", listener.head)
        ann = self.node.guest()
        ann.send(kinds.PUBLISH, "news.a", {"text": "é\n"})
        ann.send(kinds.PUBLISH, "room.1", b"hi\r\nid: 7", codec=kinds.TEXT)
        ann.send(kinds.PUBLISH, "room.2", b"\xff")
        ann.send(kinds.PUBLISH, "news.b", "not asked for")
        session = ann.connection.session.id
        who = {"user": "ann", "session": session}
        self.assertEqual(
            [(name, data) for name, _, data in listener.events()],
            [
                ("message", {"channel": "news.a", "body": {"text": "é\n"}, **who}),
                ("message", {"channel": "room.1", "text": "hi\r\nid: 7", **who}),
                ("message", {"channel": "room.2", "data": "/w==", "codec": "raw", **who}),
            ],
        )

    def test_last_event_id_recovers_missed_events(self) -> None:
        """Who names the last id gets what was missed, then what is new; in several channels at once."""
        ann = self.node.guest()
        listener = self.node.ask("?channel=kept.a&channel=room.*&channel=kept.b")
        listener.heard()
        for number, name in enumerate(("kept.a", "kept.b", "kept.a")):
            ann.send(kinds.PUBLISH, name, number)
        *_, (_, last, data) = listener.events()
        self.assertEqual((data["body"], last.count(",")), (2, 2))
        listener.transport.lose()
        for number, name in enumerate(("kept.b", "kept.a"), 3):
            ann.send(kinds.PUBLISH, name, number)
        back = self.node.ask("?channel=kept.a&channel=room.*&channel=kept.b", Last_Event_ID=last)
        self.assertEqual(sorted(data["body"] for _, _, data in back.events()), [3, 4])
        ann.send(kinds.PUBLISH, "kept.b", 5)
        ((_, _, data),) = back.events()
        self.assertEqual((data["body"], data["offset"]), (5, 3))

    def test_place_before_the_first_event(self) -> None:
        """A client that breaks off before it has heard anything misses nothing either."""
        ann = self.node.guest()
        ann.send(kinds.PUBLISH, "kept.a", 1)
        listener = self.node.ask("?channel=kept.a")
        first = listener.heard()
        self.assertEqual(first, b'id: 1-e1\nevent: position\ndata: {"id":"1-e1"}\n\n')
        ann.send(kinds.PUBLISH, "kept.a", 2)
        back = self.node.ask("?channel=kept.a", Last_Event_ID="1-e1")
        self.assertEqual([data["body"] for _, _, data in back.events()], [2])

    def test_gap_is_reported_before_new_events(self) -> None:
        """What cannot be recovered is told, before anything new."""
        ann = self.node.guest()
        ann.send(kinds.PUBLISH, "kept.a", 1)
        for place in ("7-another", "1-another"):
            listener = self.node.ask("?channel=kept.a&channel=news.a", Last_Event_ID=place)
            ann.send(kinds.PUBLISH, "kept.a", 2)
            self.assertEqual([name for name, _, _ in listener.events()], ["gap", "message"])
        listener = self.node.ask("?channel=news.a&since=7-another")
        self.assertEqual(listener.events(), [("gap", "", {"channel": "news.a"})])

    def test_last_replays_newest_unless_resuming(self) -> None:
        """``last`` gives the newest first; not after a break, when the id says more."""
        ann = self.node.guest()
        for number in range(5):
            ann.send(kinds.PUBLISH, "kept.a", number)
        listener = self.node.ask("?channel=kept.a&last=2")
        found = listener.events()
        self.assertEqual([data["body"] for _, _, data in found], [3, 4])
        back = self.node.ask("?channel=kept.a&last=2", Last_Event_ID=found[-1][1])
        self.assertEqual(back.events(), [])

    def test_retained_starts_with_last_values(self) -> None:
        """``retained`` begins with the last value of each channel, also of those that match a pattern."""
        ann = self.node.guest()
        for name in ("room.1", "room.2", "news.a"):
            ann.send(kinds.PUBLISH, name, name, flags=kinds.RETAINED)
        for query, wanted in (("room.*", ["room.1", "room.2"]), ("news.a", ["news.a"])):
            found = self.node.ask(f"?channel={query}&retained=true").events()
            self.assertEqual([data["channel"] for _, _, data in found if data["retained"]], wanted)
            self.assertEqual(self.node.ask(f"?channel={query}").events(), [])

    def test_idle_stream_gets_comment_heartbeat(self) -> None:
        """In silence a comment goes out; nobody is sent away for not answering."""
        listener = self.node.ask("?channel=news.a")
        listener.heard()
        self.node.core.pass_time(200)
        self.node.door.turn()
        beats = listener.heard()
        self.assertGreaterEqual(beats.count(b":\n\n"), 5)
        self.assertEqual(beats.replace(b":\n\n", b""), b"")
        self.assertEqual(len(self.node.core.hub.sessions), 1)

    def test_slow_reader_is_closed_and_recovers(self) -> None:
        """What waits for a client is bounded: it is ended, and comes back for what is kept."""
        self.node = EventsNode(slow=Slow(queue_bytes_max=10_000))
        listener = self.node.ask("?channel=kept.a")
        listener.heard()
        listener.transport.producer.pauseProducing()
        ann = self.node.guest()
        for _ in range(20):
            ann.send(kinds.PUBLISH, "kept.a", "x" * 1000)
        self.node.turn()
        self.assertEqual(len(self.node.core.hub.sessions), 1, "only ann is left")
        self.assertNotEqual(listener.transport.ended, "")

    def test_closed_stream_leaves_no_state(self) -> None:
        """An operator ends it with a word; a client that goes leaves nothing."""
        listener = self.node.ask("?channel=news.a")
        listener.heard()
        (session,) = self.node.core.hub.sessions.values()
        session.close(kinds.KICKED, "enough")
        ((name, _, data),) = listener.events()
        self.assertEqual((name, data["reason"], data["reconnect"], data["text"]), ("end", "kicked", False, "enough"))
        listener = self.node.ask("?channel=news.a")
        listener.heard()
        list(self.node.core.gate.connections)[-1].close(kinds.DRAIN, "", 700)
        self.assertIn(b"retry: 700\n", listener.heard())
        self.node.ask("?channel=news.a").transport.lose()
        self.assertEqual(self.node.core.hub.sessions, {})
        for transport in self.node.door.transports:
            transport.lose()
        self.assertEqual(
            (self.node.door.listener_context.open, self.node.door.listener_context.addresses.counts), (0, {})
        )


class OtherForms(SynchronousTestCase):
    """Lines, and one answer at a time."""

    def setUp(self) -> None:
        self.node = EventsNode()

    def test_json_lines_carry_resume_id(self) -> None:
        """Each event is a line, with the id to go on from; so is what is told about the stream."""
        listener = self.node.ask("?channel=kept.a&channel=news.a", Accept="application/x-ndjson")
        ann = self.node.guest()
        ann.send(kinds.PUBLISH, "kept.a", [1])
        ann.send(kinds.PUBLISH, "news.a", [2])
        begun, kept, news = listener.lines()
        self.assertIn(b"Content-Type: application/x-ndjson\r\n", listener.head)
        self.assertEqual((begun["event"], kept["body"], news["body"]), ("position", [1], [2]))
        self.assertNotIn("id", news)
        ann.send(kinds.PUBLISH, "kept.a", [3])
        back = self.node.ask(f"?channel=kept.a&channel=news.a&format=lines&since={kept['id']}")
        self.assertEqual([each.get("body") for each in back.lines()], [None, [3]])

    def test_long_poll_waits_and_resumes(self) -> None:
        """The answer waits for the first event; the next request gets what came meanwhile, on the same connection."""
        listener = self.node.ask("?channel=kept.a&format=poll")
        self.node.turn()
        self.assertEqual(listener.transport.take(), b"")
        ann = self.node.guest()
        ann.send(kinds.PUBLISH, "kept.a", 1)
        ann.send(kinds.PUBLISH, "kept.a", 2)
        first = self.read(listener)
        self.assertEqual([each["body"] for each in first["events"]], [1, 2])
        ann.send(kinds.PUBLISH, "kept.a", 3)
        listener.ask(f"?channel=kept.a&format=poll&since={first['next']}")
        second = self.read(listener)
        self.assertEqual([each["body"] for each in second["events"]], [3])
        listener.ask(f"?channel=kept.a&format=poll&wait_s=1&since={second['next']}")
        self.node.door.pass_time(1.2)
        self.assertEqual(self.read(listener), {"events": [], "next": second["next"]})
        self.assertEqual(len(self.node.core.hub.sessions), 1, "only ann is left")
        listener.ask("?channel=kept.a&format=poll")
        listener.transport.lose()
        self.assertEqual(len(self.node.core.hub.sessions), 1)
        self.assertEqual(
            (self.node.door.listener_context.open, self.node.door.listener_context.addresses.counts), (0, {})
        )

    def test_polls_count_against_proxied_client(self) -> None:
        """Each counts as a connection of the client that the proxy names."""
        node = EventsNode(proxies=Proxies(trusted=("10.0.0.1",)), limits=Limits(connections_per_address_max=1))
        proxy = IPv4Address("TCP", "10.0.0.1", 5)
        polls = [
            node.ask("?channel=kept.a&format=poll", proxy, X_Forwarded_For=f"203.0.113.{each}") for each in (1, 1, 2)
        ]
        node.turn()
        self.assertEqual([poll.transport.take().split(b" ")[1:2] for poll in polls], [[], [b"429"], []])

    def test_early_poll_response_keeps_position(self) -> None:
        """An answer that cannot wait for a slow store still says where the client was."""
        node = EventsNode()
        poll = node.ask("?channel=durable.a&format=poll&wait_s=0.1&since=7-abc")
        node.door.pass_time(0.3)
        self.assertEqual(self.read(poll), {"events": [], "next": "7-abc"})

    def test_large_poll_loses_and_repeats_nothing(self) -> None:
        """More than is written at once, in the middle of deliveries to others: nothing is lost or said twice."""
        polls = [self.node.ask("?channel=kept.a&format=poll") for _ in range(3)]
        self.node.turn()
        ann = self.node.guest()
        for number in range(5):
            ann.send(kinds.PUBLISH, "kept.a", str(number) * 40_000)
        for poll in polls:
            found = self.read(poll)
            poll.ask(f"?channel=kept.a&format=poll&wait_s=0&since={found['next']}")
            self.node.door.pass_time(0.2)
            rest = self.read(poll)["events"]
            self.assertEqual([each["body"][0] for each in found["events"] + rest], list("01234"))
        self.assertEqual(self.flushLoggedErrors(), [])

    def read(self, listener: Listener) -> Json:
        """A whole answer."""
        answer = listener.answer()
        self.assertEqual((answer.status, answer.headers[b"content-type"]), (200, b"application/json"))
        found: Json = json.loads(answer.body)
        return found


class Requests(SynchronousTestCase):
    """What is asked wrongly, and by whom."""

    def setUp(self) -> None:
        self.node = EventsNode()

    def test_bad_requests_get_helpful_errors(self) -> None:
        """Each has a sentence that helps."""
        many = "?" + "&".join(f"channel=news.{number}" for number in range(51))
        for query, status, word in (
            ("", 422, "channel is required"),
            ("?chanel=a", 422, "did you mean channel"),
            ("?channel=a&sinse=1", 422, "mean since"),
            ("?channel=news.a&format=xml", 422, "events, lines or poll"),
            ("?channel=news.a&last=x", 422, "non-negative number"),
            ("?channel=news.a&last=nan", 422, "non-negative number"),
            ("?channel=news.a&since=x", 422, "17-9f3a"),
            ("?channel=news.a&since=1-a,2-b", 422, "more channels"),
            ("?channel=news.a&since=1-a&since=2-a", 422, "once"),
            (many, 422, "http.event_channels_max"),
            ("?channel=news.a&retained=maybe", 422, "true or false"),
            ("?channel=%ff", 400, "cannot be read"),
            ("?channel=a%00b", 422, "name"),
            ("?channel=$sys", 403, "$"),
            ("?channel=room.*&since=1-a", 409, "pattern"),
        ):
            found, sentence = self.node.ask(query).problem()
            self.assertEqual(found, status, (query, sentence))
            self.assertIn(word, sentence, query)
        self.assertEqual(self.node.core.hub.sessions, {})

    @given(st.lists(st.tuples(st.sampled_from((*FIELDS, "x")), st.text(max_size=8) | st.sampled_from(SEEDS))))
    @runs(150)
    def test_garbage_causes_no_internal_error(self, fields: list[tuple[str, str]]) -> None:
        """Whatever is asked, there is a stream or an error with a sentence, and none of our own."""
        node = EventsNode()
        listener = node.ask("?" + urlencode([("channel", "news.a"), *fields]))
        node.core.pass_time(1.5)
        node.door.pass_time(30)
        data = listener.transport.take()
        self.assertRegex(data, rb"^HTTP/1.1 (200|4..) ")
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_denied_channel_is_http_error(self) -> None:
        """A channel that the client may not have is an HTTP error, whatever else it asks for; so is a bad token."""
        for query in ("?channel=secret.a", "?channel=kept.a&channel=secret.a", "?channel=secret.a&format=poll"):
            status, sentence = self.node.ask(query).problem()
            self.assertEqual(status, 403, sentence)
            self.assertIn("secret.a", sentence)

        def identify(*_: object) -> Identity:
            raise Declined("the token has expired")

        self.node.core.identify = identify
        for query in ("?channel=news.a", "?channel=news.a&format=poll"):
            self.assertEqual(self.node.ask(query).problem(), (401, "the token has expired"))
        self.assertEqual(self.node.core.hub.sessions, {})

    def test_api_key_limits_channels(self) -> None:
        """A key that may read hears what its names allow; another is refused; a token is looked at as a client's."""
        bearer = {"Authorization": f"Bearer {READER}"}
        listener = self.node.ask("?channel=news.a", CLIENT, **bearer)
        self.assertEqual(listener.heard(), b":\n\n")
        self.assertEqual(self.node.ask("?channel=room.a", CLIENT, **bearer).problem()[0], 403)
        status, sentence = self.node.ask("?channel=news.a", Authorization=f"Bearer {WRITER}").problem()
        self.assertEqual(status, 403)
        self.assertIn("key writer may not read", sentence)
        wrong = self.node.ask("?channel=news.a", Authorization="Bearer relay_wrong")
        self.node.core.pass_time(1.5)
        self.assertEqual(wrong.problem()[0], 401)
        tokens = []

        def identify(hello: object, peer: object) -> Identity:
            tokens.append(hello.token)  # type: ignore[attr-defined]
            return Identity("joe", "default", Permissions(self.node.core.permit), "jwt")

        self.node.core.identify = identify
        self.node.ask("?channel=news.a", Authorization="Bearer a.b.c")
        self.node.ask("?channel=news.a")
        self.assertEqual(tokens, ["a.b.c", ""])

    def test_ticket_in_url_works_once(self) -> None:
        """What a page cannot send as a header it puts into the address: once."""
        caller = self.node.keys._callers_by_source[KEYS[0].hash.encode()]
        ticket = self.node.keys.issue(caller, 30.0, once=True)
        self.assertEqual(self.node.ask(f"?channel=news.a&ticket={ticket}", CLIENT).heard(), b":\n\n")
        again = self.node.ask(f"?channel=news.a&ticket={ticket}", CLIENT)
        self.node.core.pass_time(1.5)
        self.assertEqual(again.problem()[0], 401)

    def test_local_program_can_read_all_channels(self) -> None:
        """With ``api.this_machine: read`` a program here may hear all; others are clients."""
        self.node = EventsNode(Api(this_machine="read"))
        self.assertEqual(self.node.ask("?channel=secret.a").heard(), b":\n\n")
        self.assertEqual(self.node.ask("?channel=secret.a", CLIENT).problem()[0], 403)

    def test_allowed_origins_may_listen(self) -> None:
        """Pages that may open a WebSocket may listen, and are told so before they ask."""
        page = "https://shop.example"
        status, sentence = self.node.ask("?channel=news.a", Origin=page).problem()
        self.assertEqual(status, 403)
        self.assertIn("websocket.origins", sentence)
        self.node = EventsNode(websocket=WebSocket(origins=(page,)))
        asked = self.node.ask("", method="OPTIONS", Origin=page, Access_Control_Request_Headers="authorization")
        answer = asked.answer()
        self.assertEqual((answer.status, answer.headers[b"access-control-allow-headers"]), (204, b"authorization"))
        listener = self.node.ask("?channel=news.a", Origin=page)
        listener.heard()
        self.assertIn(b"Access-Control-Allow-Origin: https://shop.example\r\n", listener.head)
        refused = self.node.ask("?channel=secret.a", Origin=page).answer()
        self.assertEqual((refused.status, refused.headers[b"access-control-allow-origin"]), (403, page.encode()))

    def test_head_works_and_channels_are_limited(self) -> None:
        """HEAD gets the head; the number of channels is the listener's."""
        self.node = EventsNode(http=Http(event_channels_max=1))
        self.assertEqual(self.node.ask("?channel=news.a&channel=news.b").problem()[0], 422)
        listener = self.node.ask("?channel=news.a", method="HEAD")
        self.assertEqual(listener.heard(), b"")
        self.assertTrue(listener.head.startswith(b"HTTP/1.1 200 "))
        self.assertEqual(self.node.core.hub.sessions, {})
