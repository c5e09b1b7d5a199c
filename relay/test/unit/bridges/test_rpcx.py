"""Tests for the rpcx client. The server is scripted, with the behaviour of rpcx v1.9.1."""

from __future__ import annotations

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import ConnectionDone, ConnectionRefusedError
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.bridges.services import connections, rpcx_client
from relay.bridges.services.provider import InstanceUnreachable
from relay.config.registry import OutsideService, ServiceProcedure
from relay.wire import kinds
from relay.wire.message import Message


def length_prefixed(*parts):
    return b"".join(len(part).to_bytes(4) + part for part in parts)


def response(sequence, payload=b"", flags=0x80, metadata=b""):
    rest = length_prefixed(b"Greeter", b"Hello", metadata, payload)
    return bytes((8, 0, flags, 0x10)) + sequence.to_bytes(8) + length_prefixed(rest)


class RpcxTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.attempts = []
        self.patch(connections, "connectProtocol", self.dial)
        self.patch(connections, "dialer_for", lambda *_: None)
        self.use()

    def use(self, **settings):
        procedures = (ServiceProcedure(name="greet", path="/Greeter/Hello"),)
        service = OutsideService(name="s", procedures=procedures, protocol="rpcx", reply_bytes_max=100, **settings)
        self.client = rpcx_client.RpcxServiceClient(service, None, self.clock)

    def dial(self, endpoint, protocol):
        self.protocol = protocol
        connecting = Deferred()
        self.attempts.append(connecting)
        return connecting

    def accept(self):
        self.transport = StringTransport()
        self.protocol.makeConnection(self.transport)
        self.attempts[-1].callback(self.protocol)

    def call(self, codec=kinds.JSON):
        message = Message(kinds.PULL, "greet", b"{}", codec)
        return Deferred.fromCoroutine(self.client.call("host:1", "/Greeter/Hello", {b"relay-user": b"ann"}, message))

    def test_request_has_names_metadata_and_serialization(self):
        self.call(kinds.MSGPACK)
        self.accept()
        rest = length_prefixed(
            b"Greeter", b"Hello", length_prefixed(b"relay-user", b"ann", b"__ServerTimeout", b"30000"), b"{}"
        )
        self.assertEqual(self.transport.value(), bytes.fromhex("08 00 00 30 0000000000000001") + length_prefixed(rest))

    def test_responses_may_be_reordered_and_split(self):
        first = self.call()
        second = self.call()
        self.accept()
        for byte in response(2, b"2") + response(1, b"push", flags=0x20) + response(9) + response(1, b"1"):
            self.protocol.dataReceived(bytes((byte,)))
        self.assertEqual(self.successResultOf(first), (b"1", kinds.JSON))
        self.assertEqual((self.successResultOf(second)[0], len(self.attempts)), (b"2", 1))

    def test_error_becomes_an_application_error(self):
        call = self.call()
        self.accept()
        self.protocol.dataReceived(response(1, flags=0x81, metadata=length_prefixed(b"__rpcx_error__", b"no greeting")))
        self.assertEqual(self.failureResultOf(call, errors.ApplicationError).getErrorMessage(), "no greeting")

    def test_unsupported_codec_is_rejected(self):
        self.failureResultOf(self.call(kinds.CBOR), errors.BadBody)

    def test_only_unsent_calls_may_be_retried(self):
        refused = self.call()
        self.attempts[-1].errback(ConnectionRefusedError())
        self.failureResultOf(refused, InstanceUnreachable)

        sent = self.call()
        self.accept()
        self.protocol.pauseProducing()
        held = self.call()
        self.protocol.connectionLost(Failure(ConnectionDone()))
        self.failureResultOf(sent, errors.ProviderLost)
        self.failureResultOf(held, InstanceUnreachable)

    def test_calls_wait_for_the_tls_handshake(self):
        self.use(tls=True)
        self.call()
        self.accept()
        self.assertEqual(self.transport.value(), b"")
        self.protocol.handshakeCompleted()
        self.assertIn(b"Greeter", self.transport.value())

    def test_cancelled_call_is_not_sent(self):
        call = self.call()
        call.cancel()
        self.failureResultOf(call, CancelledError)
        self.accept()
        self.assertEqual(self.transport.value(), b"")

    def test_timeout_replaces_the_connection(self):
        call = self.call()
        self.accept()
        self.clock.advance(30)
        self.failureResultOf(call, errors.ProviderLost)
        self.call()
        self.assertEqual((self.transport.disconnected, len(self.attempts)), (True, 2))

    def test_bad_response_fails_no_other_call(self):
        for bad in (response(1, bytes(100_000)), response(1, flags=0x84), response(1, metadata=b"\0\0\0\x09x")):
            self.use()
            first = self.call()
            second = self.call()
            self.accept()
            data = bad + response(2, b"2")
            for start in range(0, len(data), 4096):
                self.protocol.dataReceived(data[start : start + 4096])
            self.failureResultOf(first, errors.ProviderLost)
            self.assertEqual(self.successResultOf(second), (b"2", kinds.JSON))

    def test_bad_responses_fail_the_call(self):
        for data, words in (
            (b"HTTP/1.1 400 Bad Request\r\n", "does not speak rpcx"),
            (response(1)[:12] + b"\xff" * 4, "100 bytes"),
            (response(1, bytes(101)), "100 bytes"),
            (response(1, flags=0x84), "compressed"),
            (response(1, metadata=b"\0\0\0\x09x"), "truncated"),
        ):
            self.use()
            call = self.call()
            self.accept()
            self.protocol.dataReceived(data)
            self.assertIn(words, self.failureResultOf(call, errors.ProviderLost).getErrorMessage())

    def test_removed_instance_finishes_its_calls(self):
        call = self.call()
        self.accept()
        self.client.retain(())
        self.assertFalse(self.transport.disconnected)
        self.protocol.dataReceived(response(1, b"1"))
        self.assertEqual((self.successResultOf(call)[0], self.transport.disconnected), (b"1", True))

    def test_health_check_is_a_heartbeat(self):
        health_check = Deferred.fromCoroutine(self.client.is_healthy("host:1", "/"))
        self.accept()
        request = self.transport.value()
        self.assertEqual(request, bytes.fromhex("08 00 40 00 0000000000000001 00000010") + bytes(16))
        self.protocol.dataReceived(request[:2] + b"\xc0" + request[3:])
        self.assertTrue(self.successResultOf(health_check))
