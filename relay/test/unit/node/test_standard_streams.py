"""``sys.stdout`` and ``sys.stderr`` in a node's process."""

import faulthandler
import io
import os
import subprocess
import sys
from pathlib import Path

from twisted.logger import Logger, LoggingFile
from twisted.trial.unittest import SynchronousTestCase

from relay.node.process import standard_streams
from relay.node.process.logs import LogFile
from relay.node.process.standard_streams import LogStream, complete_standard_streams
from relay.util.log_text import format_log_message


class StreamCase(SynchronousTestCase):
    def setUp(self):
        self.lines = []
        logger = Logger(observer=lambda event: self.lines.append(format_log_message(event)))
        self.redirected = LoggingFile(logger, encoding="utf-8")
        self.stream = LogStream(self.redirected, None, None)


class WritingTests(StreamCase):
    def test_only_a_stream_that_twisted_has_redirected_is_replaced(self):
        other = io.StringIO()
        patches = [self.patch(sys, "stdout", self.redirected), self.patch(sys, "stderr", other)]
        complete_standard_streams(None)
        streams = (type(sys.stdout), sys.stderr)
        for patch in patches:
            patch.restore()
        self.assertEqual(streams, (LogStream, other))

    def test_each_printed_line_is_an_entry(self):
        self.stream.reconfigure(line_buffering=True)
        print("one\ntwo", 2, file=self.stream)
        self.assertEqual(self.lines, ["one", "two 2"])

    def test_text_and_bytes_keep_their_order(self):
        counts = [self.stream.write("a"), self.stream.buffer.write(bytearray(b"bc")), self.stream.write(b"d\n")]
        self.assertEqual((self.lines, counts), (["abcd"], [1, 2, 2]))

    def test_characters_and_credentials_may_arrive_byte_by_byte(self):
        for byte in "é redis://ann:pw@db\n".encode():
            self.stream.buffer.write(bytes([byte]))
            self.stream.buffer.flush()
            self.stream.flush()
        self.assertEqual(self.lines, ["é redis://********@db"])

    def test_invalid_bytes_are_escaped(self):
        self.stream.buffer.write(b"\xff\n")
        self.assertEqual(self.lines, ["\\xff"])

    def test_buffer_outlives_a_wrapper(self):
        for word in ("one", "two"):
            with io.TextIOWrapper(self.stream.buffer, "utf-8") as wrapper:
                print(word, file=wrapper)
        self.assertEqual(self.lines, ["one", "two"])


class LongLineTests(StreamCase):
    def setUp(self):
        super().setUp()
        self.patch(standard_streams, "PENDING_CHARACTERS_MAX", 40)

    def test_endless_line_is_logged_in_parts(self):
        self.stream.writelines("." * 100)
        self.assertEqual(self.lines, ["." * 41] * 2)

    def test_credential_is_not_cut(self):
        self.stream.writelines(["." * 30, " redis://ann:p", "w@db", "\n"])
        self.assertEqual(self.lines, ["." * 30, "redis://********@db"])

    def test_text_that_is_printed_at_once_stays_whole(self):
        print("word " * 20, file=self.stream)
        self.assertEqual(self.lines, ["word " * 20])


class DescriptorTests(StreamCase):
    def setUp(self):
        super().setUp()
        self.other_path = Path(self.mktemp())
        self.log_path = Path(self.mktemp())
        self.log_file = LogFile(self.log_path)
        self.addCleanup(self.log_file.close)

    def stream_to(self, path):
        original = open(path, "w")  # noqa: SIM115 - the clean-up closes it
        self.addCleanup(original.close)
        return LogStream(self.redirected, original, self.log_file)

    def descriptor_of_daemon(self):
        descriptor = self.stream_to(os.devnull).fileno()
        self.addCleanup(os.close, descriptor)
        return descriptor

    def rotate(self):
        self.log_path.rename(self.mktemp())
        self.log_file.write("rotated\n")

    def test_child_writes_to_the_original_stream(self):
        subprocess.run([sys.executable, "-Sc", "print('child')"], stdout=self.stream_to(self.other_path), check=True)
        self.assertEqual((self.other_path.read_text(), self.log_path.read_text()), ("child\n", ""))

    def test_faulthandler_writes_to_the_original_stream(self):
        faulthandler.dump_traceback(self.stream_to(self.other_path).buffer, all_threads=False)
        self.assertIn("in test_faulthandler_writes", self.other_path.read_text())

    def test_process_without_the_stream_has_no_descriptor(self):
        self.assertRaises(io.UnsupportedOperation, self.stream.fileno)

    def test_daemon_lends_only_one_descriptor(self):
        self.assertEqual(self.descriptor_of_daemon(), self.stream_to(os.devnull).fileno())

    def test_descriptor_of_a_daemon_follows_the_log_file(self):
        descriptor = self.descriptor_of_daemon()
        self.rotate()
        self.rotate()
        os.write(descriptor, b"crashed\n")
        self.assertEqual(self.log_path.read_text(), "rotated\ncrashed\n")

    def test_rotation_leaves_alone_a_descriptor_that_another_file_has_taken(self):
        descriptor = self.descriptor_of_daemon()
        os.dup2(self.stream_to(self.other_path).fileno(), descriptor)
        self.rotate()
        os.write(descriptor, b"data")
        self.assertEqual(self.other_path.read_text(), "data")
