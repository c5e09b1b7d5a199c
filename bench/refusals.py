"""Compares the cost of refusing 1 MiB with that of accepting 1 MiB, for handlers that take pydantic models.

    bin/compile bench/refusals.py [CASE…] [--codec msgpack]
    bin/compile bench/refusals.py --small

Each body is decoded as a handler's argument, in a process of its own that has 1 GiB of address space. The memory is
the growth of the peak resident size during the first call. The processor time is the median of five more, which take
turns with the valid body. To measure another revision, run this file with that revision's interpreter.

A refusal by the application's own validator is the dearest, because every value in the body is masked in its message.
"""

from __future__ import annotations

import argparse
import gc
import json
import resource
import subprocess
import sys
import time
import timeit
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from pydantic import BaseModel, Field, field_validator

from relay.app import Context
from relay.app.arguments import ArgumentDecoder
from relay.errors import BadBody
from relay.wire import kinds
from relay.wire.bodies import encode_body

MIB = 2**20
ADDRESS_SPACE_BYTES = 1024 * MIB
RATIO_MAX = 3
CALLS = 5
TIMEOUT_S = 60


class Line(BaseModel):
    sku: str
    name: str
    count: int
    price: float
    currency: str


class Order(BaseModel):
    lines: list[Line]


class Shipment(Line):
    orders: list[Order]


class Sale(Line):
    kind: Literal["sale"]


class Refund(Line):
    kind: Literal["refund"]


class ClosedLine(Line, extra="forbid"):
    pass


class CheckedLine(Line):
    @field_validator("currency")
    @classmethod
    def require_euros(cls, currency: str) -> str:
        if currency != "EUR":
            raise ValueError(f"{currency} is not accepted")
        return currency


class Tree(Line):
    left: Tree | None = None
    right: Tree | None = None


class Envelope(msgspec.Struct):
    order: Order


def make_line(number: int, **changes: Any) -> dict[str, Any]:
    return {"sku": f"a{number}", "name": "bolt", "count": number, "price": 1.5, "currency": "EUR", **changes}


def make_shipment(lines: list[Any]) -> dict[str, Any]:
    return {**lines[0], "orders": [{"lines": lines[start : start + 100]} for start in range(0, len(lines), 100)]}


def make_tree(lines: list[Any]) -> dict[str, Any]:
    middle = (len(lines) + 1) // 2
    halves = {"left": lines[1:middle], "right": lines[middle:]}
    return lines[0] | {side: make_tree(half) for side, half in halves.items() if half}


def make_dictionary(lines: list[Any]) -> dict[str, Any]:
    return {str(number): line for number, line in enumerate(lines)}


def make_refunds(lines: list[Any]) -> list[Any]:
    return [line | {"kind": "refund"} for line in lines]


class Case(NamedTuple):
    """A parameter's type, the function that arranges lines as its value, and the faults to try."""

    annotation: Any
    arrange: Callable[[list[Any]], Any]
    faults: tuple[str, ...] = ("all empty", "all misnamed", "last wrong")


CASES = {
    "list": Case(Order, lambda lines: {"lines": lines}),
    "dictionary": Case(dict[str, Line], make_dictionary),
    "nested": Case(Shipment, make_shipment),
    "union": Case(list[Sale | Line] | Order, list),
    "tagged-union": Case(list[Annotated[Sale | Refund, Field(discriminator="kind")]], make_refunds),
    "tree": Case(Tree, make_tree),
    "in-struct": Case(Envelope, lambda lines: {"order": {"lines": lines}}),
    "forbidden-keys": Case(list[ClosedLine], list, ("unknown keys", "last wrong")),
    "validator": Case(list[CheckedLine], list, ("all in dollars", "last in dollars")),
}
LINES: dict[str, Callable[[int], list[Any]]] = {
    "valid": lambda count: [make_line(number) for number in range(count)],
    "all empty": lambda count: [{}] * count,
    "all misnamed": lambda count: [{key.upper(): item for key, item in make_line(count).items()}] * count,
    "last wrong": lambda count: [*LINES["valid"](count), make_line(0, count="many")],
    "unknown keys": lambda count: [make_dictionary([0] * count)],
    "all in dollars": lambda count: [make_line(number, currency="USD") for number in range(count)],
    "last in dollars": lambda count: [*LINES["valid"](count), make_line(0, currency="USD")],
}


def make_body(case: Case, fault: str, codec: int) -> bytes:
    """Return a body within a percent of 1 MiB."""
    count = 10_000
    while True:
        body = encode_body(case.arrange(LINES[fault](count)), codec)
        if abs(len(body) - MIB) < MIB / 100:
            return body
        count = count * MIB // len(body)


def make_caller(annotation: Any, codec: int) -> Callable[[bytes], bool]:
    """Return a function that calls a handler with a body, and returns whether the body was accepted."""

    def handler(value: Any) -> None:
        pass

    handler.__annotations__["value"] = annotation
    decoder = ArgumentDecoder(handler, Context, "handler")

    def call(body: bytes) -> bool:
        try:
            decoder.call(handler, body, codec, None)
        except BadBody:
            return False
        return True

    return call


def peak_mib() -> float:
    # ``getrusage`` would include the peak of the parent process.
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def measure_standard_input(case: Case, codec: int) -> None:
    resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE_BYTES, ADDRESS_SPACE_BYTES))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    body, valid_body = msgspec.msgpack.decode(sys.stdin.buffer.read())
    call = make_caller(case.annotation, codec)
    before_mib = peak_mib()
    is_accepted = call(body)
    mib = peak_mib() - before_mib
    if is_accepted != (body == valid_body):
        raise SystemExit(f"the body was wrongly {'accepted' if is_accepted else 'refused'}")

    def time_ms(timed_body: bytes) -> float:
        gc.collect()
        started_at = time.process_time()
        call(timed_body)
        return (time.process_time() - started_at) * 1000

    pairs = [(time_ms(body), time_ms(valid_body)) for _ in range(CALLS)]
    print(json.dumps([median(ms for ms, _ in pairs), median(ms / valid_ms for ms, valid_ms in pairs), mib]))


def measure_in_child(name: str, codec: str, body: bytes, valid_body: bytes) -> list[float]:
    """Return a body's milliseconds, their ratio to those of the valid body, and its MiB. A failure gives infinity."""
    command = [sys.executable, __file__, name, "--codec", codec, "--child"]
    bodies = msgspec.msgpack.encode((body, valid_body))
    try:
        output = subprocess.check_output(command, input=bodies, timeout=TIMEOUT_S)
    except subprocess.SubprocessError:
        return [float("inf")] * 3  # A process that runs out of memory may abort or hang.
    return msgspec.json.decode(output, type=list[float])


def compare(name: str, codec: str) -> None:
    case = CASES[name]
    valid_body = make_body(case, "valid", kinds.CODEC_NUMBERS[codec])
    valid_ms, _, valid_mib = measure_in_child(name, codec, valid_body, valid_body)
    print(f"{name:15}{'valid':16}{valid_ms:6.0f} ms{valid_mib:5.0f} MiB")
    for fault in case.faults:
        body = make_body(case, fault, kinds.CODEC_NUMBERS[codec])
        ms, time_ratio, mib = measure_in_child(name, codec, body, valid_body)
        ratios = f"time {time_ratio:.1f}x, memory {mib / valid_mib:.1f}x"
        verdict = "" if max(time_ratio, mib / valid_mib) <= RATIO_MAX else f": over {RATIO_MAX}x"
        print(f"{'':15}{fault:16}{ms:6.0f} ms{mib:5.0f} MiB   {ratios}{verdict}", flush=True)


def measure_small_call(codec: int) -> None:
    call = make_caller(Order, codec)
    body = encode_body({"lines": [make_line(1)]}, codec)
    times = timeit.repeat(lambda: call(body), timer=time.process_time, repeat=200, number=1000)
    print(f"a valid call of {len(body)} bytes: {min(times) * 1000:.2f} us")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--codec", choices=("json", "msgpack"), default="json")
    parser.add_argument("--small", action="store_true", help="measure a small, valid call instead")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    codec = kinds.CODEC_NUMBERS[options.codec]
    if options.child:
        measure_standard_input(CASES[options.cases[0]], codec)
    elif options.small:
        measure_small_call(codec)
    else:
        for name in options.cases:
            compare(name, options.codec)


if __name__ == "__main__":
    main()
