"""Writes calls to the node's log, each with its request, its reply and its duration."""

import json
import logging
from contextlib import suppress

from relay.app import singleton
from relay.errors import DeadlineExceeded
from relay.interfaces import IConnectableNode, IRelayPlugin, implementer

PROCEDURES = "home.**"

log = logging.getLogger("calls")


class Home:
    def add(self, a: int, b: int) -> int:
        return a + b


@implementer(IRelayPlugin)
class CallLog:
    name = "call_log"

    def routes(self) -> list[object]:
        return [Home()]

    def start(self, node: IConnectableNode) -> None:
        self.node = node

    # A trace covers all nodes and workers, so only one of them must follow it.
    @singleton
    async def follow(self) -> None:
        async with await self.node.connect() as client:
            while True:
                # Like every call, a trace has a deadline. The next one then takes its place.
                with suppress(DeadlineExceeded):
                    async with client.call_stream("$admin.trace", {"procedure": PROCEDURES}, timeout_s=600) as traces:
                        async for trace in traces:
                            log.info("%s", json.dumps(trace.value, ensure_ascii=False))
