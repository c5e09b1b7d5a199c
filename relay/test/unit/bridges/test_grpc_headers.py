"""Tests that the headers of one call to a gRPC service fail no other call on the connection."""

from h2.config import H2Configuration
from h2.connection import H2Connection
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.bridges.services import grpc_headers
from relay.bridges.services.grpc_client import _Connection
from relay.wire.grpc_lengths import add_length_prefix

REQUEST = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/t/Echo"), (b":authority", b"service")]
RESPONSE = [(b":status", b"200"), (b"content-type", b"application/grpc")]
FIRST_STREAM = 1
SECOND_STREAM = 3


class HeaderTests(SynchronousTestCase):
    def setUp(self):
        self.server = H2Connection(
            H2Configuration(client_side=False, validate_outbound_headers=False, normalize_outbound_headers=False)
        )
        self.server.initiate_connection()
        self.transport = StringTransport()
        self.connection = _Connection(1000)
        self.connection.makeConnection(self.transport)
        self.first = self.connection.call(REQUEST, b"")
        self.second = self.connection.call(REQUEST, b"")
        self.deliver()
        self.server.receive_data(self.transport.value())

    def deliver(self):
        data = self.server.data_to_send()
        for start in range(0, len(data), 65_536):
            self.connection.dataReceived(data[start : start + 65_536])

    def fail_first_call(self, text, huffman=False):
        encode = self.server.encoder.encode
        self.patch(self.server.encoder, "encode", lambda headers: encode(headers, huffman))
        trailers = [*RESPONSE, (b"grpc-message", text), (b"grpc-status", b"5")]
        self.server.send_headers(FIRST_STREAM, trailers, end_stream=True)
        self.deliver()
        return self.failureResultOf(self.first).value

    def assert_second_call_is_answered(self):
        """Its headers refer to HPACK's table, so they show whether that is still in step."""
        self.server.send_headers(SECOND_STREAM, RESPONSE)
        self.server.send_data(SECOND_STREAM, add_length_prefix(b"answer"))
        self.server.send_headers(SECOND_STREAM, [(b"grpc-status", b"0")], end_stream=True)
        self.deliver()
        self.assertEqual(self.successResultOf(self.second), b"answer")

    def test_error_of_several_megabytes_keeps_its_code(self):
        error = self.fail_first_call(b"%00" * (1 << 20))
        self.assertEqual((error.app_code, str(error)), (1005, "the service's text is too long"))
        self.assert_second_call_is_answered()

    def test_overlong_text_may_be_compressed(self):
        self.patch(grpc_headers, "TEXT_BYTES_MAX", 5000)
        error = self.fail_first_call(b"z" * 6000, huffman=True)
        self.assertEqual(str(error), "the service's text is too long")
        self.assert_second_call_is_answered()

    def test_error_may_end_with_a_space(self):
        self.assertEqual(str(self.fail_first_call(b"no customer ")), "no customer ")
        self.assert_second_call_is_answered()

    def test_endless_headers_end_the_connection(self):
        self.patch(grpc_headers, "BLOCK_BYTES_MAX", 50_000)
        self.assertIsInstance(self.fail_first_call(bytes(100_000)), errors.ProviderLost)
        self.failureResultOf(self.second, errors.ProviderLost)
