"""The client's framing for the secure channel (``docs/integrations/secure-channel.md``).

A *framing* is an object that converts between messages and the bytes of one connection. This one wraps another framing
and encrypts its output.

    send preface and hello ─▶ receive response, send finish, ``ready`` ─▶ encrypted records
"""

from __future__ import annotations

import time
from collections.abc import Callable

from relay.client.options import SecureChannel
from relay.client.protocol.reconnect import FIRST_USE, Address
from relay.client.transports.stream import StreamFraming
from relay.errors import RelayError, RemoteProtocolError
from relay.util.cycles import weak_proxy
from relay.wire.message import Message
from relay.wire.secure import MESSAGE_BYTES_MAX, PREFACE, ClientHandshake, fingerprint
from relay.wire.secure_records import RekeySchedule, StreamOpener, StreamSealer

LENGTH_BYTES = 2


class SecureFraming:
    """Wraps the framing ``stream`` in the secure channel. ``random_bytes`` must be cryptographically secure."""

    def __init__(
        self,
        stream: StreamFraming,
        address: Address,
        options: SecureChannel,
        random_bytes: Callable[[int], bytes],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.ready = False
        self.output = b""
        self._stream = stream
        self._address = address
        self._known_servers = options.known
        self._failed: RelayError | None = None
        self._buffered = b""
        owner = weak_proxy(self)
        self._handshake = ClientHandshake(random_bytes(32), lambda key: owner.is_trusted(key), options.private)
        self._sealer: StreamSealer | None = None
        self._opener: StreamOpener | None = None
        self._clock = clock
        self._rekey_schedule = RekeySchedule()
        hello = self._handshake.hello
        self.opening = PREFACE + len(hello).to_bytes(LENGTH_BYTES) + hello

    @property
    def failed(self) -> RelayError | None:
        """The protocol or authentication error, if one has occurred."""
        return self._failed or self._stream.failed

    def encode(self, message: Message) -> bytes:
        """Encode ``message`` as an encrypted record, after a key change if one is due."""
        assert self._sealer is not None
        frame = self._stream.encode(message)  # This comes first, so that an error cannot lose the key change's record.
        key_change = self._sealer.rekey() if self._rekey_schedule.advance(self._clock()) else b""
        return key_change + self._sealer.seal(frame)

    def receive(self, data: bytes) -> list[Message]:
        """Return the messages that ``data`` completes. An error sets ``failed``."""
        if self._failed is not None:
            return []
        messages: list[Message] = []
        try:
            if self._opener is None:
                data = self._receive_handshake(data)
            if self._opener is not None:
                for plaintext in self._opener.receive(data):
                    messages += self._stream.receive(plaintext)
        except RelayError as error:
            self._failed = error
        return messages

    def closing(self) -> bytes:
        """Return the record that marks the end of the stream."""
        return b"" if self._sealer is None else self._sealer.end()

    def _receive_handshake(self, data: bytes) -> bytes:
        """Parse the server's handshake response, and return the data after it."""
        self._buffered += data
        length = int.from_bytes(self._buffered[:LENGTH_BYTES])
        response_end = LENGTH_BYTES + length
        if len(self._buffered) < response_end:
            if length > MESSAGE_BYTES_MAX:
                raise RemoteProtocolError(
                    "the server does not answer with the secure channel (docs/integrations/secure-channel.md)"
                )
            return b""

        finish = self._handshake.receive(self._buffered[LENGTH_BYTES:response_end])
        keys = self._handshake.keys
        assert keys is not None
        self._sealer = StreamSealer(keys.suite, keys.sending)
        self._opener = StreamOpener(keys.suite, keys.receiving)
        self.output = len(finish).to_bytes(LENGTH_BYTES) + finish + self._sealer.seal(self._stream.opening)
        self._rekey_schedule.advance(self._clock())
        self.ready = True
        return self._buffered[response_end:]

    def is_trusted(self, identity: bytes) -> bool:
        presented = fingerprint(identity)
        if self._address.key != FIRST_USE:
            return presented == self._address.key
        pinned = self._known_servers.setdefault(self._address.known_as, presented)
        return presented == pinned
