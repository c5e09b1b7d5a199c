"""Checks that a reload either applies each setting or reports that it needs a restart.

A setting has taken effect if the reloaded node is in the same state as a node that was started with the new value.
"""

import collections
import functools
import re
import shutil
import socket
import sys
import tempfile
import types
from pathlib import Path

import msgspec
from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay.bench.certificates import make_certificate
from relay.client.tx import connect
from relay.config import Config, Limits, Redis
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.kcp import Kcp
from relay.config.listener import Listener
from relay.config.loader import schema
from relay.config.loader._reload import plan_reload
from relay.config.loader.load import load
from relay.config.loader.paths import MADE, READ
from relay.config.tls import Tls
from relay.config.types import Section
from relay.dialects.registry import protocols
from relay.errors import ConfigError
from relay.node.checks.config import check
from relay.node.checks.plugin_settings import convert_settings
from relay.node.listeners import ListenersService
from relay.node.nat.files import FileService
from relay.node.reloading import plan_node_reload
from relay.rooms import Room
from relay.service import RelayService
from relay.test.support.polling import until_twisted
from relay.test.support.settings import other_values, walk_settings, with_all_sections, with_value
from relay.util.ports import free_port

SECRET = "a secret that is long enough for any use"
LOOPBACK = "tcp:0:interface=127.0.0.1"
UNUSED_URL = "http://127.0.0.1:9/"
SETTINGS = {
    "listeners": [
        {"name": "web", "address": LOOPBACK, "protocols": ["http", "websocket", "relay", "wamp", "mqtt", "centrifuge"]},
        {"name": "admin", "address": LOOPBACK, "protocols": ["admin"]},
        {"name": "proxy", "address": LOOPBACK, "protocols": ["proxy"]},
        {"name": "cable", "address": LOOPBACK, "protocols": ["cable", "http"]},
        {"name": "due", "address": LOOPBACK, "protocols": ["due"]},
        {"name": "fabrica", "address": LOOPBACK, "protocols": ["fabrica"]},
        {"name": "janus", "address": LOOPBACK, "protocols": ["janus"], "janus": {"encrypted": False}},
        {"name": "teleport", "address": LOOPBACK, "protocols": ["teleport"]},
        {"name": "grpc", "address": LOOPBACK, "protocols": ["grpc"]},
        {"name": "majula_signaling", "address": LOOPBACK, "protocols": ["majula-signaling", "http"]},
        {"name": "udp", "address": "udp:127.0.0.1:0", "transport": "udp"},
        {"name": "kcp", "address": "udp:127.0.0.1:0", "transport": "kcp", "kcp": {"key": SECRET}},
        {"name": "stun", "address": "udp:127.0.0.1:0", "transport": "stun"},
    ],
    "auth": {
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET}],
        "http": [{"url": UNUSED_URL}],
        "anonymous": {"permissions": {"subscribe": ["news"]}},
    },
    "api": {"keys": [{"name": "key", "role": "admin", "hash": f"sha256${'0' * 64}"}]},
    "store": {"kind": "memory"},
    "handlers": {"discover": False},
    "rooms": {"classes": ["relay.test.integration.node.test_reload_settings:Lobby"]},
    "timing": {"unready_s": 0},
    "queues": [{"pattern": "jobs"}],
    "pushes": [{"pattern": "notes"}],
    "schedules": [{"name": "yearly", "cron": "0 0 1 1 *", "queue": "jobs"}],
    "webhooks": [{"name": "hook", "url": UNUSED_URL, "secret": SECRET}],
    "direct": {"turn": {"addresses": ["127.0.0.1"]}, "turn_servers": [{"urls": ["turn:localhost"], "secret": SECRET}]},
    "files": {},
    "tunnels": {},
}
"""A node that uses as many features as possible, so that their services exist.

A listener that is named after a section, such as ``kcp``, is the one on which that section is changed.
"""

NEED_OTHER_SETTINGS = {
    "auth.janus",
    "auth.jwt.jwks_url",
    "auth.jwt.public_key",
    "auth.jwt.public_key_file",
    "auth.static",
    "auth.wamp",
    "direct.turn.addresses",
    "direct.turn_servers.password",
    "direct.turn_servers.username",
    "listeners.http.directories",
    "listeners.http.files",
    "listeners.kcp.error_correction",
    "listeners.tls.certificate",
    "listeners.tls.client_ca",
    "listeners.tls.client_required",
    "listeners.tls.directory",
    "listeners.tls.key",
    "listeners.cable.shared_password",
    "listeners.due.encryptor",
    "listeners.janus.encrypted",
    "plugin_settings",
    "protocol_settings",
    "proxy.routes",
    "tracing",
    "tunnels.quotas",
}
"""The live settings for which no invented value is valid, because they name files or depend on other settings."""

IGNORED_STATE = (
    # These depend on the time or on the node's past.
    "RelayService._initial_config",
    "Advance.",
    "AgeClock.",
    "ClockWatch.",
    "RelayService._early_log",
    "TimerWheel.",
    "UvReactor._cancellations",
    "HeapTrimmer._trimmed_bytes",
    # The kernel chooses these from so few values that they can recur by chance.
    "TcpPort._realPortNumber",
    "KcpPort.local_address",
    "QuicPort.local_address",
    "StunPort.local_address",
    "UdpPort.local_address",
    # This follows the configuration at the next message.
    "RunPolicy._verdicts",
    # These are read only for settings that need a restart.
    "ProxyRuntime._initial_config",
    "CableContext.config",
)


class Lobby(Room):
    pattern = "lobby.*"


def members(value):
    """Return the ``(name, member)`` pairs of a container, closure or relay object."""
    if isinstance(value, dict):
        return [(key, member) for key, member in value.items() if isinstance(key, str | bytes | tuple | type)]
    if isinstance(value, list | tuple | set | frozenset):
        return enumerate(value)
    if isinstance(value, collections.deque):
        return [("maxlen", value.maxlen)]
    if isinstance(value, types.MethodType):
        return [("self", value.__self__)]
    if isinstance(value, functools.partial):
        return [("function", value.func), ("arguments", value.args), ("keywords", value.keywords)]
    if isinstance(value, types.FunctionType):
        return enumerate(cell.cell_contents for cell in value.__closure__ or ())
    if not type(value).__module__.startswith("relay."):
        return []
    names = {name for cls in type(value).__mro__ for name in getattr(cls, "__slots__", ())}
    names.update(getattr(value, "__dict__", ()))
    return [(name, getattr(value, name, None)) for name in sorted(names)]


def snapshot(service):
    """Return the plain values and configuration sections that a node holds, by class and attribute."""
    state = collections.defaultdict(list)
    visited = {}
    waiting = collections.deque([("service", service)])
    while waiting:
        place, value = waiting.popleft()
        if place.startswith(IGNORED_STATE):
            continue
        if isinstance(value, Section | int | float | str | bytes | None):
            state[place].append(value)
        elif id(value) not in visited:
            visited[id(value)] = value
            is_object = type(value).__module__.startswith("relay.")
            for name, member in members(value):
                waiting.append((f"{type(value).__name__}.{name}" if is_object else place, member))
    return state


def encode(config):
    return msgspec.json.encode(config, enc_hook=str.__str__)


def group_by_section(path):
    """Keep a listener's own settings apart. Some of them replace the listener, which would hide the others."""
    is_alone = path[:-1] in ((), ("listeners", 0), ("listeners", 0, "http"), ("listeners", 0, "websocket"))
    return path if is_alone else path[:-1]


def group_coarsely(path):
    if path[-1] == "metrics_networks":
        return path  # It is invalid once its listener serves no metrics.
    return ("listeners",) if path[0] == "listeners" else ("other settings",)


class NodeCase(TestCase):
    """Runs nodes in this process, from a file that tests rewrite."""

    timeout = 600

    def setUp(self):
        self.directory = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.directory)
        self.services = []
        self.file = self.directory / "relay.json"
        certificate, key = make_certificate(str(self.directory))
        tls = {"certificate": certificate, "key": key}
        listeners = [
            *SETTINGS["listeners"],
            {"name": "tls", "address": LOOPBACK, "tls": tls},
            {"name": "quic", "address": "udp:127.0.0.1:0", "transport": "quic", "tls": tls},
        ]
        self.config = msgspec.convert(SETTINGS | {"data": str(self.directory / "data"), "listeners": listeners}, Config)

    async def tearDown(self):
        for service in self.services:
            await service.stopService()

    def start(self, config):
        self.file.write_bytes(encode(config))
        service = RelayService.from_file(self.file, reactor)
        self.services.append(service)
        service.startService()
        return service

    def reload(self, service, config):
        self.file.write_bytes(encode(config))
        return service.reload()


class AllSettingsTests(NodeCase):
    def test_every_change_is_applied_or_stays_pending(self):
        running = with_all_sections(Config())
        for path, type_info, value in walk_settings(running):
            wanted = with_value(running, path, next(other_values(type_info, value)))

            plan = plan_reload(running, wanted)

            self.assertNotEqual(bool(plan.applied), bool(plan.pending), path)
            self.assertEqual(plan.config, wanted if plan.applied else running, path)

    async def test_applied_settings_take_effect(self):
        configurations, unchanged = self.changed_configurations(group_by_section)

        self.assertEqual(await self.stale_places_by_group(configurations), {})
        self.assertEqual(unchanged, NEED_OTHER_SETTINGS)

    async def test_settings_that_are_applied_together_take_effect(self):
        configurations, unchanged = self.changed_configurations(group_coarsely)

        self.assertEqual(await self.stale_places_by_group(configurations), {})
        self.assertEqual(unchanged, NEED_OTHER_SETTINGS)

    async def test_placement_of_leaders_follows_a_reload(self):
        port = free_port()
        peers = (ClusterPeer(node=1, address=f"tcp:127.0.0.1:{port}"),)
        cluster = Cluster(node=1, secret=SECRET, listen=f"tcp:{port}:interface=127.0.0.1", peers=peers)
        self.config = Config(data=self.config.data, listeners=self.config.listeners[:1], cluster=cluster)

        state = await self.state_after_reload(with_value(self.config, ("cluster", "leaders"), "colocated"))

        self.assertEqual(state["LeaderColocation.is_enabled"], [True])

    async def test_replicated_stores_follow_a_reload(self):
        ports = {node: free_port() for node in (1, 2)}
        peers = tuple(ClusterPeer(node=node, address=f"tcp:127.0.0.1:{port}") for node, port in ports.items())
        cluster = Cluster(node=1, secret=SECRET, listen=f"tcp:{ports[1]}:interface=127.0.0.1", peers=peers)
        self.config = Config(data=self.config.data, listeners=self.config.listeners[:1], cluster=cluster)
        changed = with_value(self.config, ("history", "idempotency_window_s"), 86_400.0)
        changed = with_value(changed, ("channels", 0, "history", "kind"), "durable")

        state = await self.state_after_reload(changed)

        self.assertEqual(state["SlotOptions.keys_s"], [86_400.0])
        self.assertEqual(state["SlotStores._history_kinds"], ["durable"])

    async def test_service_that_ignores_a_reload_is_noticed(self):
        self.patch(FileService, "reconfigure", lambda service, config: None)
        original = await self.state_after_start(self.config)

        places = await self.stale_places(original, with_value(self.config, ("files", "uploads_max"), 3))

        self.assertIn("FileRepository.config", places)

    async def stale_places_by_group(self, configurations):
        original = await self.state_after_start(self.config)
        stale = {}
        for group, config in configurations.items():
            places = await self.stale_places(original, config)
            if places:
                # Any other random value can recur by chance. A stale one recurs every time.
                places &= await self.stale_places(await self.state_after_start(self.config), config)
            if places:
                stale[schema.dotted(group)] = places
        return stale

    async def stale_places(self, original, config):
        """Return the attributes that keep an ``original`` value after a reload, but not in a newly started node."""
        expected = await self.state_after_start(config)
        actual = await self.state_after_reload(config)
        places = set()
        for place, values in original.items():
            if values != expected[place]:
                outdated = [value for value in values if value not in expected[place]]
                if any(value in actual[place] for value in outdated):
                    places.add(place)
        return places

    def changed_configurations(self, group_of):
        """Return a configuration for each group with its live settings changed, and the settings that were left out."""
        groups = collections.defaultdict(list)
        for path, type_info, value in self.settings():
            groups[group_of(path)].append((path, type_info, value))

        configurations = {}
        unchanged = set()
        for group, settings in groups.items():
            for path, type_info, value in settings:
                config = configurations.get(group, self.config)
                candidates = [with_value(config, path, other) for other in other_values(type_info, value)]
                if plan_reload(config, candidates[0]).pending:
                    continue
                changed = next(filter(self.is_valid, candidates), None)
                if changed is None:
                    unchanged.add(".".join(step for step in path if isinstance(step, str)))
                else:
                    configurations[group] = changed
        return configurations, unchanged

    def settings(self):
        """Yield every setting, taking each section of a listener from a listener that uses it."""
        names = [listener.name for listener in self.config.listeners]
        for path, type_info, value in walk_settings(self.config):
            if path[0] != "listeners" or path[2] not in names:
                yield path, type_info, value
        for index, listener in enumerate(self.config.listeners):
            if listener.name in listener.__struct_fields__:
                yield from walk_settings(getattr(listener, listener.name), ("listeners", index, listener.name))

    def is_valid(self, config):
        if any(set(listener.protocols) - set(protocols()) for listener in config.listeners):
            return False
        try:
            check(msgspec.json.decode(encode(config), type=Config))
            convert_settings(config, plugins=())
        except msgspec.ValidationError, ConfigError:
            return False
        return True

    async def state_after_start(self, config):
        return await self.stop(self.start(config))

    async def state_after_reload(self, config):
        service = self.start(self.config)
        self.reload(service, config)
        listeners = service.parts[ListenersService]
        while len(listeners.listening) < len(config.listeners):
            self.assertEqual(listeners.start_errors, {})
            await deferLater(reactor, 0)
        return await self.stop(service)

    async def stop(self, service):
        """Stop a node without the delays of draining, and return the state that it had."""
        self.services.remove(service)
        state = snapshot(service)
        service.parts.is_draining = True
        await service.stopService()
        shutil.rmtree(self.config.data, ignore_errors=True)
        return state


class PendingChangeTests(NodeCase):
    def test_restart_is_requested_at_every_reload_until_the_change_is_undone(self):
        service = self.start(self.config)
        changed = with_value(self.config, ("store", "file"), "other.db")

        self.assertEqual(self.reload(service, changed), ([], ["store.file"]))
        self.assertEqual(self.reload(service, changed), ([], ["store.file"]))
        self.assertEqual(self.reload(service, self.config), ([], []))

    def test_change_that_depends_on_a_pending_one_is_rejected(self):
        service = self.start(self.config)
        changed = with_value(self.config, ("redis",), Redis())
        changed = with_value(changed, ("channels", 0, "history", "kind"), "redis")

        error = self.assertRaises(ConfigError, self.reload, service, changed)

        self.assertIn("restart the node to apply redis", str(error))
        self.assertEqual(service.config, self.config)

    def test_emptied_file_is_rejected(self):
        self.file = self.file.with_suffix(".yaml")
        service = self.start(self.config)
        for text in ("", "\n", "# generated\n", "---\n", "{}"):
            self.file.write_text(text)
            for operation in (service.changes, service.reload):
                self.assertIn("has no settings", str(self.assertRaises(ConfigError, operation)))
        self.assertEqual(service.config, self.config)


class FailingListenerTests(NodeCase):
    def setUp(self):
        super().setUp()
        self.port = free_port()
        self.config = self.with_listener(address=f"tcp:{self.port}:interface=127.0.0.1")

    def with_listener(self, **settings):
        return Config(data=self.config.data, listeners=(Listener(name="web", **settings),))

    async def assert_refused(self, service, wanted, words):
        self.file.write_bytes(encode(with_value(wanted, ("limits", "frames_per_s_max"), 7)))
        for operation in (service.changes, service.reload):
            self.assertIn(words, str(self.assertRaises(ConfigError, operation)))
        await deferLater(reactor, 0)
        self.assertEqual(service.parts.config, self.config)
        self.assertEqual(service.parts[ListenersService].listening["web"].port(), self.port)

    async def test_taken_port_changes_nothing(self):
        taken = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        wanted = self.with_listener(address=f"tcp:{taken.getsockname()[1]}:interface=127.0.0.1")
        await self.assert_refused(self.start(self.config), wanted, "listener web: cannot listen")

    async def test_taken_socket_file_changes_nothing(self):
        path = str(self.directory / "taken")
        self.enterContext(socket.create_server(path, family=socket.AF_UNIX))
        await self.assert_refused(self.start(self.config), self.with_listener(address=f"unix:{path}"), "in use")

    async def test_unusable_certificate_changes_nothing(self):
        wanted = with_value(self.config, ("listeners", 0, "tls"), Tls(certificate=str(self.file), key=str(self.file)))
        await self.assert_refused(self.start(self.config), wanted, "no PEM certificate")

    async def test_udp_port_that_clients_keep_changes_nothing(self):
        self.config = self.with_listener(address=f"udp:127.0.0.1:{self.port}", transport="udp")
        service = self.start(self.config)
        client = await connect(reactor, f"udp://127.0.0.1:{self.port}")
        wanted = self.with_listener(address=f"udp:127.0.0.1:{self.port}", transport="kcp", kcp=Kcp(key=SECRET))
        await self.assert_refused(service, wanted, "in use")
        await client.close()

    async def test_port_that_is_taken_during_the_reload_is_a_problem(self):
        service = self.start(self.config)
        port = free_port()
        self.reload(service, self.with_listener(address=f"tcp:{port}:interface=127.0.0.1"))
        self.enterContext(socket.create_server(("127.0.0.1", port)))
        await until_twisted(reactor, lambda: "listener" in [problem.kind for problem in service.parts.problems()])


class MissingCodeTests(NodeCase):
    def check_plugin(self, reference):
        service = self.start(self.config)
        self.file.write_bytes(encode(with_value(self.config, ("handlers", "plugins"), (reference,))))
        return service.changes()

    def test_missing_module_is_reported(self):
        self.assertIn("no module json.shop", str(self.assertRaises(ConfigError, self.check_plugin, "json.shop:Shop")))

    def test_missing_class_is_reported(self):
        self.assertIn("has no 'Shop'", str(self.assertRaises(ConfigError, self.check_plugin, "json.tool:Shop")))

    def test_existing_plugin_is_not_imported(self):
        package = self.directory / "unimported"
        package.mkdir()
        (package / "__init__.py").write_text("raise RuntimeError")
        (package / "shop.py").write_text("class Shop: ...")
        self.patch(sys, "path", [*sys.path, str(self.directory)])
        self.assertEqual(self.check_plugin("unimported.shop:Shop"), ([], ["handlers.plugins"]))


class DeclarationTests(SynchronousTestCase):
    def test_settings_that_are_read_only_at_start_up_need_a_restart(self):
        running = with_all_sections(Config())
        for path, value in ((("mesh", "secret"), SECRET), (("last_values", "kind"), "memory"), (("files",), None)):
            self.assertEqual(plan_reload(running, with_value(running, path, value)).pending, [schema.dotted(path)])

    def test_frames_cannot_outgrow_the_links_between_processes(self):
        for started, mebibytes, needs_restart in (
            (Config(), 8, False),
            (Config(redis=Redis()), 2, False),
            (Config(redis=Redis()), 8, True),
            (Config(workers=2), 2, True),
            (Config(workers=2, limits=Limits(frame_bytes_max=8 << 20)), 2, False),
        ):
            wanted = with_value(started, ("limits", "frame_bytes_max"), mebibytes << 20)
            plan = plan_node_reload(started, started, wanted)
            self.assertEqual(plan.pending if needs_restart else plan.applied, ["limits.frame_bytes_max"])

    def test_every_setting_that_names_a_file_is_declared_as_a_path(self):
        undeclared = set()
        for section in schema.all_sections():
            declared = READ.get(section.cls, ()) + MADE.get(section.cls, ())
            for setting in section.fields:
                is_text = isinstance(schema.strip_metadata(setting.type), msgspec.inspect.StrType)
                names_file = re.search(r"\b(file|directory)\b", schema.description(setting.type))
                if is_text and names_file and setting.name not in declared:
                    undeclared.add(f"{section.cls.__name__}.{setting.name}")
        self.assertEqual(undeclared, {"Store.file"})  # This one is relative to the data directory.

    def test_broker_files_are_found_through_variables_and_beside_the_configuration(self):
        directory = Path(self.mktemp()).absolute()
        directory.mkdir()
        (directory / "user.creds").touch()
        file = directory / "relay.yaml"
        file.write_text(
            "bus: {kind: nats, servers: ['127.0.0.1:9'], credentials: user.creds, tls: {ca: $CERTS/ca.pem}}"
        )

        bus = load(str(file), {"CERTS": "/certs"}).bus

        self.assertEqual((bus.tls.ca, bus.credentials), ("/certs/ca.pem", str(directory / "user.creds")))
