"""Sample Centrifuge commands and their JSON encoding."""

from __future__ import annotations

import json

from relay.test.support.fixtures.centrifuge import Json

SEEDS: tuple[Json, ...] = (
    {"id": 1, "connect": {"token": "a.b.c", "data": {"x": [1.5]}, "subs": {"kept:a": {"recover": True, "offset": 2}}}},
    {"id": 2, "subscribe": {"channel": "kept:a", "recover": True, "epoch": "x", "offset": 1, "join_leave": True}},
    {
        "id": 2,
        "subscribe": {
            "channel": "a",
            "tf": {
                "op": "or",
                "nodes": [
                    {"key": "t", "cmp": "in", "vals": ["a", "b"]},
                    {"key": "p", "cmp": "gt", "val": "1"},
                ],
            },
        },
    },
    {"id": 3, "publish": {"channel": "kept:a", "data": {"text": "é"}}},
    {"id": 4, "presence": {"channel": "a"}},
    {"id": 5, "presence_stats": {"channel": "a"}},
    {"id": 6, "unsubscribe": {"channel": "kept:a"}},
    {},
    {"id": 7, "history": {"channel": "kept:a", "limit": -1, "since": {"offset": 1, "epoch": "x"}, "reverse": True}},
    {"id": 8, "rpc": {"method": "m", "data": None}},
    {"send": {"data": 1}},
    {"id": 9, "refresh": {"token": "a.b.c"}},
    {"id": 10, "sub_refresh": {"channel": "kept:a", "token": "a.b.c"}},
)


def lines(*said: object) -> bytes:
    """Commands as a frame has them."""
    return b"\n".join(json.dumps(each).encode() for each in said)
