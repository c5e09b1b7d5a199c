"""Runs real Kafka, NATS, RabbitMQ and Mosquitto brokers on free loopback ports. All calls block.

Mosquitto comes from Debian, whose versions of the others are too old. On first use, Maven downloads Kafka, micromamba
downloads RabbitMQ, and Go builds the NATS version that the benchmarks use.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar, Final, Self

from relay.bench.certificates import make_certificate
from relay.bench.load import NATS_VERSION, go_program
from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

START_S: Final = 400.0
"""The start-up timeout, long enough for a JVM or Erlang on a busy host."""
USER: Final = "guest"
PASSWORD: Final = "guest"
"""RabbitMQ's default credentials."""
RABBITMQ: Final = "rabbitmq-server=4.2.5"
KAFKA: Final = "4.1.0"
POM: Final = f"""<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion>
<groupId>relay</groupId><artifactId>kafka</artifactId><version>1</version><dependencies>
<dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>{KAFKA}</version></dependency>
<dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
</dependencies></project>"""


class BrokerProcess(ServerProcess):
    """A broker that is open on ``port``, and requires TLS and a password on ``secure_port``.

    Calling ``start`` after ``end`` restarts it with the same ports and data.
    """

    wait_s = START_S
    kind: ClassVar[str]
    requirement: ClassVar[str]
    """The entry of ``REQUIREMENTS`` without which tests of this broker are skipped."""
    greeting: ClassVar[bytes] = b""
    """A request that the broker answers once it is ready."""

    def __init__(self, more: str = "") -> None:
        self.program = require(self.requirement)
        super().__init__(self.kind)
        self.port = free_port()
        self.secure_port = free_port()
        self.certificate, self.key = make_certificate(str(self.folder))
        self.more = more
        """Extra lines for the broker's configuration file."""

    @property
    def section(self) -> dict[str, Any]:
        """The broker's section in a node's configuration."""
        return {"kind": self.kind, "servers": [f"127.0.0.1:{self.port}"]}

    @property
    def secure_section(self) -> dict[str, Any]:
        """The broker's section in a node's configuration, with TLS and a password."""
        secure = {"tls": {"ca": self.certificate}, "username": USER, "password": PASSWORD}
        return self.section | secure | {"servers": [f"127.0.0.1:{self.secure_port}"]}

    def command(self) -> list[str]:
        """Write the broker's configuration files, and return its command line."""
        raise NotImplementedError

    def start(self) -> Self:
        """Start the broker and wait until it responds."""
        self.launch(self.command(), self._answers)
        return self

    def _file(self, name: str, text: str) -> str:
        (self.folder / name).write_text(f"{text}\n{self.more}\n")
        return str(self.folder / name)

    def _answers(self) -> bool:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 5) as connection:
            connection.sendall(self.greeting)
            return bool(connection.recv(1))
        return False


class NatsProcess(BrokerProcess):
    """A NATS server with JetStream. ``more``, if given, replaces the default TLS settings and users."""

    kind = "nats"
    requirement = "go"

    def __init__(self, more: str = "") -> None:
        super().__init__(more)
        self._monitor = self.secure_port
        self.secure_port = self.port

    def command(self) -> list[str]:
        text = f"""listen: "127.0.0.1:{self.port}"
            http: "127.0.0.1:{self._monitor}"
            jetstream {{store_dir: "{self.folder}", max_file_store: 1G}}"""
        access = f"""
            tls {{cert_file: "{self.certificate}", key_file: "{self.key}", timeout: 60}}
            allow_non_tls: true
            no_auth_user: anybody
            authorization {{timeout: 60, users: [
                {{user: anybody, password: unknown, permissions: {{publish: {{deny: "denied.>"}}}}}},
                {{user: {USER}, password: {PASSWORD}}}
            ]}}"""
        with _locked_cache("nats"):  # the build takes a minute, so only one process should do it
            program = go_program("github.com/nats-io/nats-server/v2", NATS_VERSION)
        return [str(program), "-c", self._file("nats.conf", text if self.more else text + access)]

    def _answers(self) -> bool:
        """Ask the monitoring port, which also knows whether JetStream has recovered its streams."""
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._monitor), 5) as connection:
            connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
            return b" 200 " in connection.recv(100)
        return False


class MosquittoProcess(BrokerProcess):
    """A Mosquitto broker, which saves sessions and their messages on a graceful shutdown."""

    kind = "mqtt"
    requirement = "mosquitto"
    greeting = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00"

    def __init__(self, more: str = "") -> None:
        super().__init__(more)
        self.broker_port = self.port
        """The port that the broker listens on, which differs from ``port`` if a subclass puts a proxy in front."""

    def command(self) -> list[str]:
        passwords = str(self.folder / "passwords")
        subprocess.run(["mosquitto_passwd", "-b", "-c", passwords, USER, PASSWORD], check=True)
        lines = (
            "user root",  # applies only when started as root
            "allow_anonymous true",
            f"password_file {passwords}",
            "max_queued_messages 100000",
            "persistence true",
            f"persistence_location {self.folder}/",
            "set_tcp_nodelay true",
            "max_packet_size 1000000",
            f"listener {self.broker_port} 127.0.0.1",
            f"listener {self.secure_port} 127.0.0.1",
            f"certfile {self.certificate}",
            f"keyfile {self.key}",
        )
        text = "\n".join(lines)
        return [self.program, "-c", self._file("mosquitto.conf", text)]


class RabbitProcess(BrokerProcess):
    """A RabbitMQ broker with a private Erlang port mapper, so that no daemon is left running."""

    kind = "rabbitmq"
    requirement = "micromamba"
    greeting = b"AMQP\x00\x00\x09\x01"

    def __init__(self, more: str = "") -> None:
        super().__init__(more)
        self._mapper_port = free_port()
        self._nodes_port = free_port()
        self._mapper: subprocess.Popen[bytes] | None = None
        self._prefix = conda_prefix(RABBITMQ)

    def evaluate(self, expression: str) -> str:
        """Evaluate an Erlang expression in the broker. This takes milliseconds, and ``rabbitmqctl`` takes seconds."""
        cookie = (self.folder / ".erlang.cookie").read_text().strip()
        program = self._prefix / "lib" / "erlang" / "bin" / "erl_call"
        command = [str(program), "-address", f"127.0.0.1:{self._nodes_port}", "-c", cookie, "-e"]
        answer = subprocess.run(command, input=f"{expression}.\n", capture_output=True, text=True, check=True).stdout
        assert answer.startswith("{ok,"), answer
        return answer

    def command(self) -> list[str]:
        if self._mapper is None:
            epmd = str(self._prefix / "bin" / "epmd")
            self._mapper = self._run([epmd, "-port", str(self._mapper_port), "-address", "127.0.0.1"])
        lines = (
            f"listeners.tcp.1 = 127.0.0.1:{self.port}",
            f"listeners.ssl.1 = 127.0.0.1:{self.secure_port}",
            f"ssl_options.certfile = {self.certificate}",
            f"ssl_options.keyfile = {self.key}",
            "distribution.listener.interface = 127.0.0.1",
            "max_message_size = 1045000",
        )
        text = "\n".join(lines)
        folder = self.folder
        (folder / "plugins").write_text("[].")
        settings = {
            "CONFIG_FILE": self._file("rabbitmq.conf", text),
            "CONF_ENV_FILE": folder / "none",
            "LOGS": "-",
            "MNESIA_BASE": folder / "data",
            "LOG_BASE": folder,
            "ENABLED_PLUGINS_FILE": folder / "plugins",
            "NODENAME": "relay@localhost",
            "DIST_PORT": self._nodes_port,
            "SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none -start_epmd false",
        }
        return [
            "env",
            f"HOME={folder}",
            f"ERL_EPMD_PORT={self._mapper_port}",
            "ERL_EPMD_ADDRESS=127.0.0.1",
            f"PATH={self._prefix / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "RUNNING_UNDER_SYSTEMD=true",  # makes the script exec the server, so signals reach it
            *(f"RABBITMQ_{name}={value}" for name, value in settings.items()),
            str(self._prefix / "lib" / "rabbitmq" / "sbin" / "rabbitmq-server"),
        ]

    def close(self) -> None:
        super().close()
        if self._mapper is not None:
            self._mapper.kill()
            self._mapper.wait()


class KafkaProcess(BrokerProcess):
    """A combined Kafka broker and controller (KRaft), with automatic topic creation disabled."""

    kind = "kafka"
    requirement = "mvn"
    greeting = b"\x00\x00\x00\x0a\x00\x12\x00\x00\x00\x00\x00\x01\xff\xff"  # ApiVersions

    def __init__(self, more: str = "") -> None:
        super().__init__(more)
        self._controller = free_port()

    def command(self) -> list[str]:
        controller = f"127.0.0.1:{self._controller}"
        listeners = f"PLAINTEXT://127.0.0.1:{self.port},SASL_SSL://127.0.0.1:{self.secure_port}"
        both = self.folder / "both.pem"
        both.write_bytes(Path(self.key).read_bytes() + Path(self.certificate).read_bytes())
        login = f'org.apache.kafka.common.security.plain.PlainLoginModule required user_{USER}="{PASSWORD}";'
        settings = {
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": both,
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.sasl_ssl.plain.sasl.jaas.config": login,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT",
            "process.roles": "broker,controller",
            "node.id": 1,
            "controller.quorum.voters": f"1@{controller}",
            "listeners": f"{listeners},CONTROLLER://{controller}",
            "advertised.listeners": listeners,
            "controller.listener.names": "CONTROLLER",
            "log.dirs": self.folder / "data",
            "auto.create.topics.enable": "false",
            "log.cleaner.enable": "false",
            "group.consumer.heartbeat.interval.ms": 500,
            "group.consumer.min.heartbeat.interval.ms": 500,
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
            "transaction.state.log.replication.factor": 1,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 1,
            "group.initial.rebalance.delay.ms": 0,
            "group.min.session.timeout.ms": 1000,
            "num.io.threads": 2,
            "num.network.threads": 1,
            "broker.heartbeat.interval.ms": 500,
            "broker.session.timeout.ms": 4000,
            "initial.broker.registration.timeout.ms": int(START_S * 1000),
        }
        file = self._file("kafka.properties", "\n".join(f"{name}={value}" for name, value in settings.items()))
        java = [
            "java",
            "-Xmx256m",
            "-XX:+UseSerialGC",
            "-XX:TieredStopAtLevel=1",
            "-XX:-UsePerfData",
            f"-Djava.io.tmpdir={self.folder}",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
            "-cp",
            f"{_kafka_jars()}/*",
        ]
        if not (self.folder / "data").exists():
            tool = [*java, "kafka.tools.StorageTool", "format", "-t", "cmVsYXktdGVzdC1rYWZrYQ", "-c", file]
            if self._run(tool).wait(START_S):
                raise RuntimeError(f"Kafka's data directory could not be formatted:\n{self.log[-4000:]}")
        return [*java, "kafka.Kafka", file]


BROKERS: Final = {broker.kind: broker for broker in (KafkaProcess, NatsProcess, RabbitProcess, MosquittoProcess)}


@contextlib.contextmanager
def _locked_cache(name: str) -> Iterator[Path]:
    """Lock a directory in the user's cache against other processes for the duration of a ``with`` block."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "relay-tests", name)
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield cache


def _kafka_jars() -> Path:
    with _locked_cache(f"kafka-{KAFKA}") as cache:
        if not (cache / "jars").exists():
            (cache / "pom.xml").write_text(POM)
            goal = "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies"
            result = subprocess.run(
                ["mvn", "-q", "-B", goal, "-DoutputDirectory=coming", "-DincludeScope=runtime"],
                cwd=cache,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
            )
            if result.returncode:
                raise RuntimeError(f"Maven did not fetch Kafka:\n{result.stdout[-4000:]}{result.stderr[-1000:]}")
            (cache / "coming").rename(cache / "jars")
    return cache / "jars"
