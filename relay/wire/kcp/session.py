"""A KCP session: the state machine combined with error correction and encryption.

    datagram ─▶ cipher.open ─▶ input ─▶ FEC ─▶ Kcp ─▶ receive ─▶ bytes
    datagrams ◀─ cipher.seal ◀─ flush ◀─ FEC ◀─ Kcp ◀─ send ◀─── bytes

The caller supplies the time and randomness. A server must decrypt a datagram to find out which session it belongs to,
so it passes the decrypted payload to ``input``. A client has one session and one cipher, and calls
``receive_datagram``.
"""

from __future__ import annotations

from collections.abc import Callable

from relay.errors import RemoteProtocolError
from relay.wire.kcp.ciphers import DatagramCipher
from relay.wire.kcp.fec import FecDecoder, FecEncoder, is_fec
from relay.wire.kcp.machine import Kcp
from relay.wire.kcp.options import KcpOptions


class KcpSession:
    """Converts between a byte stream and encrypted KCP datagrams.

    ``random_bytes(n)`` generates nonces. ``wrong`` counts invalid payloads.
    """

    __slots__ = ("_cipher", "_decoder", "_encoder", "_random_bytes", "kcp", "options", "wrong")

    def __init__(
        self, conv: int, options: KcpOptions, cipher: DatagramCipher, random_bytes: Callable[[int], bytes]
    ) -> None:
        self.options = options
        self.kcp = Kcp(conv, options, options.segment_mtu(cipher.overhead))
        self.wrong = 0
        self._cipher = cipher
        self._random_bytes = random_bytes
        self._encoder = FecEncoder(options.data_shards, options.parity_shards) if options.data_shards else None
        self._decoder: FecDecoder | None = None

    def send(self, data: bytes) -> None:
        """Queue a message or, in stream mode, bytes of the stream for the next ``flush``."""
        self.kcp.send(data)

    def input(self, payload: bytes, now: int) -> None:
        """Process a decrypted payload.

        An invalid payload is counted in ``wrong`` instead of raising an error, because anyone could have sent it.
        """
        kcp = self.kcp
        try:
            if not is_fec(payload):
                kcp.input(payload, now)
                return

            decoder = self._decoder
            if decoder is None:
                decoder = self._decoder = FecDecoder(self.options.data_shards, self.options.parity_shards)
            plain, recovered = decoder.receive(payload)
            if plain:
                kcp.input(plain, now)
            for recovered_payload in recovered:
                kcp.input(recovered_payload, now, regular=False)
        except RemoteProtocolError:
            self.wrong += 1

    def receive_datagram(self, datagram: bytes, now: int) -> None:
        """Decrypt and process a datagram. Decryption failures are counted in ``wrong``."""
        payload = self._cipher.open(datagram)
        if payload is None:
            self.wrong += 1
        else:
            self.input(payload, now)

    def receive(self) -> bytes | None:
        """Return the next message or, in stream mode, all available bytes. Return None if there is none."""
        return self.kcp.receive()

    def flush(self, now: int, bytes_max: int | None = None) -> list[bytes]:
        """Return the datagrams to send now. See ``Kcp.flush`` for ``bytes_max``."""
        payloads = self.kcp.flush(now, bytes_max)
        encoder = self._encoder
        if encoder is not None and payloads:
            payloads = [packet for payload in payloads for packet in encoder.packets(payload, now)]

        cipher = self._cipher
        size = cipher.nonce_bytes
        if not size:
            return payloads
        if len(payloads) == 1:
            return [cipher.seal(payloads[0], self._random_bytes(size))]

        # Generate all nonces in one call, because each call costs as much as encrypting half a packet.
        nonces = self._random_bytes(size * len(payloads))
        seal = cipher.seal
        return [seal(payload, nonces[index * size : index * size + size]) for index, payload in enumerate(payloads)]

    def next_timer(self) -> int | None:
        """Return when ``flush`` is next due, in milliseconds, or None if no timer is needed."""
        return self.kcp.next_timer()

    @property
    def recovered(self) -> int:
        """The number of packets that error correction has recovered."""
        return self._decoder.recovered if self._decoder is not None else 0


def first_payload(payload: bytes) -> bytes:
    """Strip any error correction (FEC) header from a payload whose sender has no session yet.

    Return b"" for parity packets and invalid packets.
    """
    if not is_fec(payload):
        return payload
    try:
        return FecDecoder().receive(payload)[0]
    except RemoteProtocolError:
        return b""
