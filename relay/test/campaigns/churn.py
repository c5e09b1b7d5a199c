"""Checks that short-lived users, channels and queues leave little behind once their data has expired.

    python -m relay.test.campaigns.churn [--store redis|sqlite] [--users 20000] [--json]

In each of five rounds, every user logs in, subscribes and publishes to a new channel, enqueues to a new queue, and
leaves. The node's memory after the last round must be within 5% of that after the third, and Redis must have given back
90% of what the users took. Their data is never all there at once, so what they took is extrapolated from the first
users of each round, who are measured before anything expires.
"""

import argparse
import contextlib
import json
import socket
import sys
import time

from relay.redis.state.queues import EXPIRED_GRACE_MS
from relay.test.support.servers.node_process import WAIT_S, NodeProcess, run_campaign
from relay.test.support.servers.redis_process import RedisProcess

ROUNDS = 5
IN_FLIGHT = 100
RETENTION_S = 5
SETTLE_S = 3 * RETENTION_S + EXPIRED_GRACE_MS / 1000
BODY = "x" * 200
SETTINGS = {
    "channels": [{"pattern": "c.*", "history": {"kind": "durable", "age_s_max": RETENTION_S}}],
    "history": {"idempotency_window_s": RETENTION_S},
    "queues": [{"pattern": "q.*", "ttl_s": RETENTION_S, "idempotency_s": RETENTION_S}],
    "log": {"level": "warn"},
}


def begin_visit(node, number):
    """Connect and send all requests. relay's own client would need more CPU time than the node."""
    message = {"text": BODY, "idempotency_key": f"k{number}"}
    frames = [
        {"kind": "hello", "body": {"user": f"u{number}"}},
        {"kind": "subscribe", "seq": 1, "name": f"c.{number}"},
        {"kind": "publish", "seq": 2, "name": f"c.{number}", **message},
        {"kind": "push", "seq": 3, "name": "job", "queue": f"q.{number}", **message},
    ]
    connection = socket.create_connection(("127.0.0.1", node.stream), WAIT_S)
    connection.sendall("".join(f"{json.dumps(frame)}\n" for frame in frames).encode())
    return connection


def finish_visit(connection):
    unanswered = {1, 2, 3}
    with connection, connection.makefile("rb") as lines:
        while unanswered:
            frame = json.loads(lines.readline())
            assert frame["kind"] not in ("error", "goodbye"), frame
            if frame["kind"] == "reply":
                unanswered.remove(frame["seq"])


def run_round(node, numbers, measure_store):
    """Let the users visit, and return how many bytes they took in the store."""
    bytes_before = measure_store()
    first_expiry = time.monotonic() + RETENTION_S
    for start in range(0, len(numbers), IN_FLIGHT):
        batch = numbers[start : start + IN_FLIGHT]
        for connection in [begin_visit(node, number) for number in batch]:
            finish_visit(connection)
        if start == 0 or time.monotonic() < first_expiry:
            bytes_per_user = (measure_store() - bytes_before) / (start + len(batch))
    return bytes_per_user * len(numbers)


def run_rounds(node, redis, user_count):
    def measure_store():
        if redis is None:
            return 0
        memory = redis.info("INFO", "memory")
        return int(memory["used_memory"]) - int(memory["mem_clients_normal"])

    bytes_before = measure_store()
    taken_bytes = 0
    node_mb = []
    for start in range(0, ROUNDS * user_count, user_count):
        taken_bytes += run_round(node, range(start, start + user_count), measure_store)
        time.sleep(SETTLE_S)
        node_mb.append(round(node.rss() / 1e6, 1))
        print(f"{start + user_count} users: node {node_mb[-1]} MB", file=sys.stderr)

    growth = node_mb[-1] / node_mb[2] - 1
    figures = {"ok": growth <= 0.05, "node_mb": node_mb, "growth_percent": round(100 * growth, 1)}
    if redis is not None:
        left_bytes = measure_store() - bytes_before
        figures["redis_taken_mb"] = round(taken_bytes / 1e6, 1)
        figures["redis_left_mb"] = round(left_bytes / 1e6, 1)
        figures["redis_keys"] = redis.call("DBSIZE")
        figures["ok"] &= left_bytes <= 0.1 * taken_bytes
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--store", choices=("redis", "sqlite"), default="redis")
    parser.add_argument("--users", type=int, default=20_000, help="users in each round")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()

    settings = SETTINGS | {"store": {"kind": options.store, "channel_idle_s": RETENTION_S}}
    with contextlib.ExitStack() as servers:
        redis = None
        if options.store == "redis":
            redis = servers.enter_context(contextlib.closing(RedisProcess())).start()
            settings["redis"] = {"address": redis.address}
        node = NodeProcess(settings)
        return run_campaign(node, lambda: run_rounds(node, redis, options.users), options.json)


if __name__ == "__main__":
    sys.exit(main())
