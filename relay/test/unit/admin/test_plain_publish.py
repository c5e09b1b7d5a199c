"""Tests that a connection's later publications, which take a shortcut, are treated exactly like its first."""

import gzip

from twisted.logger import capturedLogs, formatEvent

from relay.compat.centrifuge.api import CentrifugoApi
from relay.config import Api
from relay.errors import Full
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.http import HttpConversation
from relay.wire import kinds

PLAIN = b'{"channel": "news", "body": 1}'
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class ShortcutTestCase(ApiCase):
    """Serves relay's and Centrifugo's API, and counts the operations that take the general path."""

    def setUp(self):
        super().setUp()
        self.subscriber = self.core.connect("ann")
        self.subscriber.send(kinds.SUBSCRIBE, "**")
        self.general_count = 0
        execute = self.dispatcher.execute

        def count_and_execute(*arguments):
            self.general_count += 1
            return execute(*arguments)

        self.dispatcher.execute = count_and_execute
        self.use(Api(this_machine="publish", keys=(key("all", role="publish"), key("few", names=("news",)))))

    def use(self, config):
        super().use(config)
        centrifugo = CentrifugoApi(
            self.dispatcher,
            self.core.router.presence.user_counter,
            self.api.keys,
            config.request_bytes_max,
            self.core.hub.unix_time,
        )
        self.talk = HttpConversation(
            *self.api.routes(), *centrifugo.routes(), client=self.talk.connection.client, wheel=self.core.hub.wheel
        )

    def encode(self, path, body, **headers):
        fields = {"Host": "localhost", "Content-Length": len(body), **headers}
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in fields.items())
        return f"POST /api/{path} HTTP/1.1\r\n{lines}\r\n".encode() + body

    def post(self, path, body, **headers):
        self.talk.transport.feed(self.encode(path, body, **headers))
        self.core.store()
        (response,) = self.talk.ask(b"")
        return response

    def events(self):
        return [(event.name, event.body, event.codec, event.fields) for event in self.subscriber.receive(kinds.EVENT)]


class TracedPublicationTests(ShortcutTestCase):
    def test_idempotency_key_still_applies(self):
        body = b'{"channel": "kept.news", "body": 1, "idempotency_key": "k"}'
        for _ in range(2):
            self.post("v1/publish", body, traceparent=TRACEPARENT)
        self.assertEqual(len(self.events()), 1)


class EquivalenceTests(ShortcutTestCase):
    def assert_same_twice(self, path, body, *, takes_shortcut, **headers):
        results = []
        self.use(Api(this_machine="publish", keys=(key("few", names=("news",)),)))
        for _ in range(2):
            general_count = self.general_count
            response = self.post(path, body, **headers)
            del response.headers[b"date"]
            results.append((response.status, response.headers, response.body, self.events()))
        self.assertEqual(results[0], results[1])
        if takes_shortcut:
            self.assertEqual(self.general_count, general_count)

    def test_usual_requests(self):
        for path, body in (
            ("v1/publish", '{"channel": "news", "body": { "a" : [1.0, "\\u00e9", "é"] }}'),
            ("v1/publish", '{"channel": "news", "body": null, "idempotency_key": "k"}'),
            ("v1/publish/news", '{ "a" : 1 }'),
            ("publish", '{"channel": "news:today", "data": { "a" : 1 }}'),
        ):
            self.assert_same_twice(path, body.encode(), takes_shortcut=True)
            self.assert_same_twice(path, body.encode(), takes_shortcut=True, traceparent=TRACEPARENT)

    def test_denied_channels(self):
        for path, body in (
            ("v1/publish", b'{"channel": "secret", "body": 1}'),
            ("v1/publish/secret", b"1"),
            ("publish", b'{"channel": "secret", "data": 1}'),
        ):
            self.assert_same_twice(path, body, takes_shortcut=True, Authorization="Bearer few")
            self.assertEqual(self.events(), [])

    def test_field_in_the_query(self):
        self.assert_same_twice("v1/publish?realm=acme", PLAIN, takes_shortcut=False)

    def test_centrifugo_error_as_a_status(self):
        body = b'{"channel": "secret", "data": 1}'
        self.assert_same_twice(
            "publish", body, takes_shortcut=True, X_API_Key="few", X_Centrifugo_Error_Mode="transport"
        )

    def test_unusual_requests(self):
        for path, body in (
            ("v1/publish", b'{"channel": "news", "text": "a", "tags": {"a": "b"}}'),
            ("v1/publish", b'{"channel": "news"}'),
            ("v1/publish", b'{"channel": "a b", "body": 1}'),
            ("v1/publish", b'{"channel": "$admin", "body": 1}'),
            ("v1/publish", b'{"channel": "news", "body": "\xff"}'),
            ("v1/publish", b"{"),
            ("v1/publish/news", b"text"),
            ("v1/publish/news", b'"\xff"'),
            ("v1/publish/news?metadata=1", b"1"),
            ("v1/publish/a.*", b"1"),
            ("publish", b'{"channel": "", "data": 1}'),
            ("broadcast", b'{"channel": "news", "data": 1}'),
        ):
            self.assert_same_twice(path, body, takes_shortcut=False)

    def test_other_content_types(self):
        self.assert_same_twice("v1/publish/news", b"1", takes_shortcut=False, Content_Type="text/plain")
        self.assert_same_twice("v1/publish", PLAIN, takes_shortcut=False, Content_Type="application/msgpack")
        self.assert_same_twice("v1/publish", gzip.compress(PLAIN), takes_shortcut=False, Content_Encoding="gzip")
        self.assert_same_twice("v1/publish", PLAIN, takes_shortcut=False, Content_Encoding="gzip")

    def test_failure_of_the_store(self):
        self.core.durable.failing = Full("the disk is full")
        self.assert_same_twice("v1/publish", b'{"channel": "durable.a", "body": 1}', takes_shortcut=True)
        self.assert_same_twice("publish", b'{"channel": "durable:a", "data": 1}', takes_shortcut=True)


class ConnectionTests(ShortcutTestCase):
    def test_pipelined_requests_wait_for_a_stored_one(self):
        self.post("v1/publish", PLAIN)
        self.talk.transport.feed(self.encode("v1/publish/durable.a", b"1") + self.encode("v1/publish/news", b"2"))
        self.core.store()
        first, second = self.talk.ask(b"")
        self.assertIn(b'"offset":1', first.body)
        self.assertEqual(second.body, b'{"reached":1}\n')
        self.assertEqual([name for name, *_ in self.events()], ["news", "durable.a", "news"])

    def test_body_that_arrives_in_pieces(self):
        self.post("v1/publish", PLAIN)
        (response,) = self.talk.ask(self.encode("v1/publish/news", b"123456"), step=3)
        self.assertEqual(response.status, 200)
        self.assertEqual(self.events()[-1][1], b"123456")

    def test_oversized_body_is_refused(self):
        self.use(Api(this_machine="publish", request_bytes_max=2000))
        self.post("v1/publish", PLAIN)
        self.assertEqual(self.post("v1/publish/news", b"1" * 2001).status, 413)

    def test_connection_close_is_honoured(self):
        self.post("v1/publish", PLAIN)
        self.assertEqual(self.post("v1/publish", PLAIN, Connection="close").headers[b"connection"], b"close")

    def test_publication_is_audited(self):
        self.post("v1/publish", PLAIN, Authorization="Bearer all")
        self.core.pass_time(2)
        with capturedLogs() as events:
            self.post("v1/publish", PLAIN, Authorization="Bearer all")
        self.assertEqual(
            [formatEvent(event) for event in events], ['key all from 127.0.0.1: publish {"channel":"news"}: done']
        )


class CallerCacheTests(ShortcutTestCase):
    def test_request_id_and_channel_do_not_matter(self):
        for number in range(3):
            self.post(f"v1/publish/user.{number}", b"1", X_Request_Id=number)
        self.assertEqual(self.general_count, 1)

    def test_each_header_that_makes_a_client_remote_matters(self):
        for name, value in (
            ("Host", "example.org"),
            ("Origin", "https://example.org"),
            ("Referer", "https://example.org/"),
            ("Sec-Fetch-Site", "cross-site"),
            ("Via", "1.1 proxy"),
            ("X-Forwarded-Proto", "https"),
        ):
            self.assertEqual(self.post("v1/publish", PLAIN).status, 200)
            self.assertEqual(self.post("v1/publish", PLAIN, **{name: value}).status, 401, name)

    def test_user_agent_matters(self):
        self.assertEqual(self.post("v1/publish", PLAIN, Host="0.0.0.0").status, 200)
        self.assertEqual(self.post("v1/publish", PLAIN, Host="0.0.0.0", User_Agent="Mozilla/5.0").status, 401)

    def test_content_type_matters(self):
        self.post("v1/publish/news", b"1")
        self.post("v1/publish/news", b"1", Content_Type="text/plain")
        self.assertEqual([codec for _, _, codec, _ in self.events()], [kinds.JSON, kinds.TEXT])

    def test_content_encoding_matters(self):
        self.post("v1/publish", PLAIN)
        self.assertEqual(self.post("v1/publish", gzip.compress(PLAIN), Content_Encoding="gzip").status, 200)

    def test_query_matters(self):
        self.post("publish", b'{"channel": "secret", "data": 1}')
        self.assertIn(b"error", self.post("publish?api_key=few", b'{"channel": "secret", "data": 1}').body)

    def test_each_key_keeps_its_own_channels(self):
        for _ in range(2):
            self.assertEqual(self.post("v1/publish/secret", b"1", Authorization="Bearer all").status, 200)
        for _ in range(2):
            self.assertEqual(self.post("v1/publish/secret", b"1", Authorization="Bearer few").status, 403)

    def test_each_centrifugo_key_keeps_its_own_channels(self):
        body = b'{"channel": "secret", "data": 1}'
        self.assertIn(b"result", self.post("publish", body, X_API_Key="all").body)
        self.assertIn(b"error", self.post("publish", body, X_API_Key="few").body)

    def test_centrifugo_key_is_not_accepted_by_the_other_api(self):
        headers = {"X_API_Key": "all", "Host": "example.org"}
        self.assertEqual(self.post("publish", b'{"channel": "news", "data": 1}', **headers).status, 200)
        self.assertEqual(self.post("v1/publish", PLAIN, **headers).status, 401)

    def test_key_without_the_permission_is_refused_each_time(self):
        self.use(Api(keys=(key("reader", role="read"),)))
        for _ in range(2):
            self.assertEqual(self.post("v1/publish", PLAIN, Authorization="Bearer reader").status, 403)

    def test_changed_key_takes_effect_at_once(self):
        for path, body in (("v1/publish/secret", b"1"), ("publish", b'{"channel": "secret", "data": 1}')):
            self.api.keys.configure(Api(keys=(key("all", role="publish"),)))
            self.post(path, body, Authorization="Bearer all")
            self.assertEqual(len(self.events()), 1)
            self.api.keys.configure(Api(keys=(key("all", role="read"),)))
            self.post(path, body, Authorization="Bearer all")
            self.assertEqual(self.events(), [])
