"""A published directory does not expose the node's own data, configuration, keys or secrets."""

import json
import os
import re
import sys
from pathlib import Path
from urllib.parse import quote

from msgspec.structs import replace
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring import chart_file
from relay.bridges.brokers import former_topics
from relay.cli import config_check
from relay.config import Listener, Tls
from relay.config.loader import own_paths
from relay.config.loader.load import central_copy, load
from relay.config.loader.own_paths import private_paths
from relay.core.auth import revocation_file
from relay.http import static_directory
from relay.http.connection import HttpFactory
from relay.http.site import Site
from relay.node import core, data_layout, key_files
from relay.node.checks.warnings import notes
from relay.node.cluster import builder
from relay.node.nat.proxy import service as proxy_service
from relay.node.workers.control_channel import config_from_fd, config_to_fd
from relay.store import stored_files
from relay.store.key_log import keys_file_name
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.source_tree import modules, within
from relay.util.own_files import OwnFiles
from relay.util.timer_wheel import TimerWheel

UPLOAD = "0123456789abcdef"
SECRET = "0123456789abcdef" * 2


def get(routes, path):
    """Return the status of a request."""
    clock = Clock()
    transport = StringTransport()
    connection = HttpFactory(Site(routes), clock, TimerWheel(clock)).buildProtocol(None)
    connection.makeConnection(transport)
    connection.dataReceived(f"GET {path} HTTP/1.1\r\nHost: h\r\n\r\n".encode())
    return int(transport.value().split()[1])


class ProjectCase(SynchronousTestCase):
    """The project's directory holds the configuration and the data, and is published."""

    def setUp(self):
        self.patch(own_paths, "_recorded_paths", {})
        self.root = Path(self.mktemp()).absolute()
        self.own_files = OwnFiles()
        self.configure()

    def write(self, name, text="content"):
        file = self.root / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return str(file)

    def configure(self, **settings):
        self.file = self.write("relay.json", json.dumps({"data": str(self.root / "data"), **settings}))
        self.config = load(self.file, {})
        self.own_files.add(private_paths(self.config))

    def configure_tls(self, **settings):
        tls = {"certificate": self.write("site.crt"), "key": self.write("site.pem"), **settings}
        self.configure(listeners=[{"address": "tcp:0", "protocols": ["http"], "tls": tls}])

    def status(self, name):
        self.assertTrue((self.root / name).exists())
        return get(static_directory.routes(str(self.root), self.own_files), f"/{quote(name)}")

    def assert_private(self, *names):
        self.assertEqual([name for name in names if self.status(name) != 404], [])

    def assert_served(self, *names):
        self.assertEqual([name for name in names if self.status(name) != 200], [])

    def create(self, *names):
        for name in names:
            self.write(name)
        return names


class SettingTests(ProjectCase):
    def test_configuration_file(self):
        self.assert_private("relay.json")

    def test_mounted_directory(self):
        routes = static_directory.mounted_routes("/a", str(self.root), self.own_files)
        self.write("page.html")
        self.assertEqual((get(routes, "/a/relay.json"), get(routes, "/a/page.html")), (404, 200))

    def test_everything_in_the_data_directory(self):
        names = (
            "relay.db",
            keys_file_name("shop"),
            chart_file.FILE_NAME,
            former_topics.FILE,
            revocation_file.FILE,
            core.NODE_ID_FILE,
            key_files.IDENTITY_FILE,
            central_copy("", "relay.yaml"),
            "start-errors-0.json",
            f"{builder.MEMBER_DIRECTORY}/identity.json",
            f"{data_layout.CLUSTER_DIRECTORY}/identity.json",
            f"{data_layout.RECOVERING_DIRECTORY}/slots/1.db",
            f"{stored_files.DIRECTORY}/{UPLOAD}",
            stored_files.POINTER,
            f"{stored_files.DIRECTORY}/{UPLOAD}.json",
            f"{proxy_service.DIRECTORY}/tables.json",
        )
        self.assert_private(*self.create(*(f"data/{name}" for name in names)))

    def test_every_file_name_that_the_node_defines(self):
        """If this fails for a new file in the data directory, add it to ``DATA_ENTRIES``."""
        elsewhere = ("relay.bench", "relay.cli", "relay.client", "relay.cluster.identity", "relay.testing")
        sources = [
            each.path.read_text("utf-8")
            for name, each in modules().items()
            if not any(within(name, package) for package in elsewhere)
        ]
        names = re.findall(r'(?m)^(?:\w+_)?FILE(?:_NAME)?: Final = "([\w-]+\.\w+)"', "\n".join(sources))
        self.assertIn("schedules.json", names)
        self.assert_private(*self.create(*(f"data/{name}" for name in names)))

    def test_site_below_the_data_directory_is_served(self):
        self.assert_served(*self.create("data/index.html", "data/www/relay.db", "data/files/manual.pdf"))

    def test_store_outside_the_data_directory(self):
        self.configure(store={"file": str(self.root / "db/messages")})
        self.assert_private(*self.create("db/messages", "db/messages-wal", "db/keys.db", "db/key-group.a.db-shm"))

    def test_shared_uploads(self):
        self.configure(files={"directory": str(self.root / "shared")})
        self.assert_private(*self.create(f"shared/{UPLOAD}", f"shared/{UPLOAD}.json"))

    def test_secret_file(self):
        self.configure(auth={"jwt": [{"algorithms": ["HS256"], "secret": {"file": self.write("jwt", SECRET)}}]})
        self.assert_private("jwt")

    def test_secret_file_of_a_plugin(self):
        self.configure(plugin_settings={"shop": {"accounts": [{"token": {"file": self.write("token")}}]}})
        self.assert_private("token")

    def test_address_from_a_file(self):
        self.configure(redis={"address": {"file": self.write("url", "redis://:password@127.0.0.1")}})
        self.assert_private("url")

    def test_key_in_an_address(self):
        certificate, key = self.write("own.crt"), self.write("own.pem")
        self.configure(redis={"address": f"rediss://127.0.0.1?ssl_certfile={certificate}&ssl_keyfile={key}"})
        self.assert_private("own.pem")

    def test_keys_in_connection_strings(self):
        for address in ("tls:h:1:privateKey=a\\:b:timeout=1", "postgresql://h/d?sslkey=a%3Ab", "host=h passfile='a:b'"):
            self.assertEqual(list(own_paths._keys_in_address(address)), ["a:b"])

    def test_tls_key_is_private_but_its_certificate_is_not(self):
        self.configure_tls()
        self.assert_private("site.pem")
        self.assert_served("site.crt")

    def test_keys_in_a_directory_of_certificates(self):
        self.configure_tls(directory=str(self.root))
        self.assert_private(*self.create("a.key", "b/privkey.pem"))
        self.assert_served(*self.create("a.crt", "b/page.html"))

    def test_log_and_its_rotated_copies(self):
        self.configure(log={"file": str(self.root / "app.log")})
        self.assert_private(*self.create("app.log", "app.log.1", "#app.log#", "app.log-20270101.gz"))

    def test_similar_names_are_served(self):
        self.configure(plugin_settings={"shop": {"token": {"file": self.write("token")}}})
        self.assert_served(*self.create("token.js", "token-help.html", "docs/token", "docs/relay.json"))

    def test_secret_stays_private_after_a_reload_has_dropped_it(self):
        self.configure_tls()
        self.configure()
        self.assert_private("site.pem")

    def test_another_worker_learns_the_files_that_secrets_were_read_from(self):
        self.configure(plugin_settings={"shop": {"token": {"file": self.write("token")}}})
        descriptor = config_to_fd(self.config, self.own_files.paths)
        self.patch(own_paths, "_recorded_paths", {})
        self.own_files = OwnFiles()
        self.own_files.add(private_paths(config_from_fd(descriptor)))
        self.assert_private("token", "relay.json")


class LinkTests(ProjectCase):
    def test_symbolic_link_to_a_file(self):
        (self.root / "index.html").symlink_to(self.file)
        self.assert_private("index.html", "")

    def test_symbolic_link_to_the_data_directory(self):
        self.create("data/relay.db-wal", "data/cluster/identity.json")
        (self.root / "link").symlink_to("data")
        self.assert_private("link/relay.db-wal", "link/cluster/identity.json")

    def test_hard_links(self):
        names = ("relay.db", "relay.db-wal", "key-group.a.db-wal", "cluster/log/1.wal", f"files/{UPLOAD}")
        for number, name in enumerate(names):
            os.link(self.write(f"data/{name}"), self.root / f"link{number}")
            self.assert_private(f"link{number}")

    def test_hard_linked_page_is_served_until_it_becomes_data(self):
        os.link(self.write("page.html"), self.root / "copy.html")
        self.assert_served("page.html")
        self.write("data/cluster/log/1.wal")
        os.link(self.root / "page.html", self.root / "data/cluster/log/2.wal")
        self.assert_private("page.html")

    def test_data_that_is_linked_to_another_disk(self):
        self.create("data/cluster/identity.json", "disk/log/1.wal", "disk/big", "disk/big-wal")
        (self.root / "data/cluster/log").symlink_to(self.root / "disk/log")
        (self.root / "data/relay.db").symlink_to(self.root / "disk/big")
        self.assert_private("disk/log/1.wal", "disk/big", "disk/big-wal")

    def test_key_that_is_renewed_behind_a_link(self):
        self.configure_tls(directory=str(self.root / "live"))
        self.write("live/a/fullchain.pem")
        (self.root / "live/a/privkey.pem").symlink_to(self.write("archive/a/privkey2.pem"))
        self.assert_private("archive/a/privkey2.pem")

    def test_page_that_is_replaced_by_a_link_before_it_is_sent(self):
        page = Path(self.write("page.html"))
        pieces = static_directory._read_file(page, page.stat(), self.own_files)
        page.unlink()
        page.symlink_to(self.file)
        self.assertRaises(PermissionError, anext(pieces).send, None)

    def test_rotated_key_and_its_predecessor(self):
        self.configure_tls()
        (self.root / "site.pem").rename(self.root / "previous.pem")
        self.write("site.pem")
        self.assert_private("site.pem", "previous.pem")


class RefusalTests(ProjectCase):
    def errors(self, **http):
        address = "unix:" + self.mktemp()
        self.configure(listeners=[{"address": address, "protocols": ["http"], "http": http}])
        self.patch(config_check, "check_ports", lambda config: [])
        self.patch(sys, "path", list(sys.path))
        errors, _ = config_check.examine(self.file, {})
        return errors

    def test_project_directory(self):
        (error,) = self.errors(files=str(self.root))
        self.assertIn(f"listeners[0].http.files: {self.root} contains", error)
        self.assertIn("(the configuration file, data, store.file)", error)

    def test_mounted_data_directory(self):
        self.write("data/node.id")
        (error,) = self.errors(directories=[{"path": "/a", "directory": str(self.root / "data")}])
        self.assertIn("listeners[0].http.directories[0].directory", error)

    def test_site_below_the_data_directory_is_accepted(self):
        self.write("data/www/index.html")
        self.assertEqual(self.errors(files=str(self.root / "data/www")), [])


class HiddenFileTests(ProjectCase):
    def warnings(self, *names, **http):
        for name in names:
            self.write(f"public/{name}")
        http["files"] = str(self.root / "public")
        self.configure(listeners=[{"address": "tcp:0", "protocols": ["http"], "http": http}])
        return [text for text, is_warning in notes(self.config) if is_warning and "is not served" in text]

    def test_file_of_the_demo_can_be_turned_off(self):
        (warning,) = self.warnings("page.js", demo=True)
        self.assertIn(f"listeners[0].http.files: {self.root / 'public/page.js'} is not served", warning)
        self.assertIn("at /page.js; set listeners[0].http.demo to false", warning)

    def test_each_other_file_must_be_renamed(self):
        warnings = self.warnings("relay.js", "icon.svg", "console/main.js")
        remedies = [warning.partition(" at ")[2] for warning in warnings]
        self.assertEqual(
            remedies, [f"/{name}; rename your file" for name in ("relay.js", "icon.svg", "console/main.js")]
        )

    def test_files_that_are_served_get_none(self):
        self.assertEqual(self.warnings("index.html", "page.js", "game.js", "relay-jobs.js"), [])

    def test_files_of_pages_that_are_turned_off_get_none(self):
        self.assertEqual(self.warnings("page.js", "relay.js", "icon.svg", page=False), [])


class RunningNodeTests(InProcessCase):
    def test_every_file_that_a_node_creates_is_private(self):
        self.start(store={"kind": "sqlite"})
        self.wait(self.connect().keys.put("a", b"1"))
        parts = self.service.parts
        created = [file for file in Path(parts.config.data).rglob("*") if file.is_file()]
        self.assertIn("keys.db-wal", [file.name for file in created])
        self.assertEqual([file for file in created if not parts.own_files.includes(file)], [])

    def test_reload_adds_the_new_files(self):
        self.start()
        parts = self.service.parts
        key = Path(self.mktemp())
        standby = Listener(name="a", address="tcp:0", protocols=("http",), tls=Tls(certificate="a.crt", key=str(key)))
        self.assertFalse(parts.own_files.includes(key))
        parts.reconfigure(replace(parts.config, standby_listeners=(standby,)))
        self.assertTrue(parts.own_files.includes(key))
