"""Anchors keep the relative paths of a configuration in place when the working directory changes."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.loader.paths import Anchors, anchor_listener_address, expand_all_paths, set_anchors


class AnchorTests(SynchronousTestCase):
    def setUp(self):
        set_anchors(Anchors(run="/app", log="/logs"))
        self.addCleanup(set_anchors, Anchors())

    def expand(self, **settings):
        return expand_all_paths(msgspec.convert(settings, Config), {"PLACE": "/srv"})

    def test_each_kind_of_path_has_its_anchor(self):
        config = self.expand(data="data", log={"file": "log"}, redis={"address": "unix:redis.sock", "ca": "ca.pem"})
        paths = (config.data, config.log.file, config.redis.address, config.redis.ca)
        self.assertEqual(paths, ("/app/data", "/logs/log", "unix:/app/redis.sock", "/app/ca.pem"))

    def test_variable_is_expanded_first(self):
        self.assertEqual(self.expand(data="$PLACE/data").data, "/srv/data")

    def test_relative_paths_in_an_endpoint(self):
        for address, anchored in (
            ("unix:a.sock:mode=660", "unix:/app/a.sock:mode=660"),
            ("unixpacket:address=a.sock", "unixpacket:address=/app/a.sock"),
            ("ssl:443:privateKey=key.pem", "ssl:443:privateKey=/app/key.pem"),
        ):
            self.assertEqual(anchor_listener_address(address), anchored)

    def test_other_endpoints_are_unchanged(self):
        for address in ("tcp:8000", "unix:/run/a.sock", "unix:address=/run/a.sock", "ssl:443:privateKey=/key.pem"):
            self.assertEqual(anchor_listener_address(address), address)
