"""Measures what it costs to refuse a document that is nested too deeply or has costly keys, and to accept others.

Each case runs in a process of its own, which calls the node's parsers directly. The exit status is 1 if a refusal takes
100 ms of CPU or 20 MB, or if a flat document is refused. A second table shows what the check of keys adds to ordinary
bodies, and the cost of refusing keys. It has no target.

A cheap refusal of YAML needs libyaml, which PyYAML's wheels include. Without it, or after syntax that libyaml rejects,
refusing a text can cost as much as accepting it.
"""

from __future__ import annotations

import gc
import itertools
import resource
import sys
import time
import timeit
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Any, Final, NamedTuple

import cbor2
import msgspec

from relay.dialects.wamp import cbor_values
from relay.dialects.wamp.serializers import CBOR
from relay.errors import RelayError
from relay.node.config_sources.app_config import TEXT_LETTERS_MAX, Format, encode_entry
from relay.wire import kinds
from relay.wire.bodies import decode_body

CPU_MS_MAX: Final = 100
MEMORY_MB_MAX: Final = 20
BODY_BYTES: Final = 1_048_576


class Case(NamedTuple):
    """A text, and the call that parses it."""

    name: str
    parse: Callable[[], object]
    is_too_deep: bool


def document_cases(text_format: Format, start: str, item: str, end: str, *levels: str) -> Iterator[Case]:
    """Yield texts of the greatest length: a flat one, deep ones, and flat ones whose end is deep.

    Args:
        item: One flat item, in which ``#`` stands for its number.
        levels: Each is the text that comes first, and after a ``|`` the text that opens one level.
    """

    def flat(length: int) -> str:
        count = (length - len(start)) // len(item.replace("#", "00000"))
        return start + "".join(item.replace("#", f"1{number:04}") for number in range(count))

    def case(name: str, text: str, *, is_too_deep: bool) -> Case:
        assert len(text) <= TEXT_LETTERS_MAX
        return Case(f"{text_format}, {name}", partial(encode_entry, text, text_format), is_too_deep)

    yield case("flat", flat(TEXT_LETTERS_MAX - len(end)) + end, is_too_deep=False)
    for pattern in levels:
        first, level = pattern.split("|")
        deep = first + level * ((TEXT_LETTERS_MAX - len(first)) // len(level))
        yield case(f"only {level!r}", deep, is_too_deep=True)
        yield case(f"flat, then {level!r}", flat(TEXT_LETTERS_MAX - 1000) + deep[:1000], is_too_deep=True)


def all_cases() -> Iterator[Case]:
    """Yield the documents of ``$config``, and then the bodies of messages."""
    yield from document_cases("json", "[", "[#],", "0]", "|[")
    yield from document_cases("yaml", "", "- [#]\n", "", "- |[", "|- ")
    yield from document_cases("toml", "", "k#=[1]\n", "", "|a.", "a=|[")
    yield from document_cases("xml", "<a>", "<b>#</b>", "</a>", "|<a>")
    yield Case("JSON body", partial(decode_body, b"[" * BODY_BYTES, kinds.JSON), is_too_deep=True)
    yield Case("MessagePack body", partial(decode_body, b"\x91" * BODY_BYTES, kinds.MSGPACK), is_too_deep=True)
    yield Case("CBOR message", partial(CBOR.read, b"\x81" * BODY_BYTES), is_too_deep=True)


def measure(case: Case) -> tuple[float, float, str]:
    """Return the CPU time in ms, the growth of the peak resident memory in MB, and the error or ""."""
    before_kb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    started_s = time.process_time()
    error = ""
    try:
        case.parse()
    except RelayError as refusal:
        error = str(refusal)
    cpu_ms = (time.process_time() - started_s) * 1000
    return cpu_ms, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kb) / 1024, error


def least_cpu_ms(parse: Callable[[], object], size: int) -> float:
    """Return the CPU time of one call, in the best of five rounds. As in a node, the garbage collector is on."""
    calls = max(1, BODY_BYTES // size)
    rounds = timeit.repeat(parse, "gc.enable()", time.process_time, repeat=5, number=calls, globals={"gc": gc})
    return min(rounds) / calls * 1000


def print_key_costs() -> None:
    """Print the time to decode ordinary bodies with the library alone and with relay, and to refuse costly keys."""
    record = {"name": "Ann Example", "score": 1234, "tags": ["a", "b"]}
    typed = list[dict[Any, Any]]
    formats: dict[str, tuple[Callable[[Any], bytes], Callable[[bytes], Any], Callable[[bytes], Any]]] = {
        "MessagePack": (msgspec.msgpack.encode, msgspec.msgpack.decode, partial(decode_body, codec=kinds.MSGPACK)),
        "typed MessagePack": (
            msgspec.msgpack.encode,
            partial(msgspec.msgpack.decode, type=typed),
            partial(decode_body, codec=kinds.MSGPACK, type=typed),
        ),
        "CBOR": (cbor2.dumps, cbor2.loads, cbor_values.loads),
        "typed JSON": (
            msgspec.json.encode,
            partial(msgspec.json.decode, type=typed),
            partial(decode_body, codec=kinds.JSON, type=typed),
        ),
    }
    for name, (encode, unchecked, checked) in formats.items():
        for keys, item in (("string", record), ("integer", dict(enumerate(record.values())))):
            for size in (16_384, BODY_BYTES):
                body = encode([item] * (size // len(encode(item))))
                before_ms = least_cpu_ms(partial(unchecked, body), size)
                after_ms = least_cpu_ms(partial(checked, body), size)
                print(f"{name}, {keys} keys, {size // 1024} KiB: {before_ms:.2f} ms, {after_ms:.2f} ms with the check")

    # The hashes of -1 and -2 are equal. A dictionary of these keys would take too long to build.
    pairs = [item for key in itertools.islice(itertools.product((-1, -2), repeat=16), 58_000) for item in (key, 0)]
    count = (len(pairs) // 2).to_bytes(2)
    arrays_msgpack = b"\xde" + count + b"".join(map(msgspec.msgpack.encode, pairs))
    arrays_cbor = b"\x81\xb9" + count + b"".join(map(cbor2.dumps, pairs))
    integers = {str(number * sys.hash_info.modulus): 0 for number in range(BODY_BYTES // 29)}
    for name, parse in (
        ("MessagePack", partial(decode_body, arrays_msgpack, kinds.MSGPACK)),
        ("CBOR", partial(CBOR.read, arrays_cbor)),
        ("typed JSON", partial(decode_body, msgspec.json.encode(integers), kinds.JSON, dict[int, int])),
    ):
        cpu_ms, _, error = measure(Case(name, parse, is_too_deep=False))
        print(f"{name}, costly keys: {cpu_ms:.0f} ms  {error}")


def main() -> int:
    """Print a row for each case, and return the exit status."""
    has_missed = False
    for case in all_cases():
        with ProcessPoolExecutor(1, get_context("fork")) as pool:
            cpu_ms, memory_mb, error = pool.submit(measure, case).result()
        if case.is_too_deep:
            names_depth = "deep" in error or "depth" in error
            is_met = names_depth and cpu_ms < CPU_MS_MAX and memory_mb < MEMORY_MB_MAX
        else:
            is_met = not error
        has_missed |= not is_met
        print(f"{case.name:26}{cpu_ms:7.1f} ms{memory_mb:6.1f} MB  {'ok' if is_met else 'MISSED'}  {error}")
    print_key_costs()
    return int(has_missed)


if __name__ == "__main__":
    sys.exit(main())
