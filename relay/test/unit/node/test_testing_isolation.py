"""Tests which of an application's settings a test's node gets."""

import json
from pathlib import Path

from msgspec import inspect
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config._markers import DIALED, DIALED_SECRET, OUTPUT_PATH, has_marker
from relay.config.loader.load import read
from relay.errors import ConfigError
from relay.testing import FROM_FILE
from relay.testing.isolation import OMITTED
from relay.testing.settings import environment, for_test

URL = "https://shop.example/relay"
SECRET = "a-secret-of-more-than-thirty-two-characters"
BRIDGE = {"kind": "postgres", "dsn": {"env": "DATABASE_URL"}, "sources": [{"name": "app", "topic": "relay_outbox"}]}
OUTSIDE = {
    "bridges": [BRIDGE],
    "bus": {"kind": "nats", "servers": ["nats.example:4222"]},
    "cluster": {"secret": SECRET, "find": ["peer.example:7000"]},
    "due_cluster": {},
    "majula": {"token": SECRET, "peers": ["tcp://peer.example:7000"]},
    "mesh": {"secret": SECRET},
    "proxy": {"driver": "nginx"},
    "redis": {"address": "redis://redis.example", "prefix": "shop"},
    "registry": {"kind": "etcd"},
    "teleport_servers": [{"address": "teleport.example:9090"}],
    "tracing": {"url": URL},
    "webhooks": [{"name": "shop", "secret": SECRET, "url": URL}],
}
KEPT = {
    ("auth", "jwt", "jwks_url"),
    ("auth", "http", "url"),
    ("http_hooks", "url"),
    ("egress_proxy", "url"),
    ("standby_listeners", "quic", "key_log"),
}
REPLACED = {("data",), ("listeners", "quic", "key_log")}


def addresses_and_outputs(type_info, path=()):
    """Yield the path of each setting that names a server to dial or a file to write."""
    if isinstance(type_info, inspect.StructType):
        for field in type_info.fields:
            if any(has_marker(field, marker) for marker in (DIALED, DIALED_SECRET, OUTPUT_PATH)):
                yield (*path, field.name)
            yield from addresses_and_outputs(field.type, (*path, field.name))
    elif isinstance(type_info, inspect.Metadata):
        yield from addresses_and_outputs(type_info.type, path)
    elif isinstance(type_info, inspect.VarTupleType):
        yield from addresses_and_outputs(type_info.item_type, path)
    elif isinstance(type_info, inspect.UnionType):
        for member in type_info.types:
            yield from addresses_and_outputs(member, path)


class IsolationCase(SynchronousTestCase):
    def configure(self, file, **settings):
        """Return the configuration that the test's node would read."""
        path = Path(self.mktemp() + ".json")
        path.write_text(json.dumps(file))
        tree = for_test(file, settings, path.parent / "data", (1, 2), "key")
        return read(str(path), environment(file, tree))


class OmissionTests(IsolationCase):
    def test_sections_that_reach_outside_are_omitted(self):
        config = self.configure(OUTSIDE)
        for name in OUTSIDE:
            self.assertEqual(getattr(config, name), getattr(Config(), name), name)

    def test_log_is_not_exported(self):
        log = self.configure({"log": {"level": "debug", "otlp": {"url": URL}, "syslog": {}, "file": "/log"}}).log
        self.assertEqual((log.level, log.otlp, log.syslog, log.file), ("debug", None, None, ""))

    def test_store_and_uploads_are_in_the_temporary_directory(self):
        config = self.configure({"store": {"file": "/srv/shop.db"}, "files": {"directory": "/srv", "files_max": 5}})
        self.assertEqual((config.store.file, config.files.directory, config.files.files_max), ("relay.db", "", 5))

    def test_guards_are_kept(self):
        hook = {"url": URL, "event": "subscribe", "names": ["staff.*"]}
        config = self.configure({"http_hooks": [hook], "auth": {"http": [{"url": URL}]}, "egress_proxy": {"url": URL}})
        self.assertEqual({config.http_hooks[0].url, config.auth.http[0].url, config.egress_proxy.url}, {URL})

    def test_every_address_and_output_is_accounted_for(self):
        paths = set(addresses_and_outputs(inspect.type_info(Config)))
        remaining = {path for path in paths if path[:1] not in OMITTED and path[:2] not in OMITTED}
        self.assertEqual(remaining, KEPT | REPLACED)


class DependentSettingTests(IsolationCase):
    def test_own_store_replaces_redis(self):
        channels = [{"pattern": "news", "history": {"kind": "redis"}}, {"pattern": "chat", "history": {}}]
        config = self.configure({"redis": {"api": "permitted"}, "store": {"kind": "redis"}, "channels": channels})
        self.assertEqual((config.store.kind, config.store.keys_api), ("sqlite", "permitted"))
        self.assertEqual([rule.history.kind for rule in config.channels], ["durable", "memory"])

    def test_keys_are_guarded_as_in_the_cluster(self):
        config = self.configure({"cluster": {"secret": SECRET, "api": "permitted"}})
        self.assertEqual(config.store.keys_api, "permitted")

    def test_documents_are_neither_written_back_nor_read_from_a_registry(self):
        sources = [{"prefix": "a", "directory": "a", "writable": True}, {"prefix": "b", "registry_prefix": "/b"}]
        (source,) = self.configure({"registry": {"kind": "etcd"}, "config_sources": sources}).config_sources
        self.assertEqual((source.prefix, source.writable), ("a", False))

    def test_test_must_decide_about_a_configuration_in_a_registry(self):
        file = {"registry": {"kind": "etcd", "config_key": "/relay.yaml"}}
        with self.assertRaisesRegex(ConfigError, '"registry": None.*"registry": FROM_FILE'):
            self.configure(file)
        self.assertIsNone(self.configure(file, registry=None).registry)


class AskingTests(IsolationCase):
    def test_files_own_section(self):
        config = self.configure(OUTSIDE, bridges=FROM_FILE)
        self.assertEqual((len(config.bridges), config.webhooks), (1, ()))

    def test_files_own_setting_within_a_section(self):
        log = self.configure({"log": {"otlp": {"url": URL}, "syslog": {}}}, log={"otlp": FROM_FILE}).log
        self.assertEqual((log.otlp.url, log.syslog), (URL, None))

    def test_section_that_the_file_lacks_is_an_error(self):
        self.assertRaisesRegex(ConfigError, "bridges is FROM_FILE", self.configure, {}, bridges=FROM_FILE)

    def test_tests_own_list(self):
        (webhook,) = self.configure(
            OUTSIDE, webhooks=[{"name": "test", "secret": SECRET, "url": "http://127.0.0.1:1/"}]
        ).webhooks
        self.assertEqual(webhook.url, "http://127.0.0.1:1/")

    def test_tests_own_section_is_merged_with_the_files(self):
        file = {"redis": OUTSIDE["redis"], "store": {"kind": "redis"}}
        config = self.configure(file, redis={"address": "tcp:127.0.0.1:1"})
        self.assertEqual((config.redis.address, config.redis.prefix), ("tcp:127.0.0.1:1", "shop"))
        self.assertEqual(config.store.kind, "redis")

    def test_retired_setting_is_left_to_the_loader(self):
        self.configure({}, defaults_version=2)
        self.assertRaisesRegex(ConfigError, "not supported", self.configure, {}, defaults_version=1)
