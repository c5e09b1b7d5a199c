"""Sample Majula frames."""

from __future__ import annotations

HEARTBEAT = (
    '{"node2":{"node1":{"source":"node2","target":"node1","cost":71262849,"version":1,"Channel":"node2-1",'
    '"LastUpdateTime":"2026-11-20T22:57:17.606384075Z"}}}'
)
