"""What Majula's signaling server has in the place of STUN: a datagram of JSON, answered with its sender's address."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from msgspec import Meta

QUESTION_BYTES_MAX: Final = 1024
"""Of a datagram; Majula's server reads no more."""


class _Question(msgspec.Struct, forbid_unknown_fields=True):
    """An answer is none: by a forged source two servers could be made to answer each other for ever."""

    node_id: Annotated[str, Meta(max_length=255)]
    port: Annotated[int, Meta(ge=0, le=65_535)] = 0


def reflected(question: bytes, host: str, port: int, bytes_max: int | None) -> bytes | None:
    """The answer to a datagram from ``host`` and ``port``; None: it is no question. Of its keys the last are left out
    until it fits into ``bytes_max``."""
    if len(question) > QUESTION_BYTES_MAX:
        return None
    try:
        asked = msgspec.json.decode(question, type=_Question)
    except (msgspec.DecodeError, UnicodeError):
        return None
    said = {
        "success": True, "public_addr": f"[{host}]:{port}" if ":" in host else f"{host}:{port}", "public_port": port,
        "public_ip": host, "node_id": asked.node_id, "local_port": asked.port, "error_message": "",
    }  # fmt: skip
    while "public_addr" in said:
        answer = msgspec.json.encode(said)
        if bytes_max is None or len(answer) <= bytes_max:
            return answer
        said.popitem()
    return None
