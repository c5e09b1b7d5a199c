"""Runs a real ``redis-server`` on a free loopback port, and nodes that share it. All calls block."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator
from functools import partial
from typing import Any

import hiredis

from relay.test.support.faults.settable_clock import share_gettimeofday, shift_gettimeofday
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix
from relay.test.support.servers.node_process import NodeProcess, merged
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

VALKEY = "valkey-server=9.1.0"
WAIT_S = 60.0


class RedisProcess(ServerProcess):
    """A Redis or Valkey server, or a Sentinel if ``sentinel`` is set. ``settings`` are extra arguments."""

    def __init__(self, *settings: str, sentinel: bool = False, valkey: bool = False) -> None:
        self.program = str(conda_prefix(VALKEY) / "bin/valkey-server") if valkey else require("redis-server")
        super().__init__("redis")
        self.port = free_port()
        self.settings = settings
        self.sentinel = sentinel
        self._environment = None

    def shift_clock(self, ahead_s: float) -> None:
        """Set the server's clock ahead of the system's, from its next start."""
        self._environment = shift_gettimeofday(self.folder, ahead_s)

    def share_clock(self, file: str) -> None:
        """Let the server take its time from ``file``, from its next start. See ``share_gettimeofday``."""
        self._environment = share_gettimeofday(self.folder, file)

    @property
    def address(self) -> str:
        """The value for the ``redis.address`` setting."""
        return f"tcp:127.0.0.1:{self.port}"

    def start(self) -> RedisProcess:
        """Start Redis and wait until it responds."""
        command = [self.program]
        if self.sentinel:
            file = self.folder / "sentinel.conf"
            file.touch()
            command += [str(file), "--sentinel", *self.settings]
        else:
            command += ["--save", "", *self.settings]
        command += ["--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.folder)]
        self.launch(command, lambda: self.ask("PING") is not None, self._environment)
        return self

    def ask(self, *words: str) -> bytes | None:
        """Send a command, and return the start of the raw reply, or None if Redis is not listening."""
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 60) as connection:
            parts = "".join(f"${len(word.encode())}\r\n{word}\r\n" for word in words)
            connection.sendall(f"*{len(words)}\r\n{parts}".encode())
            return connection.recv(65_536)
        return None

    def call(self, *words: object) -> Any:
        """Send a command and return the decoded reply. Raise ``hiredis.ReplyError`` if it is an error."""
        reader = hiredis.Reader()
        with socket.create_connection(("127.0.0.1", self.port), 60) as connection:
            connection.sendall(hiredis.pack_command(words))
            while (reply := reader.gets()) is False:
                data = connection.recv(65_536)
                assert data, "Redis closed the connection"
                reader.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            raise reply
        return reply

    def info(self, *command: str) -> dict[str, str]:
        """Return the fields of INFO, or of another command with the same format."""
        return dict(line.partition(":")[::2] for line in self.call(*command or ["INFO"]).decode().splitlines())

    def follow(self, primary: RedisProcess) -> None:
        """Become a replica of ``primary``, and wait until its data has been copied."""
        primary.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
        self.call("REPLICAOF", "127.0.0.1", primary.port)
        wait_until(lambda: self.info()["master_link_status"] == "up", "the replica to synchronize")


def linked(node: NodeProcess) -> int:
    """Return the number of peers that ``node`` has a message link to."""
    return round(sum(value for name, value in node.metrics().items() if name.startswith("relay_cluster_messages_up{")))


def _linked_to(node: NodeProcess, others: int) -> bool:
    return linked(node) == others


@contextlib.contextmanager
def sharing(
    nodes: int = 2, config: dict[str, Any] | None = None, *settings: str
) -> Iterator[tuple[RedisProcess, list[NodeProcess]]]:
    """Run a Redis and nodes that share it during a ``with`` block."""
    redis = RedisProcess(*settings)
    processes: list[NodeProcess] = []
    try:
        redis.start()
        for _ in range(nodes):
            processes.append(NodeProcess(merged({"redis": {"address": redis.address}}, config or {})))
            processes[-1].start()
        for node in processes:
            node.wait_until(partial(_linked_to, node, nodes - 1))
        yield redis, processes
    finally:
        for node in processes:
            node.close()
        redis.close()
