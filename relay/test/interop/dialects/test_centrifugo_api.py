"""Tests for the Centrifugo HTTP API, using its back-end libraries against a real node."""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import os
import random
import subprocess
import time
import urllib.error
import urllib.request
from http.client import HTTPResponse
from typing import Any

import cent
import jwt
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import ApiKeyAuthenticator, hash_of
from relay.admin.handlers.sessions import SessionOperations
from relay.admin.schema.catalog import OPERATIONS
from relay.compat.centrifuge import api
from relay.compat.centrifuge.api import METHODS, CentrifugoApi
from relay.config.api import Api
from relay.errors import Unsupported
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fixtures.api import LOCAL_CLIENT, ApiCase
from relay.test.support.fixtures.http import HttpConversation, parse_responses
from relay.test.support.fixtures.token import SECRET
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.strategies import runs

KEY, READER = "5c6c1e2b-e4ad-4b1a-a1f0-3a4a0d8f8b55", "only-reads"
ALL = ["**"]
CONFIG = {
    "auth": {
        "jwt": [
            {
                "algorithms": ["HS256"],
                "secret": SECRET,
                "permissions": {
                    "publish": ALL,
                    "subscribe": ["news.**"],
                    "call": ALL,
                    "register": ALL,
                    "presence": ALL,
                },
            }
        ],
        "anonymous": {"names": True, "permissions": {"publish": ALL, "subscribe": ALL, "register": ALL}},
        "order": ["jwt", "anonymous"],
    },
    "api": {
        "keys": [
            {"name": "shop", "role": "operate", "hash": hash_of(KEY)},
            {"name": "reader", "role": "read", "hash": hash_of(READER)},
        ]
    },
    "channels": [{"pattern": "kept.**", "history": {}}, {"pattern": "news.**", "presence": True}],
}
Json = dict[str, Any]
SEEDS: tuple[Json, ...] = (
    {"channel": "kept:a", "data": {"a": 1}, "tags": {"a": "b"}, "idempotency_key": "k"},
    {"channel": "kept:a", "b64data": "AP8=", "limit": -1, "since": {"offset": 1, "epoch": "x"}, "reverse": True},
    {"channels": ["a", "kept:b"], "data": 1},
    {"user": "ann", "channel": "a", "client": "s-1", "whitelist": ["s-2"]},
    {"user": "ann", "expired": True, "expire_at": 1},
    {"pattern": "a*"},
    {"method": "m", "params": [1]},
    {"commands": [{"publish": {"channel": "a", "data": 1}}, {"info": {}}, {"batch": {}}]},
)


@functools.cache
def node() -> NodeProcess:
    """Return the node that the tests share."""
    server = NodeProcess(CONFIG)
    atexit.register(server.close)
    return server.start()


class BackEndTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = node()
        self.backend = cent.Client(f"{self.node.page}api", api_key=KEY)
        self.addCleanup(self.backend.close)

    def history(self, channel: str, **more: Any) -> cent.HistoryResult:
        return self.backend.history(channel=channel, **more)

    def publish(self, channel: str, data: Any, **more: Any) -> cent.PublishResult:
        return self.backend.publish(channel=channel, data=data, **more)

    def listen(self, user: str) -> HTTPResponse:
        """Connect a client that receives one JSON message per line."""
        token = jwt.encode({"sub": user, "info": {"n": 1}, "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))
        body = json.dumps({"token": token, "subs": {"news:mine": {}}}).encode()
        stream = urllib.request.urlopen(f"{self.node.page}connection/uni_http_stream", body, 20)
        assert isinstance(stream, HTTPResponse)
        self.addCleanup(stream.close)
        return stream

    def receive(self, stream: HTTPResponse) -> Json:
        """Return the next message, skipping pings."""
        while True:
            message: Json = json.loads(stream.readline())
            if message:
                return message

    def raw_request(self, path: str, body: object, **headers: str) -> tuple[int, Json]:
        """Return the status and body of a request that is made without a library."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.node.page}{path}", data, named)
        try:
            with urllib.request.urlopen(request, timeout=20) as response:
                return response.status, json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                text = error.read()
                return error.code, json.loads(text) if text.startswith(b"{") else {}

    def test_publish_broadcast_and_history_work(self) -> None:
        first = self.publish("kept:cent", {"text": "é"}, tags={"a": "b"})
        self.assertEqual(first.offset, 1)
        with self.assertRaises(cent.BroadcastFailedChannelsError) as partly:
            self.backend.broadcast(channels=["kept:cent", "news:cent", "long" * 1000], data=2)
        outcomes = partly.exception.result.channels
        self.assertEqual([outcome.result.offset if outcome.result else None for outcome in outcomes], [2, 0, None])
        self.assertEqual(outcomes[2].error.code, 107)
        page = self.history("kept:cent", limit=10)
        self.assertEqual(
            [(publication.offset, publication.data) for publication in page.publications], [(1, {"text": "é"}), (2, 2)]
        )
        place = cent.StreamPosition(offset=2, epoch=page.epoch)
        after = self.history("kept:cent", limit=1, since=place, reverse=True)
        self.assertEqual([publication.data for publication in after.publications], [{"text": "é"}])
        self.assertEqual((self.history("kept:cent").publications, page.offset), ([], 2))
        self.publish("kept:gone", 1)
        self.backend.history_remove(channel="kept:gone")
        self.assertEqual(self.history("kept:gone", limit=10).publications, [])
        with self.assertRaises(cent.ApiError) as caught:
            self.history("kept:cent", limit=1, since=cent.StreamPosition(offset=1, epoch="another"))
        self.assertEqual(caught.exception.code, 112)

    def test_user_operations_work(self) -> None:
        stream = self.listen("joe")
        client = self.receive(stream)["connect"]["client"]
        ((name, info),) = self.backend.presence(channel="news:mine").presence.items()
        self.assertEqual((name, info.user, info.conn_info), (client, "joe", {"n": 1}))
        stats = self.backend.presence_stats(channel="news:mine")
        self.assertEqual((stats.num_clients, stats.num_users), (1, 1))
        # Its token alone would not allow it.
        self.backend.subscribe(user="joe", channel="private:joe")
        self.assertEqual(self.receive(stream), {"channel": "private:joe", "subscribe": {}})
        self.publish("private:joe", "for you")
        self.assertEqual(self.receive(stream)["pub"]["data"], "for you")
        self.assertIn("private:joe", self.backend.channels(pattern="private:*").channels)
        self.assertRaises(cent.CentError, self.backend.channels, pattern="[" * 513)
        self.backend.unsubscribe(user="joe", channel="private:joe")
        self.assertEqual(self.receive(stream)["unsubscribe"]["code"], 2000)
        self.backend.unsubscribe(user="joe", channel="news:mine", client="another")
        self.backend.unsubscribe(user="joe", channel="news:mine", client=client)
        ended = self.receive(stream)  # its own subscription
        self.assertEqual((ended["channel"], ended["unsubscribe"]["code"]), ("news:mine", 2000))
        self.assertEqual(self.backend.presence(channel="news:mine").presence, {})
        self.backend.disconnect(user="joe", whitelist=[client])
        self.backend.refresh(user="joe", expired=True)
        self.assertEqual(self.receive(stream)["disconnect"]["code"], 3005)
        stream = self.listen("joe")
        self.receive(stream)
        self.backend.disconnect(user="joe", disconnect=cent.Disconnect(code=4000, reason="enough"))
        self.assertEqual(self.receive(stream), {"disconnect": {"code": 4000, "reason": "enough"}})
        with self.assertRaises(cent.ApiError) as caught:
            self.backend.disconnect(user="joe", disconnect=cent.Disconnect(code=1, reason=""))
        self.assertEqual(caught.exception.code, 107)

    def test_batches_node_info_and_errors_work(self) -> None:
        batch = self.backend.new_batch()
        published = batch.publish(channel="kept:batch", data=1)
        page = batch.history(channel="kept:batch", limit=1)
        batch.send()
        self.assertEqual((published.result().offset, page.result().offset), (1, 1))
        self.assertGreaterEqual(self.backend.info().nodes[0].uptime, 0)
        for attempt, code in (
            (lambda: self.history("news:none", limit=1), 108),
            (lambda: self.publish("long" * 1000, 1), 107),
            (lambda: self.backend.history_remove(channel="news:none"), 108),
        ):
            with self.assertRaises(cent.ApiError) as caught:
                attempt()
            self.assertEqual(caught.exception.code, code, str(caught.exception))
        wrong = cent.Client(f"{self.node.page}api", api_key="wrong")
        self.addCleanup(wrong.close)
        self.assertRaises(cent.UnauthorizedError, wrong.info)

    def test_by_hand(self) -> None:
        """Covers the request format of older libraries, each way to pass the key, and HTTP error codes."""
        command = {"method": "publish", "params": {"channel": "news:old", "data": 1}}
        for headers, path in (
            ({"Authorization": f"apikey {KEY}"}, "api"),
            ({"X_API_Key": KEY}, "api"),
            ({}, f"api?api_key={KEY}"),
        ):
            self.assertEqual(self.raw_request(path, command, **headers), (200, {"result": {}}))
        self.assertEqual(self.raw_request("api/publish", command["params"])[0], 401)
        by = {"X_API_Key": KEY}
        self.assertEqual(self.raw_request("api/nothing", {}, **by)[0], 404)
        for body in (b"{", b"[1]", b"\xff"):
            self.assertEqual(self.raw_request("api/publish", body, **by)[0], 400)
        self.assertEqual(self.raw_request("api/publish", {"channel": 1}, **by)[1]["error"]["code"], 107)
        self.assertEqual(self.raw_request("api/publish", {"channel": "a"}, **by)[1]["error"]["code"], 107)
        status, error = self.raw_request("api/rpc", {"method": "nobody"}, X_Centrifugo_Error_Mode="transport", **by)
        self.assertEqual((status, error["code"]), (404, 104))
        denied = self.raw_request("api/publish", {"channel": "a", "data": 1}, X_API_Key=READER)
        self.assertEqual(denied[1]["error"]["code"], 103)

    def test_npm_library_works(self) -> None:
        require("npm")
        program = str(JS / "centrifugo_back_end.mjs")
        command = ("node", program, str(npm.packages(npm.CENT)), self.node.page, KEY)
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, env=os.environ)
        self.assertEqual(result.stdout.strip(), "ok", result.stdout + result.stderr)


class GarbageTests(ApiCase):
    @given(st.sampled_from(tuple(METHODS)), st.integers(0, 2**32))
    @runs(300)
    def test_mutated_requests_cause_no_internal_error(self, method: str, seed: int) -> None:
        rng = random.Random(seed)
        body = mutated(json.dumps(rng.choice(SEEDS)).encode(), rng)
        talk = HttpConversation(*self.paths.routes(), client=LOCAL_CLIENT, wheel=self.core.hub.wheel)
        for path, data in (
            (f"/api/{method}", body),
            ("/api", b'{"method":"%b","params":%b}' % (method.encode(), body)),
        ):
            talk.transport.feed(
                b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b"
                % (path.encode(), len(data), data)
            )
            self.core.pass_time(0.1)
            (answer,) = parse_responses(talk.transport.take())
            self.assertIn(answer.status, (200, 400))
        self.assertEqual(self.flushLoggedErrors(), [])

    def setUp(self) -> None:
        super().setUp()
        keys = ApiKeyAuthenticator(Api(this_machine="admin"), self.core.hub.wheel)
        self.paths = CentrifugoApi(
            self.dispatcher, self.core.router.presence.user_counter, keys, 100_000, self.core.hub.unix_time
        )
        for operation in OPERATIONS.values():
            with contextlib.suppress(AssertionError):
                self.dispatcher.register(operation, _refuse)


class BulkOperationTests(ApiCase):
    """The user has more sessions than fit on one page."""

    def test_all_but_some(self) -> None:
        """A disconnect spares only the whitelisted sessions, on every page."""
        self.patch(api, "PAGE_MAX", 2)
        core = self.core
        SessionOperations(self.dispatcher, core.hub, core.sessions)
        names = [core.connect("joe").connection.session.id for _ in range(7)]
        other = core.connect("ann").connection.session.id
        keys = ApiKeyAuthenticator(Api(this_machine="admin"), core.hub.wheel)
        paths = CentrifugoApi(self.dispatcher, core.router.presence.user_counter, keys, 100_000, core.hub.unix_time)
        talk = HttpConversation(*paths.routes(), client=LOCAL_CLIENT, wheel=core.hub.wheel)
        body = json.dumps({"user": "joe", "whitelist": [names[1], names[4]]}).encode()
        talk.transport.feed(
            b"POST /api/disconnect HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        )
        core.pass_time(0.1)
        (answer,) = parse_responses(talk.transport.take())
        self.assertEqual(json.loads(answer.body), {"result": {}})
        self.assertEqual(set(core.hub.sessions), {names[1], names[4], other})


def _refuse(request: object, caller: object) -> Any:
    raise Unsupported("the operation is not in this test")
