"""Kills a node while MQTT messages are in flight, and checks that none is lost and no QoS 2 message is duplicated.

    python -m relay.test.campaigns.mqtt_crash --rounds 50 [--seed 1] [--json]

One device publishes numbers with QoS 1 and 2, a few at a time, and another subscribes. Both use persistent sessions and
retransmit after a reconnect as MQTT requires. Each round kills the node with SIGKILL at a random moment and restarts
it. Every number must arrive, and those with QoS 2 must arrive once and in order.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import sys
import time
from collections import Counter
from functools import partial
from typing import Any, Final

from relay.test.campaigns.mqtt_device import Device
from relay.test.support.servers.node_process import NodeProcess, run_campaign

LOAD_S: Final = (0.02, 0.4)
END_S: Final = 30.0
TOPIC: Final = "crash/t"
CONFIG: Final[dict[str, Any]] = {"log": {"level": "warn"}}


async def campaign(node: NodeProcess, rounds: int, rng: random.Random) -> dict[str, Any]:
    """Publish numbers while killing the node ``rounds`` times, and return the results."""
    dial = partial(asyncio.open_connection, "127.0.0.1", node.stream)
    receiver = Device("receiver", dial, "crash/#")
    sender = Device("sender", dial)
    running = [asyncio.create_task(receiver.run())]
    await asyncio.sleep(0.5)
    running.append(asyncio.create_task(sender.run()))
    sent = 0

    async def load() -> None:
        nonlocal sent
        while True:
            await sender.publish(TOPIC, sent, 1 + sent % 2)
            sent += 1
            if not sent % 7:
                await asyncio.sleep(0)

    for _ in range(rounds):
        publishing = asyncio.create_task(load())
        await asyncio.sleep(rng.uniform(*LOAD_S))
        node.signal(signal.SIGKILL)
        publishing.cancel()
        assert node.process is not None
        await asyncio.to_thread(node.process.wait)
        await asyncio.to_thread(node.start)
    deadline = time.monotonic() + END_S
    while time.monotonic() < deadline and (  # noqa: ASYNC110 - polling two devices is simple and fast enough
        sender.out or len({number for number, _ in receiver.got}) < sent
    ):
        await asyncio.sleep(0.05)
    for task in running:
        task.cancel()
    counts = Counter(number for number, _ in receiver.got)
    lost = [number for number in range(sent) if not counts[number]]
    twice = [number for number, qos in receiver.got if qos == 2 and counts[number] > 1]
    exact = [number for number, qos in receiver.got if qos == 2]
    figures = {
        "killed": rounds,
        "sent": sent,
        "lost": len(lost),
        "again_qos_1": sum(counts.values()) - len(counts),
        "twice_qos_2": len(twice),
        "in_order_qos_2": exact == sorted(exact),
        "sessions_lost": receiver.sessions_lost + sender.sessions_lost,
    }
    wrong = lost or twice or figures["sessions_lost"] or exact != sorted(exact)
    return figures | {"ok": not wrong and sent > rounds}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.mqtt_crash")
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    node = NodeProcess(CONFIG)
    chance = random.Random(options.seed)
    return run_campaign(node, lambda: asyncio.run(campaign(node, options.rounds, chance)), options.json)


if __name__ == "__main__":
    sys.exit(main())
