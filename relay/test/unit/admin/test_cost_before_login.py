"""Tests that a client without credentials or permissions can use only bounded CPU time and memory."""

from __future__ import annotations

import contextlib
import gc
import tracemalloc

import cbor2
from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import WRONG_KEY_DELAY_S
from relay.admin.monitoring.rejection_log import RejectionLog
from relay.compat.cable import api as cable_api
from relay.compat.centrifuge.api import CentrifugoApi
from relay.compat.centrifuge.protocol import channels
from relay.compat.teleport.protocol import mapping
from relay.config import Config
from relay.config.api import Api
from relay.config.auth import Permit
from relay.core.auth import password_pool
from relay.core.auth.passwords import PasswordHash
from relay.core.permissions import permissions_for
from relay.dialects.mqtt import topics
from relay.dialects.wamp import uris
from relay.dialects.wamp.serializers import CBOR
from relay.errors import BadBody, BadName, Unauthenticated
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.centrifuge import CentrifugeClient, CentrifugeNode
from relay.test.support.fixtures.http import HttpConversation
from relay.wire import names


class CborTests(SynchronousTestCase):
    def publish(self, value):
        return CBOR.read(b"\x85\x10\x01\xa0\x61a\x81" + value)

    def test_tags_are_not_interpreted(self):
        for tag in {*range(300), 1004, 43000, 2**40} - {256}:
            tagged = cbor2.CBORTag(tag, "x")
            (decoded,) = self.publish(cbor2.dumps(tagged)).args.value
            self.assertEqual(decoded, tagged)

    def test_shared_values_are_not_expanded(self):
        value = ["x"]
        for _ in range(16):
            value = [value, value]
        message = self.publish(cbor2.dumps(value, value_sharing=True))
        self.assertRaises(BadBody, CBOR.body, message.args, message.kwargs)

    def test_timestamps_are_accepted(self):
        self.assertEqual(CBOR.convert(self.publish(b"\xc1\x01").args, b"")[0][0], b'["1970-01-01T00:00:01Z"]')


class LongNameTests(SynchronousTestCase):
    def test_no_cache_keeps_a_long_name(self):
        rejections = RejectionLog(lambda: 0.0, 100)
        permissions = permissions_for(Permit(publish=("only",)), "")
        for use in (
            channels.name_of,
            channels.channel_of,
            uris.ESCAPED.name_of,
            uris.VERBATIM.name_of,
            topics.name_of,
            topics.topic_of,
            mapping.name_of,
            lambda name: topics.filter_of(f"$share/{name}/a"),
            names.PatternTable().match,
            lambda name: permissions.allows("publish", name),
            lambda name: rejections.record("page", "unauthorized", name, name=name, user=name, realm=name),
        ):
            tracemalloc.start()
            self.addCleanup(tracemalloc.stop)
            for number in range(10):
                with contextlib.suppress(BadName):
                    use(f"{number}{'a' * 100_000}")
            gc.collect(0)
            self.assertLess(tracemalloc.get_traced_memory()[0], 300_000, use)
            tracemalloc.stop()

    def test_rejected_login_is_released_without_garbage_collection(self):
        def refuse(hello, peer):
            raise Unauthenticated

        def attempt(frame):
            client = CentrifugeClient(node)
            client.send_raw(frame)
            client.receive()
            client.transport.lose()

        node = CentrifugeNode()
        node.core.identify = refuse
        frames = (b'{"id":1,"connect":{"subs":{"%b":{}}}}' % (b"a" * 60_000), b"x" * 60_000)
        attempt(frames[0])  # This imports the protocol.

        gc.disable()
        self.addCleanup(gc.enable)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for frame in frames * 10:
            attempt(frame)
        self.assertLess(tracemalloc.get_traced_memory()[0], 500_000)

    def test_cache_is_bounded_by_count(self):
        self.patch(names, "CONVERSIONS_MAX", 2)
        converted = []
        convert = names.cached_by_name(converted.append)
        for name in "aabbca":
            convert(name)
        self.assertEqual(converted, list("abca"))


class KeyBeforeBodyTests(ApiCase):
    def setUp(self):
        super().setUp()
        self.use(Api(keys=(key("good"),)))

    def begin(self, path, header):
        """Send the headers of a large request, and return the connection and the statuses received so far."""
        keys = self.api.keys
        cable = cable_api.CableContext(self.dispatcher, keys, Config(), dict)
        conversation = HttpConversation(
            *self.api.routes(),
            *CentrifugoApi(
                self.dispatcher, self.core.router.presence.user_counter, keys, 2**21, self.core.hub.unix_time
            ).routes(),
            *cable_api.routes(cable, lambda: True),
            wheel=self.core.hub.wheel,
        )
        conversation.transport.feed(
            f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n{header}\r\n".encode()
        )
        self.core.pass_time(WRONG_KEY_DELAY_S + 0.2)
        return conversation, [response.status for response in conversation.ask(b"")]

    def test_request_is_rejected_without_its_body(self):
        for path in ("/api/v1/publish", "/api/v1/publish/room", "/api", "/api/publish", "/sendToAll"):
            for header in ("", "Authorization: Bearer wrong\r\n"):
                self.assertEqual(self.begin(path, header)[1], [401], (path, header))

    def test_body_is_read_after_a_valid_key(self):
        conversation, statuses = self.begin("/api/v1/publish/room", "Authorization: Bearer good\r\n")
        self.assertEqual((statuses, conversation.status(bytes(100_000))), ([], 200))


class PasswordFairnessTests(SynchronousTestCase):
    def setUp(self):
        self.running = []
        self.patch(password_pool, "deferToThreadPool", self.start)
        self.pool = password_pool.PasswordCheckPool(None, None, 2)

    def start(self, reactor, threads, verify, password):
        self.running.append((password, Deferred()))
        return self.running[-1][1]

    def check(self, password, address):
        return self.pool(PasswordHash(2, 1, 1, b"", b""), password, address)

    def finish_all(self):
        for _, result in self.running:
            result.callback(False)
        return [password for password, _ in self.running]

    def test_flood_delays_another_address_by_one_round(self):
        for address in (lambda number: "192.0.2.1", lambda number: f"2001:db8::{number}"):
            self.running.clear()
            self.pool = password_pool.PasswordCheckPool(None, None, 2)
            for number in range(600):
                self.check(f"wrong{number}", address(number))
            self.check("right", "192.0.2.2")
            order = self.finish_all()
            self.assertEqual((order.index("right"), len(order), self.pool._by_network), (2, 601, {}))

    def test_cancelled_check_never_runs(self):
        checks = [self.check(password, address) for password, address in zip("abcd", "1112", strict=True)]
        for check in checks[2:]:
            check.cancel()
            self.failureResultOf(check, CancelledError)
        self.assertEqual((self.finish_all(), self.pool._by_network), (["a", "b"], {}))
