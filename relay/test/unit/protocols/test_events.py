"""Tests for ``/events``, which streams channels over HTTP to clients without an SDK."""

from __future__ import annotations

import json
from urllib.parse import urlencode

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.config import Http, Limits, Proxies, Slow, WebSocket
from relay.config._procedures import UriRule
from relay.config.api import Api, ApiKey
from relay.config.auth import Auth, Procedures, Role
from relay.core.auth.dynamic import install_authorizer
from relay.core.auth.grant import Declined
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.protocols.http.events import FIELDS
from relay.test.support.fixtures.events import KEYS, READER, WRITER, EventsClient, EventsNode, Json
from relay.test.support.fixtures.listener import CLIENT
from relay.test.support.strategies import runs
from relay.wire import kinds

SEEDS = ("kept.a", "room.*", "poll", "lines", "1-a", "1-a,,2-b", "0", "1e9", "-1", "true", "relay_x", "\x00", "é")


class ServerSentEventTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = EventsNode()

    def test_gap_of_the_node_is_reported_for_each_channel(self) -> None:
        listener = self.node.ask("?channel=news.a&channel=room.*")
        (session,) = self.node.core.hub.sessions.values()
        session.report_gap()
        self.assertEqual(listener.events(), [("gap", "", {"channel": name}) for name in ("news.a", "room.*")])

    def test_one_stream_carries_channels_and_patterns(self) -> None:
        listener = self.node.ask("?channel=news.a&channel=room.*")
        self.assertEqual(listener.receive(), b":\n\n")
        self.assertIn(b"Content-Type: text/event-stream\r\n", listener.head)
        self.assertIn(b"Connection: close", listener.head)

        ann = self.node.connect()
        ann.send(kinds.PUBLISH, "news.a", {"text": "é\n"})
        ann.send(kinds.PUBLISH, "room.1", b"hi\r\nid: 7", codec=kinds.TEXT)
        ann.send(kinds.PUBLISH, "room.2", b"\xff")
        ann.send(kinds.PUBLISH, "news.b", "not asked for")

        session = ann.connection.session.id
        publisher = {"user": "ann", "session": session}
        self.assertEqual(
            [(name, data) for name, _, data in listener.events()],
            [
                ("message", {"channel": "news.a", "body": {"text": "é\n"}, **publisher}),
                ("message", {"channel": "room.1", "text": "hi\r\nid: 7", **publisher}),
                ("message", {"channel": "room.2", "data": "/w==", "codec": "raw", **publisher}),
            ],
        )

    def test_last_event_id_recovers_missed_events(self) -> None:
        ann = self.node.connect()
        listener = self.node.ask("?channel=kept.a&channel=room.*&channel=kept.b")
        listener.receive()
        for number, name in enumerate(("kept.a", "kept.b", "kept.a")):
            ann.send(kinds.PUBLISH, name, number)
        *_, (_, last, data) = listener.events()
        self.assertEqual((data["body"], last.count(",")), (2, 2))

        listener.transport.lose()
        for number, name in enumerate(("kept.b", "kept.a"), 3):
            ann.send(kinds.PUBLISH, name, number)
        resumed = self.node.ask("?channel=kept.a&channel=room.*&channel=kept.b", Last_Event_ID=last)
        self.assertEqual(sorted(data["body"] for _, _, data in resumed.events()), [3, 4])

        ann.send(kinds.PUBLISH, "kept.b", 5)
        ((_, _, data),) = resumed.events()
        self.assertEqual((data["body"], data["offset"]), (5, 3))

    def test_clients_of_one_channel_get_their_own_ids_and_formats(self) -> None:
        ann = self.node.connect()
        epoch = ann.reply_to(ann.send(kinds.PUBLISH, "kept.a", "first")).get(kinds.EPOCH)
        one_channel = self.node.ask("?channel=kept.a")
        two_channels = self.node.ask("?channel=news.a&channel=kept.a")
        json_lines = self.node.ask("?channel=kept.a&format=lines")
        for listener in (one_channel, two_channels, json_lines):
            listener.receive()

        ann.send(kinds.PUBLISH, "kept.a", "second")

        self.assertEqual([event_id for _, event_id, _ in one_channel.events()], [f"2-{epoch}"])
        self.assertEqual([event_id for _, event_id, _ in two_channels.events()], [f",2-{epoch}"])
        self.assertEqual([line["id"] for line in json_lines.lines()], [f"2-{epoch}"])

    def test_place_before_the_first_event(self) -> None:
        """The first ID lets a client resume even if it has received no events."""
        ann = self.node.connect()
        ann.send(kinds.PUBLISH, "kept.a", 1)
        listener = self.node.ask("?channel=kept.a")
        first = listener.receive()
        self.assertEqual(first, b'id: 1-e1\nevent: position\ndata: {"id":"1-e1"}\n\n')

        ann.send(kinds.PUBLISH, "kept.a", 2)
        resumed = self.node.ask("?channel=kept.a", Last_Event_ID="1-e1")
        self.assertEqual([data["body"] for _, _, data in resumed.events()], [2])

    def test_gap_is_reported_before_new_events(self) -> None:
        ann = self.node.connect()
        ann.send(kinds.PUBLISH, "kept.a", 1)
        for position in ("7-another", "1-another"):
            listener = self.node.ask("?channel=kept.a&channel=news.a", Last_Event_ID=position)
            ann.send(kinds.PUBLISH, "kept.a", 2)
            self.assertEqual([name for name, _, _ in listener.events()], ["gap", "message"])

        listener = self.node.ask("?channel=news.a&since=7-another")
        self.assertEqual(listener.events(), [("gap", "", {"channel": "news.a"})])

    def test_last_replays_newest_unless_resuming(self) -> None:
        ann = self.node.connect()
        for number in range(5):
            ann.send(kinds.PUBLISH, "kept.a", number)
        listener = self.node.ask("?channel=kept.a&last=2")
        events = listener.events()
        self.assertEqual([data["body"] for _, _, data in events], [3, 4])
        resumed = self.node.ask("?channel=kept.a&last=2", Last_Event_ID=events[-1][1])
        self.assertEqual(resumed.events(), [])

    def test_retained_starts_with_last_values(self) -> None:
        ann = self.node.connect()
        for name in ("room.1", "room.2", "news.a"):
            ann.send(kinds.PUBLISH, name, name, flags=kinds.RETAINED)
        for query, expected in (("room.*", ["room.1", "room.2"]), ("news.a", ["news.a"])):
            events = self.node.ask(f"?channel={query}&retained=true").events()
            self.assertEqual([data["channel"] for _, _, data in events if data["retained"]], expected)
            self.assertEqual(self.node.ask(f"?channel={query}").events(), [])

    def test_idle_stream_gets_comment_heartbeat(self) -> None:
        listener = self.node.ask("?channel=news.a")
        listener.receive()
        self.node.core.pass_time(200)
        self.node.door.turn()
        beats = listener.receive()
        self.assertGreaterEqual(beats.count(b":\n\n"), 5)
        self.assertEqual(beats.replace(b":\n\n", b""), b"")
        self.assertEqual(len(self.node.core.hub.sessions), 1)

    def test_slow_reader_is_closed_and_recovers(self) -> None:
        self.node = EventsNode(slow=Slow(queue_bytes_max=10_000))
        listener = self.node.ask("?channel=kept.a")
        listener.receive()
        listener.transport.producer.pauseProducing()
        ann = self.node.connect()
        for _ in range(20):
            ann.send(kinds.PUBLISH, "kept.a", "x" * 1000)
        self.node.turn()
        self.assertEqual(len(self.node.core.hub.sessions), 1, "only ann is left")
        self.assertNotEqual(listener.transport.ended, "")

    def test_closed_stream_leaves_no_state(self) -> None:
        listener = self.node.ask("?channel=news.a")
        listener.receive()
        (session,) = self.node.core.hub.sessions.values()
        session.close(kinds.KICKED, "enough")
        ((name, _, data),) = listener.events()
        self.assertEqual((name, data["reason"], data["reconnect"], data["text"]), ("end", "kicked", False, "enough"))

        listener = self.node.ask("?channel=news.a")
        listener.receive()
        list(self.node.core.gate.connections)[-1].close(kinds.DRAIN, "", 700)
        self.assertIn(b"retry: 700\n", listener.receive())

        self.node.ask("?channel=news.a").transport.lose()
        self.assertEqual(self.node.core.hub.sessions, {})
        for transport in self.node.door.transports:
            transport.lose()
        self.assertEqual(
            (self.node.door.listener_context.open, self.node.door.listener_context.addresses.counts), (0, {})
        )


class OtherFormatTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = EventsNode()

    def test_json_lines_carry_resume_id(self) -> None:
        listener = self.node.ask("?channel=kept.a&channel=news.a", Accept="application/x-ndjson")
        ann = self.node.connect()
        ann.send(kinds.PUBLISH, "kept.a", [1])
        ann.send(kinds.PUBLISH, "news.a", [2])
        position, kept, news = listener.lines()
        self.assertIn(b"Content-Type: application/x-ndjson\r\n", listener.head)
        self.assertEqual((position["event"], kept["body"], news["body"]), ("position", [1], [2]))
        self.assertNotIn("id", news)

        ann.send(kinds.PUBLISH, "kept.a", [3])
        resumed = self.node.ask(f"?channel=kept.a&channel=news.a&format=lines&since={kept['id']}")
        self.assertEqual([event.get("body") for event in resumed.lines()], [None, [3]])

    def test_long_poll_waits_and_resumes(self) -> None:
        listener = self.node.ask("?channel=kept.a&format=poll")
        self.node.turn()
        self.assertEqual(listener.transport.take(), b"")

        ann = self.node.connect()
        ann.send(kinds.PUBLISH, "kept.a", 1)
        ann.send(kinds.PUBLISH, "kept.a", 2)
        first = self.poll_response(listener)
        self.assertEqual([event["body"] for event in first["events"]], [1, 2])

        ann.send(kinds.PUBLISH, "kept.a", 3)
        listener.ask(f"?channel=kept.a&format=poll&since={first['next']}")
        second = self.poll_response(listener)
        self.assertEqual([event["body"] for event in second["events"]], [3])

        listener.ask(f"?channel=kept.a&format=poll&wait_s=1&since={second['next']}")
        self.node.door.pass_time(1.2)
        self.assertEqual(self.poll_response(listener), {"events": [], "next": second["next"]})
        self.assertEqual(len(self.node.core.hub.sessions), 1, "only ann is left")

        listener.ask("?channel=kept.a&format=poll")
        listener.transport.lose()
        self.assertEqual(len(self.node.core.hub.sessions), 1)
        self.assertEqual(
            (self.node.door.listener_context.open, self.node.door.listener_context.addresses.counts), (0, {})
        )

    def test_polls_count_against_proxied_client(self) -> None:
        node = EventsNode(proxies=Proxies(trusted=("10.0.0.1",)), limits=Limits(connections_per_address_max=1))
        proxy = IPv4Address("TCP", "10.0.0.1", 5)
        polls = [
            node.ask("?channel=kept.a&format=poll", proxy, X_Forwarded_For=f"203.0.113.{host}") for host in (1, 1, 2)
        ]
        node.turn()
        self.assertEqual([poll.transport.take().split(b" ")[1:2] for poll in polls], [[], [b"429"], []])

    def test_early_poll_response_keeps_position(self) -> None:
        """The poll times out before the slow store responds."""
        node = EventsNode()
        poll = node.ask("?channel=durable.a&format=poll&wait_s=0.1&since=7-abc")
        node.door.pass_time(0.3)
        self.assertEqual(self.poll_response(poll), {"events": [], "next": "7-abc"})

    def test_large_poll_loses_and_repeats_nothing(self) -> None:
        polls = [self.node.ask("?channel=kept.a&format=poll") for _ in range(3)]
        self.node.turn()
        ann = self.node.connect()
        for number in range(5):
            ann.send(kinds.PUBLISH, "kept.a", str(number) * 40_000)

        for poll in polls:
            result = self.poll_response(poll)
            poll.ask(f"?channel=kept.a&format=poll&wait_s=0&since={result['next']}")
            self.node.door.pass_time(0.2)
            rest = self.poll_response(poll)["events"]
            self.assertEqual([event["body"][0] for event in result["events"] + rest], list("01234"))
        self.assertEqual(self.flushLoggedErrors(), [])

    def poll_response(self, listener: EventsClient) -> Json:
        answer = listener.answer()
        self.assertEqual((answer.status, answer.headers[b"content-type"]), (200, b"application/json"))
        result: Json = json.loads(answer.body)
        return result


class RequestTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = EventsNode()

    def test_bad_requests_get_helpful_errors(self) -> None:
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
            actual_status, message = self.node.ask(query).problem()
            self.assertEqual(actual_status, status, (query, message))
            self.assertIn(word, message, query)
        self.assertEqual(self.node.core.hub.sessions, {})

    @given(st.lists(st.tuples(st.sampled_from((*FIELDS, "x")), st.text(max_size=8) | st.sampled_from(SEEDS))))
    @runs(150)
    def test_garbage_causes_no_internal_error(self, fields: list[tuple[str, str]]) -> None:
        node = EventsNode()
        listener = node.ask("?" + urlencode([("channel", "news.a"), *fields]))
        node.core.pass_time(1.5)
        node.door.pass_time(30)
        data = listener.transport.take()
        self.assertRegex(data, rb"^HTTP/1.1 (200|4..) ")
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_denied_channel_is_http_error(self) -> None:
        for query in ("?channel=secret.a", "?channel=kept.a&channel=secret.a", "?channel=secret.a&format=poll"):
            status, message = self.node.ask(query).problem()
            self.assertEqual(status, 403, message)
            self.assertIn("secret.a", message)

        def identify(*_: object) -> Identity:
            raise Declined("the token has expired")

        self.node.core.identify = identify
        for query in ("?channel=news.a", "?channel=news.a&format=poll"):
            self.assertEqual(self.node.ask(query).problem(), (401, "the token has expired"))
        self.assertEqual(self.node.core.hub.sessions, {})

    def stream_under_rules_for(self, role: str, authrole: str) -> EventsClient:
        """Ask for a channel with a key that has ``authrole``, while the rules of ``role`` allow nothing."""
        node = EventsNode(Api(keys=(ApiKey(name="reader", role="read", hash=hash_of(READER), authrole=authrole),)))
        hub = node.core.hub
        auth = Auth(procedures=Procedures(roles=(Role(name=role, rules=(UriRule(uri="", match="prefix"),)),)))
        hub.reconfigure(msgspec.structs.replace(hub.config, auth=auth))
        install_authorizer(hub, node.core.router)
        return node.ask("?channel=news.a", CLIENT, Authorization=f"Bearer {READER}")

    def test_rules_of_guests_do_not_apply_to_an_api_key(self) -> None:
        self.assertEqual(self.stream_under_rules_for("anonymous", authrole="").receive(), b":\n\n")

    def test_rules_of_its_authrole_apply_to_an_api_key(self) -> None:
        self.assertEqual(self.stream_under_rules_for("feed", authrole="feed").problem()[0], 403)

    def test_api_key_limits_channels(self) -> None:
        bearer = {"Authorization": f"Bearer {READER}"}
        listener = self.node.ask("?channel=news.a", CLIENT, **bearer)
        self.assertEqual(listener.receive(), b":\n\n")
        self.assertEqual(self.node.ask("?channel=room.a", CLIENT, **bearer).problem()[0], 403)

        status, message = self.node.ask("?channel=news.a", Authorization=f"Bearer {WRITER}").problem()
        self.assertEqual(status, 403)
        self.assertIn("key writer may not read", message)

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
        """A browser's EventSource cannot send an Authorization header."""
        caller = self.node.keys._callers_by_source[KEYS[0].hash.encode()]
        ticket = self.node.keys.issue_key(caller, 30.0, once=True)
        self.assertEqual(self.node.ask(f"?channel=news.a&ticket={ticket}", CLIENT).receive(), b":\n\n")
        again = self.node.ask(f"?channel=news.a&ticket={ticket}", CLIENT)
        self.node.core.pass_time(1.5)
        self.assertEqual(again.problem()[0], 401)

    def test_local_program_can_read_all_channels(self) -> None:
        self.node = EventsNode(Api(this_machine="read"))
        self.assertEqual(self.node.ask("?channel=secret.a").receive(), b":\n\n")
        self.assertEqual(self.node.ask("?channel=secret.a", CLIENT).problem()[0], 403)

    def test_allowed_origins_may_listen(self) -> None:
        page = "https://shop.example"
        status, message = self.node.ask("?channel=news.a", Origin=page).problem()
        self.assertEqual(status, 403)
        self.assertIn("websocket.origins", message)

        self.node = EventsNode(websocket=WebSocket(origins=(page,)))
        preflight = self.node.ask("", method="OPTIONS", Origin=page, Access_Control_Request_Headers="authorization")
        answer = preflight.answer()
        self.assertEqual((answer.status, answer.headers[b"access-control-allow-headers"]), (204, b"authorization"))

        listener = self.node.ask("?channel=news.a", Origin=page)
        listener.receive()
        self.assertIn(b"Access-Control-Allow-Origin: https://shop.example\r\n", listener.head)

        refused = self.node.ask("?channel=secret.a", Origin=page).answer()
        self.assertEqual((refused.status, refused.headers[b"access-control-allow-origin"]), (403, page.encode()))

    def test_head_works_and_channels_are_limited(self) -> None:
        self.node = EventsNode(http=Http(event_channels_max=1))
        self.assertEqual(self.node.ask("?channel=news.a&channel=news.b").problem()[0], 422)
        listener = self.node.ask("?channel=news.a", method="HEAD")
        self.assertEqual(listener.receive(), b"")
        self.assertTrue(listener.head.startswith(b"HTTP/1.1 200 "))
        self.assertEqual(self.node.core.hub.sessions, {})
