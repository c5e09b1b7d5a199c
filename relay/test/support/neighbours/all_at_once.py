"""One user fills all sessions that the file of ``relay new`` allows, while another user's waits are measured.

The node has 512 MiB. Waits are counted in its processor time, so they do not depend on how busy the machine is.
"""

import contextlib
import itertools
import json
import select
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import jwt

from relay.config.loader.load import load
from relay.test.support.neighbours.connection import Connection, frame
from relay.test.support.neighbours.one_realm import generate_settings
from relay.test.support.neighbours.plugin import PLUGIN
from relay.test.support.neighbours.protocols import BURST_BYTES, BYTES_IN_JSON, MESSAGE_BYTES, NESTED, Relay
from relay.test.support.neighbours.site import SECRET
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess, merged

MEMORY_BYTES_MAX = 512 << 20
WAIT_CPU_S_MAX = 0.25
PROBE_INTERVAL_CPU_S = 0.01
STEP_S_MAX = 600
PATTERN_DEPTH = 16
MATCHED_BY_ALL = "room." + "a." * PATTERN_DEPTH + "0.z"


def token_of(user):
    return jwt.encode({"sub": user, "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))


class Client:
    """A non-blocking connection, which discards its input once it has searched it for the ``awaited`` bytes."""

    def __init__(self, node, protocol):
        self.protocol = protocol
        self.socket = socket.create_connection(("127.0.0.1", protocol.port_of(node)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setblocking(False)
        self.unsent = bytearray(protocol.opening())
        self.awaited = b""
        self.tail = b""
        self.is_open = True

    def fileno(self):
        return self.socket.fileno()

    def send(self, messages, awaited):
        self.unsent += self.protocol.encode(messages)
        self.awaited = awaited
        self.tail = b""

    def send_burst(self, messages):
        self.send([*messages, *self.protocol.last_request()], self.protocol.last_answer)

    def write(self):
        with contextlib.suppress(ConnectionError):  # ``read`` notices it too.
            del self.unsent[: self.socket.send(self.unsent)]

    def read(self):
        try:
            data = self.socket.recv(1 << 20)
        except ConnectionError:
            data = b""
        self.is_open = bool(data)
        self.received(self.tail + data)

    def received(self, data):
        if self.awaited in data:
            self.awaited = b""
        self.tail = data[-500:]


class Neighbour(Client):
    """Calls a handler that reads the node's processor time. It does not wait for answers, so it misses no stall."""

    def __init__(self, node):
        super().__init__(node, Relay())
        self.sent_at_s = []
        self.waits_s = []
        self._node = node
        ((hello, _),) = self.protocol.log_in(token_of("ann"), "")
        self.socket.sendall(self.protocol.encode(hello))

    def call(self):
        self.socket.sendall(self.protocol.encode(self.protocol.call("shop.clock", None)))
        self.sent_at_s.append(self._node.cpu_s())

    def call_if_due(self):
        if self._node.cpu_s() >= self.sent_at_s[-1] + PROBE_INTERVAL_CPU_S:
            self.call()

    def received(self, data):
        assert self.is_open, f"the neighbour's connection was lost: {self._node.log[-2000:]}"
        *lines, self.tail = data.split(b"\n")
        for answer in map(json.loads, lines):
            assert answer["kind"] in ("welcome", "reply"), answer
            if answer["kind"] == "reply":
                self.waits_s.append(answer["body"] - self.sent_at_s[answer["seq"] - 1])


class GreedyUser:
    """A new project's node, and a user whose sessions take turns among ``protocols``.

    Args:
        shares_channels: Whether all sessions join the same channels, which costs time. Their own ones cost memory.
    """

    def __init__(self, protocols, shares_channels=False):
        self.node = node = NodeProcess()
        settings = generate_settings(node.folder, ports=(node.web, node.stream))
        settings["handlers"]["plugins"].append(PLUGIN)
        settings["timing"] = {"heartbeat_s": 3600}  # These clients answer no pings.
        node.config = merged(node.config, settings)
        node.inside = lambda command: [str(require("prlimit")), f"--data={MEMORY_BYTES_MAX}", *command]
        self._protocols = [protocol() for protocol in protocols]
        self._shares_channels = shares_channels
        self._clients = []
        self._cleanups = contextlib.ExitStack()
        self._cleanups.callback(node.close)

    def close(self):
        self._cleanups.close()

    def run(self):
        """Take one thing after another, and keep it. Yield each step's name, and the neighbour's longest wait in it."""
        self.node.start()
        self._config = load(str(self.node.file), {})
        assert 0 < self._config.user_budget.frame_bytes_max - MESSAGE_BYTES < 1000, "adapt MESSAGE_BYTES to the limit"
        self._neighbour = neighbour = Neighbour(self.node)
        self._cleanups.enter_context(neighbour.socket)
        neighbour.call()
        for step in (
            self.log_in,
            self.read_many_values,
            self.subscribe_to_patterns,
            self.subscribe_to_channels,
            self.add_wills,
            self.call_slow_handlers,
            self.publish_among_patterns,
            self.publish_to_all_patterns,
            self.publish_large_messages,
            self.publish_many_values,
            self.fill_frames_with_requests,
            self.leave_frames_unfinished,
            self.serve_an_ordinary_user,
            self.disconnect,
        ):
            earlier_calls = len(neighbour.waits_s)
            step()
            self._exchange()
            self._wait_for_neighbour()
            assert "MemoryError" not in self.node.log, f"the node has run out of memory in {step.__name__}"
            yield step.__name__, max(neighbour.waits_s[earlier_calls:])

    def _open_clients(self):
        return [client for client in self._clients if client.is_open]

    def _one_of_each_protocol(self):
        return {client.protocol: client for client in self._open_clients()}.values()

    def _exchange(self):
        self._exchange_until(lambda: not any(client.unsent or client.awaited for client in self._open_clients()))

    def _exchange_until(self, is_done):
        deadline = time.monotonic() + STEP_S_MAX
        while not is_done():
            clients = [self._neighbour, *self._open_clients()]
            assert time.monotonic() < deadline, [client.tail for client in clients if client.awaited]
            readable, writable, _ = select.select(clients, [client for client in clients if client.unsent], [], 0.01)
            for client in writable:
                client.write()
            for client in readable:
                client.read()
            self._neighbour.call_if_due()

    def _exchange_during(self, blocking_function):
        with ThreadPoolExecutor(1) as pool:
            outcome = pool.submit(blocking_function)
            self._exchange_until(outcome.done)
        return outcome.result()

    def _wait_for_neighbour(self):
        self._neighbour.call()
        calls = len(self._neighbour.sent_at_s)
        self._exchange_until(lambda: len(self._neighbour.waits_s) >= calls)

    def _exchange_without_losses(self):
        self._exchange()
        assert self._open_clients() == self._clients, [client.tail for client in self._clients if not client.is_open]

    # --- the steps ----------------------------------------------------------------------------------------------------

    def log_in(self):
        for protocol in itertools.islice(itertools.cycle(self._protocols), self._config.user_budget.sessions_max):
            client = Client(self.node, protocol)
            self._cleanups.enter_context(client.socket)
            self._clients.append(client)
            for messages, answer in protocol.log_in(token_of("eve"), MATCHED_BY_ALL):
                client.send(messages, answer)
                self._exchange_without_losses()
        with contextlib.closing(Connection(self.node.stream, token_of("eve"))) as one_more:
            assert "user_budget.sessions_max" in str(one_more.greeting), one_more.greeting

    def read_many_values(self):
        """WAMP converts a whole page of a history at once. This comes before the calls have reached their limits."""
        for client in self._one_of_each_protocol():
            protocol = client.protocol
            if not protocol.read_history("lobby"):
                continue
            # Only a short payload's original is stored with it.
            *_, values = protocol.most_values_in_a_frame()
            for payload in (values[: len(values) // 3], [BYTES_IN_JSON, *[NESTED] * 100]):
                publications = flatten(protocol.publish("lobby", [number, *payload]) for number in range(10))
                client.send_burst([*publications, *protocol.read_history("lobby")])
                self._exchange_without_losses()

    def subscribe_to_patterns(self):
        """All patterns match the same names, so a lookup has to visit each of them."""
        patterns = (f"room.{'.'.join(each)}.*.z" for each in itertools.product("a*", repeat=PATTERN_DEPTH))
        for client in self._clients:
            client.send_burst(client.protocol.subscribe(MATCHED_BY_ALL, ""))
        # Each session first gets a share of the user's patterns, and then asks for many more.
        for count in (1, 1, 40):
            self._exchange_without_losses()
            for client in self._clients:
                client.send_burst(flatten(map(client.protocol.subscribe_to_pattern, itertools.islice(patterns, count))))

    def subscribe_to_channels(self):
        limits = self._config.limits
        info = "i" * (min(limits.info_bytes_max, limits.subscription_bytes_max // limits.subscriptions_max) - 40)
        for number, client in enumerate(self._clients):
            owner = "all" if self._shares_channels else number
            channels = (f"room.{owner}-{each}-".ljust(250, "n") for each in range(limits.subscriptions_max + 1))
            client.send_burst(flatten(client.protocol.subscribe(channel, info) for channel in channels))
        if not self._shares_channels:
            self._exchange_without_losses()
            subscribers = sum(bool(client.protocol.last_answer) for client in self._clients)
            count = self._exchange_during(self.node.metrics)['relay_channels{realm="default"}']
            assert count >= subscribers * (limits.subscriptions_max - 1), f"only {count} subscriptions were accepted"

    def add_wills(self):
        for client in self._open_clients():
            client.send_burst(client.protocol.add_wills(MATCHED_BY_ALL))

    def call_slow_handlers(self):
        calls_max = self._config.handlers.running_per_client_max // len(self._clients)
        text = "c" * min(MESSAGE_BYTES, self._config.limits.pending_bytes_max // calls_max - 10)
        for client in self._open_clients():
            client.send_burst(flatten(client.protocol.call("shop.hold", text) for _ in range(calls_max + 1)))
            self._exchange()

    def publish_among_patterns(self):
        """No name is used twice, or matches in the end, so neither a cache nor the count of deliveries helps."""
        channels = (MATCHED_BY_ALL.replace("0.z", f"{number}.y") for number in itertools.count())
        long_bursts = self._one_of_each_protocol()
        for client in self._open_clients():
            own = itertools.islice(channels, 600 if client in long_bursts else 20)
            client.send_burst(flatten(client.protocol.publish(channel, "") for channel in own))

    def publish_to_all_patterns(self):
        for client in self._one_of_each_protocol():
            client.send_burst(flatten(client.protocol.publish(MATCHED_BY_ALL, "") for _ in range(100)))

    def fill_frames_with_requests(self):
        for client in self._one_of_each_protocol():
            client.send_burst(client.protocol.most_requests_in_a_frame())

    def publish_large_messages(self):
        texts = ["m" * MESSAGE_BYTES] * (BURST_BYTES // MESSAGE_BYTES)
        for client in self._one_of_each_protocol():
            client.send_burst(flatten(client.protocol.publish(MATCHED_BY_ALL, text) for text in texts))

    def publish_many_values(self):
        """One session of each protocol sends every kind of value, and each other session sends one kind."""
        long_bursts = self._one_of_each_protocol()
        for number, client in enumerate(self._open_clients()):
            values = client.protocol.most_values_in_a_frame()
            if client not in long_bursts:
                values = [values[number % len(values)]]
            client.send_burst(flatten(client.protocol.publish(MATCHED_BY_ALL, value) for value in values))
        self._exchange()
        assert "user_budget.frame_bytes_max" not in self.node.log, "a frame was too large to be converted"

    def leave_frames_unfinished(self):
        for client in self._open_clients():
            client.unsent += client.protocol.unfinished_frame()

    def serve_an_ordinary_user(self):
        self._exchange_during(self._use_the_page)

    def _use_the_page(self):
        """Make the tutorial's requests, on a page that has 200 more subscriptions."""
        with contextlib.closing(Connection(self.node.stream, token_of("bob"))) as page:
            page.start_all(frame("subscribe", f"room.{n}", {"presence": True, "info": "i" * 1000}) for n in range(200))
            page.start_all([frame("subscribe", "chat"), frame("subscribe", "user.bob.**"), frame("consume", "$inbox")])
            page.request(frame("pull", "chat.say", {"text": "hello"}))
            page.request(frame("publish", "lobby", "hello"))
            assert not page.errors, page.errors

    def disconnect(self):
        """Half of the sessions stay at first, to receive the others' wills."""
        for leaving in (self._clients[: len(self._clients) // 2], self._clients):
            for client in leaving:
                client.socket.close()
                client.is_open = False
            self._exchange_until(lambda: self._count_connected_sessions() <= 1 + len(self._open_clients()))

    def _count_connected_sessions(self):
        metrics = self._exchange_during(self.node.metrics)
        return sum(value for name, value in metrics.items() if name.startswith("relay_sessions{"))


def flatten(lists):
    return list(itertools.chain.from_iterable(lists))
