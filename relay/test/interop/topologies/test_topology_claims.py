"""Checks what the manual and the commands say about each topology."""

from pathlib import Path

import msgspec
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.init import init
from relay.config import Config
from relay.config._redis_url import parse_redis_url
from relay.config.loader.load import load
from relay.node.checks.per_node import per_node_warnings
from relay.node.checks.warnings import notes
from relay.test.interop.topologies.fleet import config_of
from relay.test.interop.topologies.runner import BEHAVIOURS, support_for
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require

COLUMNS = {
    "Workers": ["workers"],
    "Redis store": ["redis", "redis-cluster", "redis-workers"],
    "Cluster": ["cluster", "cluster-one-group", "cluster-workers"],
    "Messages only": ["mesh", "bus", "redis-messages"],
}


class ClaimTests(SynchronousTestCase):
    def test_manual_agrees_with_the_suite(self):
        require("checkout")
        sections = (DOCS / "reference/deployments.md").read_text().split("\n##")
        (lines,) = [section.splitlines() for section in sections if section.startswith(" What is shared")]
        header, *rows = [line.strip("| ").split(" | ") for line in lines if line.startswith("| ")]
        self.assertEqual({row[0].lower() for row in rows}, {behaviour.feature for behaviour in BEHAVIOURS.values()})
        for feature, *cells in rows:
            for column, cell in zip(header[1:], cells, strict=True):
                for topology in COLUMNS[column]:
                    self.assertEqual(cell, support_for(topology, feature.lower()), (feature, topology))

    def test_warnings_name_each_feature_and_the_remedy(self):
        for topology, remedy in (("redis-messages", "move-to-redis"), ("mesh", "the mesh"), ("bus", "the bus")):
            config = config_of(topology)
            warnings = "\n".join(text for text, is_warning in notes(config) if is_warning)
            self.assertIn(remedy, warnings)
            for warning in per_node_warnings(config):
                self.assertIn(warning, warnings)

    def test_single_node_has_no_warnings(self):
        self.assertEqual(per_node_warnings(config_of("one")), [])

    def test_sinks_need_the_redis_store(self):
        sink = {"name": "out", "channel": "news"}
        bridge = {"kind": "nats", "servers": ["127.0.0.1:4222"], "sinks": [sink]}
        config = msgspec.convert({"redis": {}, "bridges": [bridge]}, Config)
        self.assertIn("broker sinks are per node", per_node_warnings(config)[-1])

    def test_files_need_a_shared_directory(self):
        config = msgspec.convert({"redis": {}, "store": {"kind": "redis"}, "files": {}}, Config)
        (warning,) = per_node_warnings(config)
        self.assertIn("files.directory", warning)


class RedisInitTests(SynchronousTestCase):
    def test_configuration_shares_everything_and_omits_the_password(self):
        path = Path(self.mktemp()).with_name("relay.yaml")
        result = CliRunner().invoke(init, [str(path), "--redis", "rediss://ann:%24top%40secret@redis.example:6380/2"])
        self.assertEqual(result.exit_code, 0, result.output)
        self.assertNotIn("top@secret", path.read_text() + result.output)

        config = load(str(path), {})
        self.assertEqual((config.redis.address, config.redis.database), ("tls:redis.example:6380", 2))
        self.assertEqual((config.redis.username, config.redis.password), ("ann", "$top@secret"))
        self.assertEqual(per_node_warnings(config), [])

    def test_short_urls(self):
        self.assertEqual(parse_redis_url("redis://[::1]"), {"address": r"tcp:\:\:1:6379"})
        for url in ("redis://:word@host/", "redis://word@host"):
            self.assertEqual(parse_redis_url(url), {"address": "tcp:host:6379", "password": "word"})

    def test_invalid_urls(self):
        for url in ("host:6379", "http://host", "redis://", "redis://host:x", "redis://host/x", "redis://host?tls=1"):
            self.assertRaises(ValueError, parse_redis_url, url)
