"""Fuzzes the records of a listener's established TLS connections.

    python -m relay.test.campaigns.tls_fuzz [--seconds 60] [--seed 0]

Records of random sizes pass in both directions, split at random places, while the buffers are replaced. At the end the
connection is closed or a record is corrupted. Each side must receive exactly what was sent before that.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import tempfile
import time
from pathlib import Path
from random import Random

from OpenSSL import SSL
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import AccumulatingProtocol
from twisted.protocols.tls import TLSMemoryBIOFactory

from relay.config import Tls
from relay.protocols import tls_records
from relay.protocols.tls import TlsContexts
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.listener import CLIENT
from relay.test.support.fixtures.tls import Authority, TlsClient

SIZES = (1, 20, 20, 2048, 2049, 16_355, 16_362, 16_363, 16_383, 16_384, 16_385, 32_768, 70_000)
"""They surround the limits in ``record_layer.py`` and ``tls_records.py``, as plaintext and as records."""


@functools.cache
def _contexts() -> TlsContexts:
    with tempfile.TemporaryDirectory() as directory:
        paths = Path(directory, "server.crt"), Path(directory, "server.key")
        for path, content in zip(paths, Authority("authority").issue("relay.example"), strict=True):
            path.write_bytes(content)
        return TlsContexts(Tls(certificate=str(paths[0]), key=str(paths[1])), Clock())


def fuzz_connection(seed: int) -> None:
    """Run one connection. Raises ``AssertionError`` if data is lost or changed."""
    random = Random(seed)
    clock = Clock()
    application = AccumulatingProtocol()
    transport = WireTransport(CLIENT)
    transport.protocol = tls_records.TlsProtocol(TLSMemoryBIOFactory(_contexts(), False, Factory(), clock), application)
    transport.protocol.makeConnection(transport)
    client = TlsClient(transport, version=random.choice((SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION)))
    client.pump()
    sent = written = records = b""
    for _ in range(60):
        choice = random.random()
        payload = random.randbytes(random.choice(SIZES))
        if choice < 0.3:
            client.tls.sendall(payload)
            sent += payload
            records += client.tls.bio_read(1 << 20)
        elif choice < 0.7:
            size = random.choice((random.randrange(8), random.choice(SIZES), len(records) - 1))
            transport.feed(records[:size])
            records = records[size:]
        elif choice < 0.9:
            transport.protocol.write(payload)
            written += payload
        else:
            clock.advance(tls_records.SHRINK_AFTER_S)
    if written:
        client.tls.bio_write(transport.take())
    with contextlib.suppress(SSL.WantReadError):
        while True:
            client.received += client.tls.recv(65_536)
    assert client.received == written, "the client did not receive what the server wrote"
    client.tls.shutdown()
    last = bytearray(client.tls.bio_read(1 << 20))
    if random.random() < 0.7:
        last[random.randrange(len(last))] ^= random.randrange(1, 256)
    transport.feed(records + bytes(last) + random.randbytes(random.choice(SIZES)), random.choice((0, 0, 1000)))
    transport.lose()
    assert application.data == sent, "the server did not receive what the client sent"
    assert application.closed and not clock.getDelayedCalls(), "the connection was not released"


def main() -> None:
    """Run connections with consecutive seeds until the time is up."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first connection")
    options = parser.parse_args()

    deadline = time.monotonic() + options.seconds
    seed = options.seed
    while time.monotonic() < deadline:
        try:
            fuzz_connection(seed)
        except Exception as error:
            error.add_note(f"FAILED with --seed {seed}")
            raise
        seed += 1
    print(f"passed: {seed - options.seed} connections")


if __name__ == "__main__":
    main()
