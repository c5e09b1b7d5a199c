"""Tests for the checks of the ``config_sources`` section."""

import json
from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

import relay
from relay.cli.config_check import examine
from relay.config import Config
from relay.config.loader.load import load
from relay.errors import ConfigError
from relay.node.checks.config_sources import check_config_sources
from relay.test.support.fixtures.in_process import InProcessCase


class DirectoryTests(SynchronousTestCase):
    def setUp(self):
        self.root = Path(self.mktemp()).absolute()
        (self.root / "settings").mkdir(parents=True)
        self.file = self.root / "etc" / "relay.json"
        self.file.parent.mkdir()

    def configure(self, directory, **settings):
        source = {"directory": str(self.root / directory), "prefix": "shop"}
        self.file.write_text(json.dumps({"data": str(self.root / "var/data"), "config_sources": [source], **settings}))

    def assert_overlaps(self, directory, other, **settings):
        self.configure(directory, **settings)
        self.assertIn(f"overlaps {other}", str(self.assertRaises(ConfigError, load, str(self.file), {})))
        self.assertIn(f"overlaps {other}", examine(str(self.file), {})[0][0])

    def test_directory_beside_the_configuration_file_is_valid(self):
        self.configure("etc/settings")
        self.assertEqual(examine(str(self.file), {})[0], [])

    def test_directory_of_the_configuration_file(self):
        self.assert_overlaps("etc", "the configuration file")

    def test_link_to_that_directory(self):
        (self.root / "link").symlink_to("etc")
        self.assert_overlaps("link", "the configuration file")

    def test_data_directory(self):
        for directory in ("var", "var/data", "var/data/settings"):
            self.assert_overlaps(directory, "data")

    def test_log_file(self):
        self.assert_overlaps("settings", "log.file", log={"file": str(self.root / "settings/log.txt")})

    def test_file_of_a_secret(self):
        secret = self.root / "settings/token.txt"
        secret.write_text("s" * 40)
        issuer = {"algorithms": ["HS256"], "secret": {"file": str(secret)}}
        self.assert_overlaps("settings", "auth.jwt[0].secret.file", auth={"jwt": [issuer]})

    def test_file_of_a_secret_of_a_plugin(self):
        secret = self.root / "settings/token.txt"
        secret.write_text("secret")
        self.configure("settings", plugin_settings={"shop": {"token": {"file": str(secret)}}})
        error = self.assertRaises(ConfigError, load, str(self.file), {})
        self.assertIn("overlaps plugin_settings.shop.token", str(error))

    def test_code(self):
        self.configure(Path(relay.__file__).parent / "admin")
        self.assertIn("overlaps the code of relay", examine(str(self.file), {})[0][0])


class EmbeddedTests(InProcessCase):
    def assert_refused(self, part, directory, **settings):
        sources = [{"directory": str(directory), "prefix": "shop"}]
        error = self.assertRaises(ConfigError, self.start, config_sources=sources, **settings)
        self.assertIn(part, str(error))

    def test_code(self):
        self.assert_refused("overlaps the code of relay", Path(relay.__file__).parent / "admin")

    def test_data(self):
        data = self.mktemp()
        self.assert_refused("overlaps data", data, data=data)


class SectionTests(SynchronousTestCase):
    def problems(self, *sources, **settings):
        sources = [{"prefix": "shop", **source} for source in sources]
        return list(check_config_sources(msgspec.convert({"config_sources": sources, **settings}, Config)))

    def assert_refused(self, part, *sources, **settings):
        (problem,) = self.problems(*sources, **settings)
        self.assertIn(part, problem)

    def test_source_has_one_location(self):
        for source in ({}, {"directory": "a", "registry_prefix": "/a"}):
            self.assert_refused("either directory or registry_prefix", source)

    def test_registry_must_hold_keys(self):
        for registry in (None, {"kind": "zookeeper"}):
            self.assert_refused("etcd or consul", {"registry_prefix": "/a"}, registry=registry)

    def test_whole_registry_is_no_prefix(self):
        for prefix in ("/", "/a/../b"):
            self.assert_refused("not a prefix", {"registry_prefix": prefix}, registry={"kind": "consul"})

    def test_prefix_does_not_hold_the_configuration_of_the_node(self):
        registry = {"kind": "consul", "config_key": "config/relay.yaml"}
        self.assert_refused("registry.config_key", {"registry_prefix": "/config"}, registry=registry)

    def test_prefix_does_not_hold_registrations(self):
        self.assert_refused("registry.prefix", {"registry_prefix": "/services/shop"}, registry={"kind": "etcd"})

    def test_sources_do_not_share_names(self):
        for prefix in ("shop", "shop.eu"):
            self.assert_refused("overlaps that of", {"directory": "a"}, {"directory": "b", "prefix": prefix})

    def test_realms_may_read_one_directory(self):
        self.assertEqual(self.problems({"directory": "a"}, {"directory": "a", "realm": "other"}), [])

    def test_writable_directory_is_not_shared(self):
        other = {"directory": "a/b", "realm": "other", "writable": True}
        self.assert_refused("documents in common", {"directory": "a"}, other)

    def test_mesh_has_no_store(self):
        self.assert_refused("share no store", {"directory": "a"}, mesh={"secret": "s" * 20})
