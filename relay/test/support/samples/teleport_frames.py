"""Sample Teleport frames."""

from __future__ import annotations

from relay.compat.teleport.protocol import frames
from relay.compat.teleport.protocol.frames import CALL, V6, Frame
from relay.compat.teleport.protocol.mapping import JSON

ROUTE = b"/group/home/test".hex()
PULL_3 = bytes.fromhex(f"0000002f 66 00 0000000000000008 01 00000010 {ROUTE} 00000003 613d62 70 080a1002")
NOT_FOUND_3 = b"%b/group/home/nosuch\0\0\0\x48%bj" % (
    bytes.fromhex("00000072 66 00 0000000000000007 02 00000012"),
    b"X-Reply-Error=%7B%22code%22%3A404%2C%22message%22%3A%22Not%20Found%22%7D",
)
PUSH_3 = bytes.fromhex("00000049 66 00 0000000000000000 03 0000001d")
PUSH_3 += b'/push/test?tag=from home-test\0\0\0\0j{"your_id":"call-1"}'
OK = "0006 636f64653d30"
ADD = bytes.fromhex(f"00000035 00 0131 01 09 2f6d6174682f616464 {OK} 000d") + b"author=andeyaj[1,2,3,4,5]"
STATUS = bytes.fromhex(f"00000023 00 0131 03 0c 2f707573682f737461747573 {OK} 0000 6a 227822")
BAD = bytes.fromhex("0000003f 00 0139 02 00 0031") + b"code=400&msg=Bad%20Message&cause=unexpected%20EOF\0\0\0"
AUTH = bytes.fromhex(f"0000002a 00 0131 04 00 {OK} 0000 73") + b"client-auth-info-12345"
HEARTBEAT = bytes.fromhex(f"00000023 00 0132 01 0a 2f686561727462656174 {OK} 0005 68625f3d33 6a")


def call(route: str, body: bytes = b"", type_: int = CALL, **meta: str) -> bytes:
    """A frame of version 7; ``meta`` begin with ``relay.``."""
    return frames.write(V6, Frame(type_, b"1", route, JSON, body, {f"relay.{k}": v for k, v in meta.items()}))
