"""Tests for Majula streams and file transfers, in memory."""

from __future__ import annotations

import os
from base64 import b64decode, b64encode
from pathlib import Path
from random import Random
from typing import Any

from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.streams import CHUNK_BYTES, Stub
from relay.config import Config
from relay.config.loader.own_paths import private_paths
from relay.config.majula import MajulaFiles, MajulaTarget
from relay.errors import Denied, Full
from relay.test.support.fixtures.majula import MajulaCase, ScriptedPeer
from relay.wire import kinds


class RecordingEnd:
    """A stream endpoint that records its callbacks. ``close_reason`` is None while it is open."""

    def __init__(self) -> None:
        self.received = b""
        self.is_writable = True
        self.close_reason: str | None = None

    def data(self, data: bytes) -> None:
        self.received += data

    def writable(self, yes: bool) -> None:
        self.is_writable = yes

    def closed(self, why: str) -> None:
        assert self.close_reason is None
        self.close_reason = why


class StreamCase(MajulaCase):
    """``n1``'s end of the stream has the ID ``stub-1``."""

    def send_chunk(self, to: str, seq: int, data: bytes) -> None:
        self.n1.send(frames.DATA, {"stub_id": to, "seq": seq, "data": b64encode(data).decode()})

    def received_chunks(self) -> list[tuple[int, bytes]]:
        return [(message["seq"], b64decode(message["data"])) for message in self.n1.data(frames.DATA)]

    def seconds(self, count: int) -> None:
        for _ in range(count):
            self.n1.send(frames.HEARTBEAT, {})
            self.relay.second()


class StreamTests(StreamCase):
    def accept(self, peer: str = "stub-1") -> tuple[Stub, RecordingEnd]:
        end = RecordingEnd()
        return self.relay.network.streams.accept("n1", peer, end), end

    def test_data_is_delivered_in_order(self) -> None:
        """relay requests missing chunks, drops duplicates and forgeries, and delays a close until the gaps are
        filled.
        """
        stub, end = self.accept()
        ScriptedPeer(self.relay, "n2").send(frames.DATA, {"stub_id": stub.id, "seq": 1, "data": "eA=="})
        for seq in (1, 3, 1, 10_000):
            self.send_chunk(stub.id, seq, b"%d" % seq)
        self.n1.send(frames.CLOSE, stub.id)
        self.assertEqual((self.n1.data(frames.RESEND), end.close_reason), ([{"stub_id": "stub-1", "seq": 2}], None))

        self.send_chunk(stub.id, 2, b"2")
        self.assertEqual((end.received, end.close_reason), (b"123", ""))
        self.assertEqual(self.n1.data(frames.ACK)[-1], {"stub_id": "stub-1", "ack": 3})

    def test_close_of_earlier_connection_does_not_interrupt_traffic(self) -> None:
        """Majula reuses the ID, so the previous connection's closes can reach the next one."""
        stub, end = self.accept()
        for seq in (1, 2, 3):
            self.n1.send(frames.CLOSE, "stub-1")
            self.seconds(4)
            self.send_chunk(stub.id, seq, b"?")
            stub.write(b"!")
            self.assertEqual((self.received_chunks(), end.close_reason), ([(seq, b"!")], None))
            self.n1.send(frames.ACK, {"stub_id": stub.id, "ack": seq})
        self.seconds(6)
        self.assertEqual((end.received, end.close_reason), (b"???", ""))

    def test_slow_reader_loses_nothing_within_window(self) -> None:
        self.use(stream_window_bytes=4000)
        stub, end = self.accept()
        sent = {seq: bytes([seq]) * 1000 for seq in range(1, 41)}
        stub.pause()
        for seq in Random(1).sample(list(sent), 40):
            self.send_chunk(stub.id, seq, sent[seq])
        self.assertEqual((end.received, {message["ack"] for message in self.n1.data(frames.ACK)}), (b"", {0}))

        stub.resume()
        self.assertEqual(len(end.received), 3000)
        while resend_requests := self.n1.data(frames.RESEND):
            for message in reversed(resend_requests):
                self.send_chunk(stub.id, message["seq"], sent[message["seq"]])
        self.assertEqual(end.received, b"".join(sent.values()))

    def test_sending_respects_window(self) -> None:
        self.use(stream_window_bytes=2 * CHUNK_BYTES)
        stub, end = self.accept()
        stub.write(bytes(2 * CHUNK_BYTES) + b"end")
        self.assertEqual(([seq for seq, _ in self.received_chunks()], end.is_writable), ([1, 2], False))

        self.n1.send(frames.RESEND, {"stub_id": stub.id, "seq": 1})
        self.n1.send(frames.ACK, {"stub_id": stub.id, "ack": 2})
        self.assertEqual(([seq for seq, _ in self.received_chunks()], end.is_writable), ([1, 3], True))

        stub.close()
        self.seconds(2)
        self.assertEqual((self.received_chunks(), self.n1.take(frames.CLOSE)), ([(3, b"end")], []))

        self.n1.send(frames.ACK, {"stub_id": stub.id, "ack": 3})
        self.assertEqual([message.data for message in self.n1.take(frames.CLOSE)], ["stub-1"])
        self.assertEqual(self.relay.network.streams.stubs, {})

    def test_slow_link_pauses_or_drops_without_closing(self) -> None:
        """relay's own streams pause, and forwarded streams lose data."""
        n2 = ScriptedPeer(self.relay, "n2")
        producer = self.n1.transport.producer
        producer.pauseProducing()
        for number in range(8):
            self.accept(f"stub-{number}")[0].write(bytes(8 * CHUNK_BYTES))
        for _ in range(20):
            n2.send(frames.DATA, "x" * 80_000, to="n1")

        producer.resumeProducing()
        received = self.n1.take(frames.DATA)
        self.assertEqual((self.n1.transport.ended, {message.source for message in received}), ("", {"relay", "n2"}))
        self.assertLess(len(received), 12)
        self.seconds(1)
        self.assertEqual(len({message["stub_id"] for message in self.n1.data(frames.DATA)}), 8)

    def test_opening_acks_and_idle_streams_time_out(self) -> None:
        self.use(stream_idle_s=12)
        opening = RecordingEnd()
        (unanswered, owed) = self.accept()
        (_, idle) = self.accept("stub-2")
        self.relay.network.streams.connect("n1", "_frp_connect", {}, opening)
        unanswered.write(b"x")
        for seconds, end, words in ((6, opening, "call_timeout_s"), (3, owed, "idle_timeout_s"), (1, idle, "stream_")):
            self.seconds(seconds)
            self.assertIsNone(end.close_reason)
            self.seconds(1)
            self.assertIn(words, end.close_reason)

    def test_idle_stream_waits_for_its_lost_link(self) -> None:
        _, end = self.accept()
        self.seconds(20)
        self.n1.transport.lose()
        for _ in range(10):
            self.relay.second()
        self.assertIsNone(end.close_reason)
        for _ in range(2):
            self.relay.second()
        self.assertIn("idle_timeout_s", end.close_reason)

    def test_same_id_replaces_first_connection(self) -> None:
        """relay sends no close, because it would end the second connection."""
        self.use(streams_max=1)
        (_, first) = self.accept()
        (_, second) = self.accept()
        self.assertEqual((bool(first.close_reason), second.close_reason, self.n1.take(frames.CLOSE)), (True, None, []))
        self.assertIn("majula.streams_max", str(self.assertRaises(Full, self.accept, "stub-2")))

    def test_unconfigured_targets_are_refused(self) -> None:
        self.use(targets=(MajulaTarget(address="tunnel:demo"),))
        for function, params, words in (
            ("_frp_dynamic_connect", {"tcp_target": "tunnel:other"}, "majula.targets"),
            ("_frp_dynamic_connect", {"tcp_target": "tunnel:demo"}, "there is no tunnel"),
            ("_frp_connect", {"code": ""}, "majula.targets"),
            ("_open_file_dynamic", {"filename": "a", "mode": "r"}, "majula.files"),
            ("_close_file", {}, "no such stub"),
            ("_open_file", {}, "function not found"),
        ):
            self.assertIn(words, self.n1.result("init", function, {"stub_id": "s", **params})["error"])
        self.eve.send(kinds.PULL, "_open_file_dynamic", {}, user="majula:n1")
        self.relay.door.turn()
        self.assertEqual([message.get(kinds.ERROR_CODE) for message in self.eve.receive()], [Denied.code])
        self.assertEqual((self.n1.take(frames.REQUEST), self.relay.network.streams.stubs), ([], {}))


class FileTests(StreamCase):
    """The shared directory contains one file, named ``there``."""

    def setUp(self) -> None:
        super().setUp()
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        (self.folder / "there").write_bytes(b"old")
        self.use(files=MajulaFiles(folder=str(self.folder), write=True, bytes_max=10_000))

    def open(self, filename: str, mode: str) -> Any:
        return self.n1.result("init", "_open_file_dynamic", {"stub_id": "stub-1", "filename": filename, "mode": mode})

    def names(self) -> list[str]:
        return sorted(path.name for path in self.folder.iterdir())

    def test_upload_gets_its_name_on_close(self) -> None:
        for name in ("a", f"{self.folder}/b"):
            stub = self.open(name, "w")["peer_stub_id"]
            self.send_chunk(stub, 2, b"lo")
            self.send_chunk(stub, 1, b"hel")
            self.assertFalse((self.folder / name).exists())
            if name == "a":
                self.n1.send(frames.CLOSE, "stub-1")
                self.seconds(6)
            else:
                self.assertTrue(self.n1.result("init", "_close_file", {"stub_id": stub})["ok"])
            self.assertEqual((self.folder / name).read_bytes(), b"hello")
            (self.folder / name).unlink()
        self.assertEqual(self.names(), ["there"])

    def test_close_may_overtake_data(self) -> None:
        """The file gets its name only when no data has followed the close for five seconds."""
        stub = self.open("a", "w")["peer_stub_id"]
        self.n1.send(frames.CLOSE, "stub-1")
        for seq in (1, 2, 4, 3):
            self.send_chunk(stub, seq, b"%d" % seq)
            self.seconds(5)
            self.assertNotIn("a", self.names())
        self.seconds(1)
        self.assertEqual((self.folder / "a").read_bytes(), b"1234")

    def test_upload_is_deleted_if_link_is_lost_after_close(self) -> None:
        """More data may have been in flight."""
        self.send_chunk(self.open("a", "w")["peer_stub_id"], 1, b"half")
        self.n1.send(frames.CLOSE, "stub-1")
        self.n1.transport.lose()
        for _ in range(11):
            self.relay.second()
        self.assertEqual(self.names(), ["there"])

    def test_download_larger_than_window_completes(self) -> None:
        content = Random(1).randbytes(600_000)
        received = b""
        (self.folder / "large").write_bytes(content)
        stub = self.open("large", "r")["peer_stub_id"]
        while pieces := self.received_chunks():
            received += b"".join(data for _, data in pieces)
            self.assertEqual(self.n1.take(frames.CLOSE), [])
            self.n1.send(frames.ACK, {"stub_id": stub, "ack": pieces[-1][0]})
        self.assertEqual((received, len(self.n1.take(frames.CLOSE))), (content, 1))

    def test_aborted_upload_leaves_nothing(self) -> None:
        self.send_chunk(self.open("a", "w")["peer_stub_id"], 1, bytes(2000))
        self.assert_logged("majula.files.bytes_max")
        self.assertEqual((len(self.n1.take(frames.CLOSE)), self.names()), (1, ["there"]))

        self.send_chunk(self.open("a", "w")["peer_stub_id"], 1, b"half")
        self.n1.transport.lose()
        for _ in range(11):
            self.relay.second()
        self.assertEqual(self.names(), ["there"])

        (self.folder / ".relay-1.part").touch()
        assert self.relay.home.folder is not None
        self.relay.home.folder.prepare()
        self.assertEqual(self.names(), ["there"])

    def test_own_files_are_not_sent(self) -> None:
        self.relay.own_files.add(private_paths(Config(data=str(self.folder))))
        (self.folder / "identity.key").write_bytes(b"secret")
        self.assertIn("the node's own data", self.open("identity.key", "r")["error"])

    def test_upload_cannot_take_the_name_of_an_own_file(self) -> None:
        self.relay.own_files.add(private_paths(Config(data=str(self.folder))))
        for name in ("relay.db-wal", "revoked.jsonl", "key-group.new.db"):
            self.assertIn("the node's own data", self.open(name, "w")["error"])
        self.assertEqual(self.names(), ["there"])

    def test_unsafe_paths_are_refused(self) -> None:
        outside = self.folder.parent / "outside"
        outside.write_bytes(b"secret")
        (self.folder / "link").symlink_to(outside)
        os.mkfifo(self.folder / "pipe")
        for name in ("../outside", str(outside), f"{self.folder}/../outside", "link", "pipe", ".hidden", "a\0"):
            self.assertEqual([list(self.open(name, mode)) for mode in "rw"], [["error"]] * 2, name)
        self.assertIn("will not be replaced", self.open("there", "w")["error"])
        self.assertIn("No such file", self.open("missing", "r")["error"])
        self.assertEqual((self.relay.network.streams.stubs, self.names()), ({}, ["link", "pipe", "there"]))

        self.use(files=MajulaFiles(folder=str(self.folder)))
        self.assertIn("majula.files.write", self.open("a", "w")["error"])
