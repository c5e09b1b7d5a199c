"""Tests that the Centrifugo API accepts requests in the forms that back-end libraries write."""

from __future__ import annotations

import json

from relay.compat.centrifuge import api
from relay.config import Api, Config, Limits
from relay.config._centrifuge_namespace import CentrifugeNamespace
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.http import HttpConversation
from relay.wire import kinds


class RequestTests(ApiCase):
    def post(self, path, body, namespaces=()):
        self.use(Api(keys=(key("k", role="operate"),)))
        routes = api.CentrifugoApi(
            self.dispatcher,
            self.core.router.presence.user_counter,
            self.api.keys,
            2**21,
            self.core.hub.unix_time,
            lambda: namespaces,
        ).routes()
        head = f"POST {path} HTTP/1.1\r\nHost: x\r\nX-API-Key: k\r\nContent-Length: {len(body)}\r\n\r\n"
        (answer,) = HttpConversation(*routes, wheel=self.core.hub.wheel).ask((head + body).encode())
        self.assertEqual(answer.status, 200, answer.body)
        return json.loads(answer.body)

    def test_unknown_namespace_is_rejected(self):
        reply = self.post("/api/publish", '{"channel": "typo:1", "data": 1}', [CentrifugeNamespace(name="a")])
        self.assertEqual(reply["error"]["code"], 102)

    def test_broadcast_continues_after_an_unknown_namespace(self):
        reply = self.post("/api/broadcast", '{"channels": ["b:1", "a:1"], "data": 1}', [CentrifugeNamespace(name="a")])
        unknown, known = reply["result"]["responses"]
        self.assertEqual((unknown["error"]["code"], known), (102, {"result": {}}))

    def test_presence_stats_counts_users_beyond_the_member_list(self):
        self.core.hub.reconfigure(Config(limits=Limits(presence_list_max=2)))
        for user in "aabc":
            self.core.connect(user).send(kinds.SUBSCRIBE, "chat.1")
        reply = self.post("/api/presence_stats", '{"channel": "chat:1"}')
        self.assertEqual(reply, {"result": {"num_clients": 4, "num_users": 3}})

    def test_skip_history(self):
        self.post("/api/publish", '{"channel": "kept:1", "data": 1, "skip_history": true}')
        reply = self.post("/api/publish", '{"channel": "kept:1", "data": 1}')
        self.assertEqual(reply["result"]["offset"], 1)

    def test_empty_values_of_php_go_and_python(self):
        for path, body in (
            ("/api/channels", "[]"),
            ("/api/channels/", "null"),
            ("/api/channels", '{"pattern": null}'),
            ("/api", '{"method": "channels", "params": []}'),
            ("/api/", '{"method": "channels", "params": null}'),
        ):
            self.assertEqual(self.post(path, body), {"result": {"channels": {}}}, (path, body))
        body = '{"channel": "a", "data": [], "tags": [], "b64data": null, "idempotency_key": null}'
        self.assertIn("result", self.post("/api/publish", body))

    def test_list_of_commands(self):
        replies = self.post("/api", '[{"method": "channels", "params": {}}, {"method": "stats", "params": {}}]')
        self.assertEqual([list(reply) for reply in replies], [["result"], ["error"]])

    def test_batch_with_unused_methods(self):
        replies = self.post("/api/batch", '{"commands": [{"publish": null, "channels": []}], "parallel": null}')
        self.assertEqual(replies, {"replies": [{"channels": {"channels": {}}}]})

    def test_gocent_disconnect(self):
        params = api._decode_params(b'{"user": "a", "Disconnect": null, "ClientWhitelist": null}')
        self.assertEqual(params, api.ApiParams(user="a"))
        params = api._decode_params(b'{"Disconnect": {"code": 4000, "reconnect": false}, "ClientWhitelist": ["c"]}')
        self.assertEqual((params.disconnect.code, params.whitelist), (4000, ("c",)))

    def test_numeric_ids_and_sessions(self):
        params = api._decode_params(
            b'{"user": 0, "client": "", "session": "s", "tags": {"n": 1}, "limit": -1, "data": 1.10}'
        )
        self.assertEqual((params.user, params.client, params.tags, params.limit), ("0", "s", {"n": "1"}, -1))
        self.assertEqual(bytes(params.data), b"1.10")
