"""Runs the nodes of each kind of store in this process, on one simulated clock."""

import contextlib
import tempfile
from collections import Counter
from pathlib import Path

import jwt
import msgspec
from twisted.logger import LogLevel, eventAsText, globalLogPublisher

from relay.config import Config
from relay.service import RelayService
from relay.test.support.batch_plugin import PLUGIN, PROCEDURE
from relay.test.support.fixtures.redis_acls import ACL, LOGIN
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.stores import model
from relay.test.support.stores.client import Client, Refused
from relay.test.support.stores.simulated_time import SimulatedTime
from relay.util.ports import free_port

STORES = ("memory", "sqlite", "cluster", "redis")
TICK_S = 10.0
"""The model's unit of time. Steps are taken at the beginning of a tick, and lifetimes end in the middle of one."""
STEPS_S_MAX = 1.5
SPREAD_S = 0.1
"""How long a change that sends no event may take to reach the other nodes."""
START_S_MAX = 60
TOKEN_LIFETIME_S = 30 * 86_400
TOKEN_SECRET = "the secret that signs the tokens of the tests"


def seconds(ticks):
    """Return the lifetime that is over once ``ticks`` further ticks have begun."""
    return (ticks - 0.5) * TICK_S if ticks else 0


def milliseconds(ticks):
    return round(1000 * seconds(ticks)) or None


def _channel_rule(name, rule):
    if rule.history is None:
        return {"pattern": f"{name}.*"}
    history = {"kind": rule.history, "messages_max": rule.messages_max, "age_s_max": seconds(rule.age_ticks)}
    return {"pattern": f"{name}.*", "history": history}


def _settings(kind):
    actions = ("publish", "subscribe", "history", "enqueue", "consume", "manage", "push")
    permissions = {action: ["**"] for action in actions} | {"call": ["$admin.**", "$raft.**", "$config.**", PROCEDURE]}
    return {
        "auth": {"jwt": [{"algorithms": ["HS256"], "secret": TOKEN_SECRET, "permissions": permissions}]},
        "handlers": {"discover": False, "plugins": [PLUGIN]},
        "timing": {"heartbeat_s": 3600, "drain_s": 0, "unready_s": 0},
        "store": {"kind": kind, "channel_idle_s": seconds(model.IDLE_TICKS)},
        "history": {"idempotency_window_s": seconds(model.KEY_TICKS)},
        "channels": [_channel_rule(name, rule) for name, rule in model.CHANNEL_RULES.items()],
        "queues": [
            {
                "pattern": "jobs.*",
                "window": 8,  # A few jobs make a backlog that does not fit into memory.
                "lease_s": 3600,
                "lease_s_max": 3600,
                "deliveries_max": model.DELIVERIES_MAX,
                "result_ttl_s": seconds(model.RESULT_TICKS),
                "idempotency_s": seconds(model.KEY_TICKS),
            }
        ],
    }


class Sessions:
    """The clients of one store. They are spread over its nodes."""

    def __init__(self, clock, ports, performed):
        self._clock = clock
        self._performed = performed
        self._ports = ports
        self.writer = self.log_in(0, user="writer")
        self.other_writer = self.log_in(-1, user="writer")
        self.listener = self.log_in(-1, user="listener")
        self.reader = self.log_in(-1, user="reader")
        self.worker = self.log_in(1, user="worker")

    def log_in(self, node, user, token_id="valid"):
        """Return a further client. Raises ``Refused``."""
        claims = {"sub": user, "jti": token_id, "exp": int(self._clock.unix_time()) + TOKEN_LIFETIME_S}
        client = Client(self._clock, self._performed)
        return client.log_in(
            self._ports[node % len(self._ports)], jwt.encode(claims, jwt.Key.load(TOKEN_SECRET, "HS256"))
        )


class Nodes:
    """Runs ``stores`` during a ``with`` block.

    Attributes:
        sessions: The clients, by store.
        performed: How often each operation has succeeded.
        errors: What the nodes have logged as errors.
    """

    def __init__(self, stores):
        self.sessions = {}
        self.performed = Counter()
        self.errors = []
        self._stores = stores
        self._tick_began_s = 0.0

    def __enter__(self):
        with contextlib.ExitStack() as self._cleanup:
            self._folder = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="relay-stores-")))
            self.clock = SimulatedTime(self._folder / "clock")
            settings = {store: self._settings_of_nodes(store) for store in self._stores}
            globalLogPublisher.addObserver(self._observe_log)
            self.clock.start()
            self._cleanup.callback(self.clock.stop)

            ports = {store: [self._start_node(node) for node in nodes] for store, nodes in settings.items()}
            self.clock.run_for(TICK_S)
            for store in self._stores:
                self.sessions[store] = Sessions(self.clock, ports[store], self.performed)
            self._wait_until_ready()
            self._cleanup = self._cleanup.pop_all()
        return self

    def __exit__(self, *exception):
        self._cleanup.close()

    def _settings_of_nodes(self, store):
        if store == "cluster":
            ports = {node: free_port() for node in (1, 2, 3)}
            peers = [{"node": node, "address": f"tcp:127.0.0.1:{port}"} for node, port in ports.items()]
            cluster = {"peers": peers, "secret": "the secret of the tests", "profile": "wan"}
            return [
                _settings("sqlite") | {"cluster": cluster | {"node": node, "listen": f"tcp:{port}:interface=127.0.0.1"}}
                for node, port in ports.items()
            ]
        if store == "redis":
            redis = RedisProcess("--user", *ACL.split())
            self._cleanup.callback(redis.close)
            redis.share_clock(self.clock.file)
            self.clock.server_pids.append(redis.start().pid)
            return [_settings("redis") | {"redis": {"address": redis.address, **LOGIN}}] * 2
        return [_settings(store)]

    def _start_node(self, settings):
        port = free_port()
        listener = {"name": "clients", "address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["relay"]}
        settings = settings | {"data": str(self._folder / str(port)), "listeners": [listener]}
        service = RelayService(msgspec.convert(settings, Config), on_fatal=self.errors.append)
        service.startService()
        self._cleanup.callback(self._stop_node, service)
        return port

    def _stop_node(self, service):
        stopped = []
        service.stopService().addBoth(stopped.append)
        for _ in range(START_S_MAX):
            if not stopped:
                self.clock.run_for(1)

    def _observe_log(self, event):
        if event.get("log_level") in (LogLevel.error, LogLevel.critical):
            self.errors.append(eventAsText(event))

    def _wait_until_ready(self):
        for _ in range(round(START_S_MAX / TICK_S)):
            self.begin_tick()
            try:
                for sessions in self.sessions.values():
                    for number in range(8):  # This is enough to reach every Raft group.
                        sessions.writer.request("publish", f"few.ready{number}", "ready")
                    sessions.writer.call("$raft.put", key="ready", value="yes")
            except Refused as error:
                refusal = error
            else:
                return
        raise refusal

    def begin_tick(self):
        """Let the rest of the current tick pass."""
        self._tick_began_s = (self.clock.elapsed_s // TICK_S + 1) * TICK_S
        self.clock.run_for(self._tick_began_s - self.clock.elapsed_s)

    @property
    def is_tick_used_up(self):
        """Whether the steps have waited for the nodes' timers for so long that the next one belongs in a new tick."""
        return self.clock.elapsed_s - self._tick_began_s > STEPS_S_MAX
