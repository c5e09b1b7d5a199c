"""Tests for the power cut simulator: synced data survives and unsynced data is lost."""

from __future__ import annotations

import random
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.faults import power_cut

WRITER = """
import os, signal, sqlite3, sys
os.chdir(sys.argv[1])
def directory():
    fd = os.open(".", os.O_RDONLY); os.fsync(fd); os.close(fd)
"""
DIE = "\nos.kill(os.getpid(), signal.SIGKILL)\n"


class PowerCutTests(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.directory)
        self.data = self.directory / "data"
        self.data.mkdir()
        self.log = self.directory / "log"
        self.library = power_cut.build(self.directory)

    def run_and_crash(self, program: str) -> None:
        """Run ``program`` in a child process that kills itself at the end."""
        env = power_cut.environment(self.library, self.data, self.log)
        ran = subprocess.run(
            [sys.executable, "-c", WRITER + program + DIE, str(self.data)], env=env, capture_output=True, check=False
        )
        self.assertEqual((ran.returncode, ran.stderr), (-9, b""))

    def contents(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.data.iterdir()}

    def test_unsynced_bytes_are_lost(self):
        self.run_and_crash("""
f = os.open("a", os.O_RDWR | os.O_CREAT); os.write(f, b"synced"); os.fdatasync(f); directory()
os.pwrite(f, b"XX", 2); os.write(f, b" and more"); os.ftruncate(f, 3)
g = os.open("b", os.O_WRONLY | os.O_CREAT | os.O_APPEND); os.write(g, b"never")
with open("a", "ab") as h: h.write(b"tail")
""")
        self.assertEqual(self.contents(), {"a": b"syXtail", "b": b"never"})
        report = power_cut.cut(self.log, self.data)
        self.assertEqual(self.contents(), {"a": b"synced"})
        self.assertEqual((report.syncs, report.lost), (2, 6))

    def test_name_changes_need_directory_sync(self):
        self.run_and_crash("""
for name in "abc":
    with open(name, "wb") as f: f.write(name.encode()); f.flush(); os.fsync(f.fileno())
directory()
os.unlink("a"); directory()
os.unlink("b"); os.rename("c", "d")
with open("new", "wb") as f: f.write(b"new"); f.flush(); os.fsync(f.fileno())
os.rename("new", "d")
""")
        self.assertEqual(self.contents(), {"d": b"new"})
        power_cut.cut(self.log, self.data)
        self.assertEqual(self.contents(), {"b": b"b", "c": b"c", "new": b"new"})

    def test_unsynced_sectors_may_partly_survive(self):
        seen = set()
        for seed in range(12):
            shutil.rmtree(self.data)
            self.data.mkdir()
            self.run_and_crash("""
f = os.open("a", os.O_RDWR | os.O_CREAT); os.write(f, b"A" * 2048); os.fsync(f); directory()
os.pwrite(f, b"B" * 1536, 512)
""")
            power_cut.cut(self.log, self.data, random.Random(seed))
            content = self.contents()["a"]
            self.assertEqual(content[:512], b"A" * 512)
            sectors = [content[at : at + 512] for at in range(512, 2048, 512)]
            self.assertTrue(all(sector in (b"A" * 512, b"B" * 512) for sector in sectors))
            seen.add(tuple(sector[:1] for sector in sectors))
        self.assertGreater(len(seen), 3)

    def test_sqlite_needs_sync_to_survive(self):
        """With ``synchronous=OFF``, commits are lost. This shows that the simulator can detect missing syncs."""
        surviving = {}
        for level in ("FULL", "OFF"):
            shutil.rmtree(self.data)
            self.data.mkdir()
            self.run_and_crash(f"""
d = sqlite3.connect("x.db", isolation_level=None)
d.execute("PRAGMA journal_mode=WAL"); d.execute("PRAGMA synchronous={level}"); d.execute("CREATE TABLE t (n)")
for n in range(20): d.execute("INSERT INTO t VALUES (?)", (n,))
d.execute("BEGIN"); d.execute("INSERT INTO t VALUES (99)")
""")
            power_cut.cut(self.log, self.data)
            try:
                connection = sqlite3.connect(self.data / "x.db")
                surviving[level] = [row[0] for row in connection.execute("SELECT n FROM t")]
            except sqlite3.DatabaseError:
                surviving[level] = []
            finally:
                connection.close()
        self.assertEqual(surviving["FULL"], list(range(20)))
        self.assertLess(len(surviving["OFF"]), 20)

    def test_shared_mapping_makes_cut_fail(self):
        """The simulator cannot track such writes, so it fails instead of passing wrongly."""
        self.run_and_crash("""
import mmap
f = os.open("a", os.O_RDWR | os.O_CREAT); os.write(f, bytes(4096)); m = mmap.mmap(f, 4096); m[:3] = b"abc"
""")
        self.assertRaises(power_cut.CannotFollow, power_cut.cut, self.log, self.data)
