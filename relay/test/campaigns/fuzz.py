"""Fuzzes relay's parsers in-process, with atheris guiding the mutations by coverage.

    python -m relay.test.campaigns.fuzz [--seconds 120] [--only NAME] [--jobs N] [--seed 1]

Every input must produce messages or a protocol error, within ``CPU_S_MAX`` and ``ALLOCATED_BYTES_MAX``. For each parser
in ``fuzz_targets.TARGETS``, the campaign prints the number of inputs and crashes, the CPU time of the slowest input and
the largest allocation. The times include the overhead of tracing coverage and memory. Each distinct crash is printed
with its input, which ``--only NAME --replay HEX`` runs again.

It needs the ``fuzz`` extra. ``test_fuzz`` runs a short seeded sample without atheris.
"""

from __future__ import annotations

import argparse
import gc
import os
import random
import subprocess
import sys
import tempfile
import time
import traceback
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FunctionType
from typing import Final

from twisted.logger import LogLevel, formatEvent, globalLogPublisher

from relay.test.campaigns.fuzz_targets import SEPARATOR, TARGETS
from relay.test.campaigns.garbage_inputs import mutated

INPUT_BYTES_MAX: Final = 16_384
CPU_S_MAX: Final = 1.0
ALLOCATED_BYTES_MAX: Final = 16_000_000
INPUTS_PER_PARSER: Final = 500
"""A parser's node is replaced after this many inputs, so that the state they leave behind stays small."""
GUIDED: Final = tuple(
    f"relay.{package}." for package in ("dialects", "wire", "http", "http2", "protocols", "nat.ice", "cluster.links")
)
"""The packages whose coverage guides the mutations."""
COSTLY_VALUES: Final = (
    b"[" * 1500 + b"]" * 1500,
    b'{"a":' * 1500 + b"1" + b"}" * 1500,
    b"\x91" * 1500 + b"\0",
    b"\x81" * 390 + b"\0",
    b"9" * 5000,
    b"18446744073709551616",
    b"1e999",
    b"-1",
    b"NaN",
    b"null",
    b"a" * 3000,
    b"a." * 1500,
    b"\\ud800",
    b"\\u0000",
    b"\xff" * 10,
    b"\xdd\xff\xff\xff\xff",
    b"\xd4\x01\x00",
    b"\x81\xc0\x01",
    b"\x9a\xff\xff\xff\xff",
    b"\xd8\x1c\x81\xd8\x1d\x00",
    b"\xc2\x49" + b"\xff" * 9,
    b"\xd8\x23\x62a*",
)
"""Values in JSON, MessagePack and CBOR that random changes are unlikely to produce."""


class Fuzzer:
    """Runs inputs through one target and records the results. Use it as a context manager.

    Attributes:
        crashes: The first input and report for each distinct failure. An error in the log is a failure too.
    """

    def __init__(self, name):
        self.name = name
        self.target = TARGETS[name]
        self.inputs = 0
        self.crashes = {}
        self.total_s = self.slowest_s = 0.0
        self.allocated_bytes = 0
        self._parse = self.target.start()
        self._input = b""

    def __enter__(self):
        globalLogPublisher.addObserver(self._logged)
        # The seeds trigger the lazy imports, which must not count as the cost of an input.
        for data in self.target.seeds:
            self._input = data
            self._parse(data)
        tracemalloc.start()
        return self

    def __exit__(self, *error):
        tracemalloc.stop()
        globalLogPublisher.removeObserver(self._logged)

    def mutate(self, data, rng):
        """Damage ``data``, insert a costly value into it, or append a seed."""
        at = rng.randrange(len(data) + 1)
        match rng.randrange(5):
            case 0:
                # After a delimiter, the value has a good chance of replacing another one.
                at = data.find(rng.choice(b':[,"'), at) + 1 or at
                data = data[:at] + rng.choice(COSTLY_VALUES) + data[at + rng.randrange(3) :]
            case 1:
                data += SEPARATOR + rng.choice(self.target.seeds)[1:]
            case _:
                data = mutated(data, rng)
        return data[:INPUT_BYTES_MAX]

    def run(self, data):
        """Run one input."""
        self.inputs += 1
        self._input = data
        if not self.inputs % INPUTS_PER_PARSER:
            self._parse = self.target.start()
        tracemalloc.reset_peak()
        before, _ = tracemalloc.get_traced_memory()
        gc.disable()  # A full collection is not the cost of this input.
        started = time.thread_time()
        try:
            self._parse(data)
        except Exception as error:  # noqa: BLE001 - reported as a crash
            self._raised(error)
            self._parse = self.target.start()
        finally:
            spent_s = time.thread_time() - started
            gc.enable()
        allocated = tracemalloc.get_traced_memory()[1] - before
        self.total_s += spent_s
        self.slowest_s = max(self.slowest_s, spent_s)
        self.allocated_bytes = max(self.allocated_bytes, allocated)
        if spent_s > CPU_S_MAX:
            self._crashed("time", f"took {spent_s:.2f} s of CPU time")
        if allocated > ALLOCATED_BYTES_MAX:
            self._crashed("memory", f"allocated {allocated} bytes")

    def report(self):
        """Return a line of figures, followed by the crashes."""
        figures = (
            f"{self.name:20} {self.inputs:8} inputs in {self.total_s:5.1f} s of CPU {len(self.crashes):3} crashes   "
            f"slowest {self.slowest_s * 1000:6.1f} ms   largest allocation {self.allocated_bytes / 1000:7.0f} kB"
        )
        return "\n".join([figures, *(f"{text}\ninput: {data.hex()}" for data, text in self.crashes.values())])

    def _logged(self, event):
        if "log_failure" in event:
            self._raised(event["log_failure"].value)
        elif event["log_level"] >= LogLevel.error:
            self._crashed(event.get("log_format"), formatEvent(event))

    def _raised(self, error):
        place = [(frame.filename, frame.lineno) for frame in traceback.extract_tb(error.__traceback__)[-1:]]
        self._crashed((type(error), *place), "".join(traceback.format_exception(error, limit=-6)))

    def _crashed(self, key, text):
        self.crashes.setdefault(key, (self._input, text))


def reached_functions(target):
    """Return the guiding functions that the target's seeds call. Instrumenting all of them would take too long."""
    called = set()
    parse = target.start()
    sys.setprofile(lambda frame, event, argument: called.add(id(frame.f_code)))
    for data in target.seeds:
        parse(data)
    sys.setprofile(None)
    functions = (
        candidate
        for candidate in gc.get_objects()
        if type(candidate) is FunctionType and id(candidate.__code__) in called
    )
    return [function for function in functions if f"{function.__module__}.".startswith(GUIDED)]


def fuzz(name, seconds, seed, corpus):
    """Fuzz one target, print its report and exit the process, because libFuzzer never returns."""
    import atheris  # Imported here because the seeded test runs without it.

    def mutate(data, bytes_max, seed):
        rng = random.Random(seed)
        return atheris.Mutate(data, bytes_max) if rng.random() < 0.5 else fuzzer.mutate(data, rng)[:bytes_max]

    def run(data):
        fuzzer.run(data)
        if time.monotonic() > deadline:
            print(fuzzer.report(), flush=True)
            os._exit(bool(fuzzer.crashes))

    with Fuzzer(name) as fuzzer:
        tracemalloc.stop()  # It would slow down the instrumentation.
        for function in reached_functions(fuzzer.target):
            atheris.instrument_func(function)
        gc.freeze()
        tracemalloc.start()
        for number, data in enumerate(fuzzer.target.seeds):
            Path(corpus, str(number)).write_bytes(data)
        flags = [f"-seed={seed}", f"-max_len={INPUT_BYTES_MAX}", "-timeout=60", f"-artifact_prefix={corpus}/"]
        atheris.Setup([name, corpus, *flags], run, custom_mutator=mutate)
        deadline = time.monotonic() + seconds
        atheris.Fuzz()


def fuzz_in_child(name, seconds, seed):
    """Fuzz one target in a process of its own, print the result, and return whether it passed."""
    with tempfile.TemporaryDirectory() as corpus:
        arguments = ["--only", name, "--seconds", str(seconds), "--seed", str(seed), "--corpus", corpus]
        child = subprocess.run(
            [sys.executable, "-m", __spec__.name, *arguments], capture_output=True, text=True, errors="replace"
        )
    print(child.stdout.rstrip() or f"{name}: exited with {child.returncode}\n{child.stderr[-3000:]}", flush=True)
    return child.returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120, help="wall time for each parser")
    parser.add_argument("--only", action="append", choices=TARGETS, metavar="NAME", help=", ".join(TARGETS))
    parser.add_argument("--jobs", type=int, default=1, help="how many parsers to fuzz at a time")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--replay", type=bytes.fromhex, metavar="HEX", help="run only this input")
    parser.add_argument("--corpus", help=argparse.SUPPRESS)
    options = parser.parse_args()
    names = options.only or list(TARGETS)
    if options.replay is not None:
        if len(names) != 1:
            parser.error("--replay needs exactly one --only")
        with Fuzzer(names[0]) as fuzzer:
            fuzzer.run(options.replay)
        print(fuzzer.report())
        return int(bool(fuzzer.crashes))
    if options.corpus:
        fuzz(names[0], options.seconds, options.seed, options.corpus)
    with ThreadPoolExecutor(options.jobs) as pool:
        passed = list(pool.map(lambda name: fuzz_in_child(name, options.seconds, options.seed), names))
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
