"""The client protocol of Janus, the gateway of the third-party Fabrica Net framework.

Janus uses Fabrica's framing, with encrypted protobuf packets. Two numbers give a packet's type: ``mod`` selects a
module, and ``seq`` selects a message of that module. The handshake is two packets, both with ``mod`` 1 and ``seq`` 1:

1. The client sends its signed X25519 key, a token and the time. This becomes relay's handshake request (hello).
2. If the client is accepted, relay responds with its own signed X25519 key, the time and the packet index 1.

After the handshake, every frame is encrypted and authenticated with the shared secret. The client numbers its packets
starting from the index in the server's response. A rejected client gets no response.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from relay import errors
from relay.compat.fabrica.protocol import packets
from relay.compat.fabrica.protocol.dialect import LENGTH_BYTES, PackProtocol
from relay.compat.fabrica.protocol.keys import NONCE_BYTES, decrypt, encrypt, load_keys
from relay.compat.fabrica.protocol.packets import INT64_RANGE, Packet
from relay.dialects.base import ListenerSettings, SharedEncoding
from relay.dialects.length_prefixed import decode_utf8, hello, parse_integer
from relay.errors import RemoteProtocolError
from relay.wire import kinds
from relay.wire.handshake import Goodbye, Login, read
from relay.wire.message import Message
from relay.wire.protobuf_fields import FlatMessage, encode_flat_message

SYSTEM: Final = 1
HANDSHAKE, HEARTBEAT, UNEXPECTED_ERROR, LOGOUT = 1, 2, 3, 4
"""The message types (``seq``) of the packets whose ``mod`` is ``SYSTEM``."""
FIRST_INDEX: Final = 1
SUCCEEDED: Final = 1
KEY_BYTES: Final = 32

# The numbers of the protobuf fields in the system packets.
HANDSHAKE_KEY: Final = 1
HANDSHAKE_SIGNATURE: Final = 2
REQUEST_TOKEN: Final = 3
REQUEST_TIME: Final = 5
RESPONSE_TIME: Final = 3
RESPONSE_INDEX: Final = 5
HEARTBEAT_TIME: Final = 1
HEARTBEAT_CODE: Final = 2
LOGOUT_CODE: Final = 1

LOGOUT_CODES: Final = {kinds.UNAUTHORIZED: 2, kinds.EXPIRED: 2, kinds.REPLACED: 3, kinds.KICKED: 4, kinds.REVOKED: 5}


class JanusProtocol(PackProtocol):
    """The protocol state of one Janus connection, including its handshake and cipher."""

    name = "janus"

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting, setting.listener.janus)
        self._janus = setting.listener.janus
        self._handshake_response = b""
        """The handshake response, or empty until the request has arrived."""
        self._welcomed = False
        self._cipher: AESGCM | None = None
        self._expected_index = FIRST_INDEX

    def handle_frame(self, frame: bytes) -> Iterable[Message]:
        pack = frame[LENGTH_BYTES:]
        if not self._handshake_response:
            return (self._handle_handshake(packets.from_protobuf(pack, self.decompressed_bytes_max(pack))),)
        if not self._welcomed:
            raise RemoteProtocolError("a pack arrived before the handshake was answered")

        plaintext = pack if self._cipher is None else decrypt(self._cipher, pack)
        if plaintext is None:
            raise RemoteProtocolError("a pack is not encrypted with the handshake's key")
        packet = packets.from_protobuf(plaintext, self.decompressed_bytes_max(pack))
        if self._cipher is not None and packet.index != self._expected_index:
            raise RemoteProtocolError(f"a packet has the index {packet.index}, not {self._expected_index}")
        self._expected_index += 1

        # A packet that names no target object is about the sender's own account.
        if not packet.obj:
            account = parse_integer(self.identity.user)
            if account is not None and account in INT64_RANGE:
                packet.obj = account
        return (self.to_call(packet),)

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        message = shared.message
        if message.kind == kinds.WELCOME:
            self._welcomed = True
            self.write(self._handshake_response)
        elif message.kind == kinds.ERROR:
            self._report_failure(message, self.take_pending(message) or Packet())
        elif message.kind == kinds.GOODBYE and self._welcomed:
            code = LOGOUT_CODES.get(read(message, Goodbye).reason, 0)
            logout = Packet(SYSTEM, LOGOUT, data=encode_flat_message((LOGOUT_CODE, code)))
            self.write(self._encode_and_encrypt(logout))
        else:
            super().send(shared, key, flags)

    def encode_pack(self, message: Message, request: Packet | None) -> bytes:
        packet = self.packet_of(message, request)
        return b"" if packet is None else self._encode_and_encrypt(packet)

    def _handle_handshake(self, packet: Packet) -> Message:
        if packet.seq != HANDSHAKE:
            raise RemoteProtocolError("a handshake is expected first")
        request = FlatMessage(packet.data or b"")
        now_s = self.setting.wall()
        client_time_s = request.number(REQUEST_TIME)
        if abs(client_time_s - now_s) > self._janus.clock_skew_s_max:
            raise RemoteProtocolError("the client's clock is too far from the node's (janus.clock_skew_s_max)")

        key = bytes(KEY_BYTES)
        signature = b""
        if self._janus.encrypted:
            key, signature = self._exchange_keys(request.data(HANDSHAKE_KEY), request.data(HANDSHAKE_SIGNATURE), now_s)
        answer = encode_flat_message(
            (HANDSHAKE_KEY, key),
            (HANDSHAKE_SIGNATURE, signature),
            (RESPONSE_TIME, int(now_s)),
            (RESPONSE_INDEX, FIRST_INDEX),
        )
        self._handshake_response = packets.to_protobuf(Packet(packet.mod, packet.seq, data=answer))

        token = decode_utf8(request.data(REQUEST_TOKEN), "the token")
        return hello(Login(token=token, client=self.name, silence_s=self._janus.idle_timeout_s))

    def _exchange_keys(self, key: bytes, signature: bytes, now_s: float) -> tuple[bytes, bytes]:
        """Verify the client's key and set up the cipher. Return the server's public key and its signature."""
        keys = load_keys(self._janus)
        not_before, not_after = keys.validity_period
        if not not_before <= now_s <= not_after:
            raise RemoteProtocolError("the certificate in janus.client_key is not valid now")

        private_key = X25519PrivateKey.from_private_bytes(self.setting.random_bytes(KEY_BYTES))
        try:
            keys.client.verify(signature, key)
            self._cipher = AESGCM(private_key.exchange(X25519PublicKey.from_public_bytes(key)))
        except InvalidSignature, ValueError:
            raise RemoteProtocolError("the client's key is invalid or not signed by janus.client_key") from None
        public_key = private_key.public_key().public_bytes_raw()
        return public_key, keys.server.sign(public_key)

    def _report_failure(self, error: Message, request: Packet) -> None:
        """Report a failed call to the client.

        Heartbeats are forwarded as calls too. If the application has no handler for them, answer the heartbeat here
        instead of reporting an error.
        """
        if (request.mod, request.seq) == (SYSTEM, HEARTBEAT) and error.get(kinds.ERROR_CODE) == errors.NoProvider.code:
            request.data = encode_flat_message((HEARTBEAT_TIME, int(self.setting.wall())), (HEARTBEAT_CODE, SUCCEEDED))
            self.write(self._encode_and_encrypt(request))
        else:
            self.log_error(error, f"{packets.name_of(self.name, request.mod, request.seq)} has failed")
            self.write(self._encode_and_encrypt(Packet(SYSTEM, UNEXPECTED_ERROR, request.obj, request.index)))

    def _encode_and_encrypt(self, packet: Packet) -> bytes:
        pack = packets.to_protobuf(packet)
        if self._cipher is None:
            return pack
        return encrypt(self._cipher, self.setting.random_bytes(NONCE_BYTES), pack)
