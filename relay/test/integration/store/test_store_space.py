"""Tests for a SQLite store that fills up its file, or a small volume of its own."""

import os
import shutil
import subprocess
from pathlib import Path

from relay.errors import Full
from relay.interfaces.records import ACKED, HistoryAppend, LastValue, QueuePut, QueueSettlement, Retention
from relay.store.sqlite.store import space_problems, tick_together
from relay.test.support.faults.sqlite_faults import InFile
from relay.test.support.requirements import require

FRAME = bytes(20_000)
VOLUME_BYTES = 32 << 20


class FillingTests:
    """Subclasses choose the limit, with ``open_store``."""

    now_ms = 1

    def setUp(self):
        self.filled = self.open_store()

    def write(self, method, *arguments):
        results = []
        method(*arguments, results.append)
        self.filled.run_once()
        self.filled.writer.checkpoint()  # The store has no threads.
        return results[0]

    def publish(self, channel, realm="r", frame=FRAME, **limits):
        (append,) = self.write(
            self.filled.history.append, [HistoryAppend(realm, channel, frame, 1, Retention(**limits))]
        )
        return append.error

    def enqueue(self, queue, frame=FRAME, **fields):
        (put,) = self.write(self.filled.queues.put, [QueuePut("r", queue, frame, 1, **fields)])
        return put.error

    def flood(self, write):
        """Call ``write`` with rising numbers until it is refused, and return how often it has succeeded."""
        count = 0
        while (error := write(count)) is None:
            count += 1
        self.assertIsInstance(error, Full)
        return count

    def tick(self):
        tick_together([self.filled])
        self.filled.run_once()

    def test_flooded_channel_leaves_room_for_others(self):
        self.flood(lambda _: self.publish("flood"))
        self.assertEqual([self.publish("chat"), self.enqueue("jobs")], [None, None])

    def test_flooded_queue_leaves_room_for_others(self):
        self.flood(lambda _: self.enqueue("flood"))
        self.assertEqual([self.publish("chat"), self.enqueue("jobs")], [None, None])

    def test_realm_with_many_small_channels_leaves_room_for_another(self):
        self.flood(lambda number: self.publish(f"small.{number}"))
        self.assertIsNone(self.publish("chat", realm="other"))

    def test_flood_of_many_channels_leaves_room_for_a_small_one(self):
        for channel in range(50):
            self.publish(f"flood.{channel}", frame=FRAME * 3)
        self.flood(lambda number: self.publish(f"flood.{number % 50}", frame=bytes(1000)))
        self.assertEqual([self.publish(f"chat.{number}", frame=bytes(1000)) for number in range(15)], [None] * 15)

    def test_large_channel_at_its_own_limit_continues(self):
        count = self.flood(lambda _: self.publish("flood"))
        self.assertIsNone(self.publish("flood", messages_max=count))

    def test_end_of_a_job_is_stored_in_the_largest_queue(self):
        self.flood(lambda _: self.enqueue("results"))
        self.assertIsNone(self.enqueue("results", freed_bytes=100))

    def test_problem_names_the_largest_channel_to_operators_before_any_refusal(self):
        self.publish("small")
        while not space_problems([self.filled]):
            self.assertIsNone(self.publish("flood"))
        self.tick()
        (problem,) = space_problems([self.filled])
        self.assertRegex(
            problem.message, r"largest: the channel 'flood' in realm 'r' \([\d.]+ MiB\), the channel 'small'"
        )
        self.assertNotIn("flood", problem.public_message)
        self.assertEqual([self.publish("flood") for _ in range(10)], [None] * 10)

    def fill_completely(self):
        self.enqueue("jobs")
        self.flood(lambda _: self.publish("flood"))
        for frame in (FRAME, b"x" * 500):
            self.flood(lambda number, frame=frame: self.publish("c", f"{len(frame)}.{number}", frame))

    def test_completely_full_store_takes_acknowledgements(self):
        self.fill_completely()
        (settlement,) = self.write(self.filled.queues.settle, [QueueSettlement("r", "jobs", 1, ACKED)])
        self.assertIsNone(settlement.error)

    def test_completely_full_store_announces_that_it_refuses_last_values(self):
        self.assertEqual(self.filled.last_values.refusal(len(FRAME)), "")
        self.fill_completely()
        self.assertIn("the store is full", self.filled.last_values.refusal(len(FRAME)))

    def test_writes_resume_after_a_purge(self):
        self.fill_completely()
        self.assertIsNone(self.write(self.filled.history.purge, "r", "flood"))
        for _ in range(2):
            self.tick()
        self.assertIsNone(self.publish("flood"))


class FileLimitTests(FillingTests, InFile):
    def open_store(self):
        return self.store(file_bytes_max=8 << 20)

    def test_stored_last_values_can_be_read_back(self):
        stored = LastValue("r", "door", b"closed", 5, 9)
        self.write(self.filled.last_values.keep, [stored])
        refused = [LastValue("r", name, b"open", 6) for name in ("door", "window")]
        expected = [stored, LastValue("r", "window", b"", 0)]
        self.assertEqual(self.write(self.filled.last_values.read_stored, refused), expected)


class VolumeTests(FillingTests, InFile):
    def open_store(self):
        require("mount")
        self.volume = Path(self.mktemp()).absolute()
        self.volume.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={VOLUME_BYTES}", "tmpfs", self.volume], check=True)
        self.addCleanup(subprocess.run, ["umount", "--lazy", self.volume], check=True)
        self.path = os.path.join(self.volume, "relay.db")
        return self.opened()

    def test_reserve_remains_for_keys_and_revocations(self):
        self.fill_completely()
        self.assertGreater(shutil.disk_usage(self.volume).free, VOLUME_BYTES // 10)

    def test_one_large_transaction_cannot_use_up_the_space_for_its_checkpoint(self):
        batch = [HistoryAppend(f"realm{number}", "c", bytes(1 << 20), 1, Retention()) for number in range(32)]
        self.write(self.filled.history.append, batch)
        self.assertIsNone(batch[0].error)
        self.assertTrue(self.filled.writer.checkpointer.is_idle)
