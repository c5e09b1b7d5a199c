"""Regenerates ``docs/relay.proto`` from the admin operation table.

It also records any additions, which ``test_grpc_schema`` then requires later versions to keep.

    python -m relay.test.tools.make_proto
"""

from __future__ import annotations

import json
from collections.abc import Iterator

from relay.admin.grpc import schema
from relay.test.support.paths import DATA, DOCS
from relay.wire.protobuf import File, declaration, text

PROTO = DOCS / "relay.proto"
RECORD = DATA / "grpc1.json"
"""The record of every method, field and enum value that clients may depend on, with its declaration.

The declaration of one that a major release has removed is null, so that its number is never used again.
"""


def declared(file: File) -> Iterator[tuple[str, str]]:
    """Yield the name or number of each method, field and enum value, with its declaration."""
    assert file.service is not None
    for method in file.service.methods:
        stream = ("stream " * method.asks, "stream " * method.answers)
        yield f"rpc {method.name}", f"{stream[0]}{method.request} -> {stream[1]}{method.reply}"
    for shape in file.shapes:
        for field in shape.fields:
            yield f"{shape.name} {field.number}", declaration(field)
        for enumeration in shape.enumerations:
            for name, number in enumeration.values.items():
                yield f"{shape.name}.{enumeration.name} {number}", name


def broken(recorded: dict[str, str], now: dict[str, str]) -> list[str]:
    """Describe each recorded entry that has changed or disappeared. Additions are allowed."""
    return [f"{key} was {was!r} and is {now.get(key)!r}" for key, was in recorded.items() if now.get(key) != was]


def main() -> None:
    """Write the schema and the record, unless a recorded entry has changed."""
    file = schema.build_proto_file()
    now = dict(declared(file))
    recorded = json.loads(RECORD.read_text()) if RECORD.exists() else {}
    if wrong := broken(recorded, now):
        raise SystemExit("\n".join([*wrong, "give the field a new number instead"]))
    PROTO.write_text(text(file))
    RECORD.write_text(json.dumps(recorded | now, indent=0, sort_keys=True) + "\n")


if __name__ == "__main__":
    main()
