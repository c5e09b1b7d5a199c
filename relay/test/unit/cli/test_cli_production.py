"""Tests for the files that ``relay production`` writes. ``test_production_hosts`` runs them."""

import contextlib
import json
import shutil
import stat
import tempfile
from pathlib import Path

import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.cli.main import cli
from relay.config.loader.file_notes import file_notes
from relay.config.loader.load import load, read
from relay.core.auth.chain import anonymous_settings_for
from relay.errors import ConfigError
from relay.test.support.paths import DEPLOY, DOCS
from relay.test.support.requirements import require

NAME = "--name=chat.example.org"
SECRET = "a secret that is only for development"
ISSUER = {"name": "own", "algorithms": ["HS256"], "secret": SECRET, "permissions": {"subscribe": ["news"]}}
WEB = {"name": "web", "address": "127.0.0.1:8080", "protocols": ["http", "websocket"]}
TEST_USERS = [{"name": "ann", "password_scrypt": hash_of("ann")}]
WEBHOOK = {"name": "app", "url": "http://127.0.0.1:3000/events", "secret": SECRET}


def hosts(*numbers):
    return [f"--host=10.0.0.{number}" for number in numbers]


def snapshot(directory="production"):
    return {str(path): path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


class ProductionCase(SynchronousTestCase):
    def setUp(self):
        self.enterContext(contextlib.chdir(self.enterContext(tempfile.TemporaryDirectory())))
        self.write_project()

    def write_project(self, auth=(), **settings):
        project = {"listeners": [WEB], "auth": {"jwt": [ISSUER], **dict(auth)}, **settings}
        Path("relay.yaml").write_text(yaml.safe_dump(project))

    def override(self, text):
        Path("production").mkdir(exist_ok=True)
        Path("production/overrides.yaml").write_text(text)

    def generate(self, *options, status=0):
        result = CliRunner().invoke(cli, ["production", *options], standalone_mode=False, catch_exceptions=False)
        self.assertEqual(result.return_value, status, result.output)
        return result.output

    def assert_refused(self, message, *options):
        before = snapshot()
        self.assertIn(message, self.generate(*options, status=2))
        self.assertEqual(snapshot(), before)

    def node(self, number=1):
        return load(f"production/node{number}.yaml", {})


class LayoutTests(ProductionCase):
    def test_application_of_a_new_project_is_kept(self):
        Path("relay.yaml").unlink()
        CliRunner().invoke(cli, ["new", "."])
        self.generate(NAME, *hosts(1, 2, 3))
        project = read("relay.yaml", {})
        node = self.node(3)
        for name in ("channels", "handlers", "limits", "user_budget", "history"):
            self.assertEqual(getattr(node, name), getattr(project, name), name)
        self.assertEqual(node.auth.jwt[0].permissions, project.auth.jwt[0].permissions)

    def test_one_host_listens_only_on_loopback(self):
        self.generate(NAME)
        self.assertEqual({each.address.partition("=")[2] for each in self.node().listeners}, {"127.0.0.1"})

    def test_hosts_trust_only_the_proxy(self):
        self.generate(NAME, *hosts(1, 2), "--proxy=10.0.0.9")
        self.assertEqual(self.node(2).listeners[0].proxies.trusted, ("10.0.0.9",))

    def test_named_hosts_also_trust_loopback_to_which_their_own_name_may_lead(self):
        self.generate(NAME, "--host=a.internal", "--host=b.internal", "--proxy=10.0.0.9")
        self.assertEqual(self.node(2).listeners[0].proxies.trusted, ("10.0.0.9", "127.0.0.1"))

    def test_ipv6_hosts(self):
        self.generate(NAME, "--host=fd00::1", "--host=fd00::2")
        self.assertIn("server [fd00::2]:8080 ", Path("production/nginx.conf").read_text())

    def test_admin_protocol_leaves_the_public_listener(self):
        self.write_project(listeners=[{**WEB, "protocols": ["websocket", "admin"]}])
        self.generate(NAME)
        self.assertEqual(self.node().listeners[0].protocols, ("http", "websocket"))

    def test_redis_replaces_that_of_development(self):
        self.write_project(store={"kind": "redis"}, redis={"address": "127.0.0.1:6379", "password": "old"})
        self.assert_refused("--redis", NAME)
        self.generate(NAME, *hosts(1, 2), "--redis=redis://:swordfish@10.0.0.9/1")
        self.generate()
        node = self.node(2)
        self.assertEqual((node.cluster, node.redis.password, node.redis.database), (None, "swordfish", 1))
        holders = [name for name, content in snapshot().items() if b"swordfish" in content]
        self.assertEqual(holders, ["production/secrets/redis.address"])

    def test_unit_is_the_shipped_one_with_a_file_for_variables(self):
        require("checkout")
        self.generate(NAME)
        _, *lines = Path("production/relay.service").read_text().splitlines()
        lines.remove("EnvironmentFile=-/etc/relay/production/secrets/environment")
        self.assertEqual(lines, (DEPLOY / "systemd/relay.service").read_text().splitlines())

    def test_invalid_options(self):
        for message, *options in (
            ("--name: give",),
            ("--name: give", "--name=https://chat.example.org"),
            ("without a port", NAME, "--host=10.0.0.1:22"),
            ("each host once", NAME, *hosts(1, 1)),
            ("add --proxy", NAME, "--host=a", "--host=b"),
            ("--proxy needs --host", NAME, "--proxy=10.0.0.9"),
            ("give the IP address", NAME, *hosts(1), "--proxy=front"),
            ("give a scheme", NAME, "--origin=app.example.org"),
            ("absolute path", NAME, "--certificates=my certificates"),
            ("--redis: ", NAME, "--redis=http://10.0.0.9"),
            ("this site has none", NAME, "--join=10.0.0.2"),
        ):
            self.assert_refused(message, *options)

    def test_project_without_a_web_listener(self):
        self.write_project(listeners=[{"address": "127.0.0.1:8000"}])
        self.assert_refused("no listener for nginx", NAME)

    def test_conflict_is_found_before_a_node_starts(self):
        self.write_project(listeners=[WEB, {"name": "web", "address": "127.0.0.1:8000"}])
        self.assert_refused("a node would refuse", NAME)


class FormatTests(ProductionCase):
    def test_encodings_and_line_endings(self):
        self.generate(NAME)
        expected = snapshot()
        text = Path("relay.yaml").read_text()
        for encoding in ("utf-8", "utf-8-sig"):
            Path("relay.yaml").write_text(text, encoding, newline="\r\n")
            self.generate()
            self.assertEqual(snapshot(), expected, encoding)

    def test_other_formats_with_default_listeners(self):
        for name, text in {
            "relay.json": json.dumps({"auth": {"jwt": [ISSUER]}, "timing": {"drain_s": "2m"}}),
            "relay.toml": 'timing.drain_s = "2m"\n[[auth.jwt]]\nalgorithms = "HS256"\nsecret.env = "KEY"',
            "relay.xml": '<r><timing drain_s="2m"/><auth><jwt algorithms="HS256" secret="short"/></auth></r>',
        }.items():
            Path(name).write_text(text)
            self.generate(name, NAME)
            self.assertEqual(self.node().timing.drain_s, 120, name)

    def test_values_of_yaml_1_2_keep_their_meaning(self):
        values = "plugin_settings: {shop: {country: NO, opens: 17:30, code: '089', size: 1e3, town: Malmö}}\n"
        Path("relay.yaml").write_text(f"%YAML 1.2\n---\n{Path('relay.yaml').read_text()}{values}", "utf-8")
        self.generate(NAME)
        self.assertEqual(self.node().plugin_settings, read("relay.yaml", {}).plugin_settings)
        self.assertEqual(list(file_notes("production/node1.yaml")), [])

    def test_error_names_the_line_in_the_project(self):
        Path("relay.yaml").write_text("\nchanels: []\n")
        self.assert_refused("relay.yaml:2", NAME)


class AccessTests(ProductionCase):
    def has_guests(self):
        node = self.node()
        return any(anonymous_settings_for(node, listener).enabled for listener in node.listeners)

    def test_secret_is_replaced(self):
        self.generate(NAME)
        self.assertEqual(self.node().auth.jwt[0].secret, Path("production/secrets/auth.jwt.own.secret").read_text())
        self.assertNotIn(SECRET.encode(), b"".join(snapshot().values()))

    def test_keeping_a_section_does_not_keep_its_signing_secret(self):
        self.override("keep: [auth]")
        self.generate(NAME)
        self.assertNotEqual(self.node().auth.jwt[0].secret, SECRET)

    def test_api_key_is_replaced_and_keeps_its_rights(self):
        self.write_project(api={"keys": [{"name": "shop", "hash": hash_of("old"), "names": ["orders.*"]}]})
        self.generate(NAME)
        key = self.node().api.keys[0]
        self.assertEqual((key.hash, key.names), (hash_of(Path("production/api-keys/shop").read_text()), ("orders.*",)))

    def test_two_keys_never_share_a_value(self):
        self.write_project(api={"keys": [{"name": name, "hash": hash_of(name)} for name in ("shop", "Shop")]})
        self.assert_refused("would share the secret", NAME)

    def test_secrets_are_private_and_ignored(self):
        self.generate(NAME)
        for file in (Path("production/secrets/auth.jwt.own.secret"), Path("production/api-keys/operator")):
            self.assertEqual(stat.S_IMODE(file.stat().st_mode), 0o600)
            self.assertEqual(file.with_name(".gitignore").read_text(), "*\n")

    def test_file_of_a_development_secret_is_not_copied(self):
        self.write_project(auth={"jwt": [{**ISSUER, "secret": {"file": "keys/token"}}]})
        self.generate(NAME)
        self.assertIn("./keys/token", Path("production/exclude").read_text().splitlines())

    def test_secrets_of_a_plugin_must_be_supplied(self):
        secrets = {"api_key": "test", "database": "postgres://shop:test@db/shop", "salt": {"env": "SALT"}}
        self.write_project(plugin_settings={"shop": {**secrets, "currency": "EUR"}})
        printed = self.generate(NAME)
        self.assertRaises(ConfigError, self.node)
        for name in secrets:
            file = f"production/secrets/plugin_settings.shop.{name}"
            self.assertIn(file, printed)
            Path(file).write_text("live\n")
        self.assertEqual(self.node().plugin_settings["shop"], {**dict.fromkeys(secrets, "live"), "currency": "EUR"})

    def test_secret_of_another_system_must_be_supplied(self):
        self.write_project(auth={"janus": {"key": "0123456789abcdef"}})
        self.assertIn("production/secrets/auth.janus.key", self.generate(NAME))
        self.assertRaises(ConfigError, self.node)

    def test_local_guests_are_refused(self):
        self.write_project(auth={"order": ["jwt", "anonymous"]})
        self.assertIn("note: guests", self.generate(NAME))
        self.assertFalse(self.has_guests())

    def test_local_guests_of_a_listener_are_refused(self):
        self.write_project(listeners=[{**WEB, "anonymous": {"access": "local"}}])
        self.assertIn("note: guests", self.generate(NAME))
        self.assertFalse(self.has_guests())

    def test_local_programs_need_a_key(self):
        self.write_project(api={"this_machine": "admin"})
        self.assertIn("note: api.this_machine", self.generate(NAME))
        self.assertEqual(self.node().api.this_machine, "auto")

    def test_local_origins_are_replaced(self):
        self.write_project(listeners=[{**WEB, "websocket": {"origins": ["http://localhost:*", "null"]}}])
        self.assertIn("note: pages from", self.generate(NAME, "--origin=https://app.example.org"))
        self.assertEqual(self.node().listeners[0].websocket.origins, ("https://app.example.org",))

    def test_doubtful_settings_need_a_decision(self):
        bridge = {"path": "/publish", "kind": "publisher", "permissions": {}}
        for setting, project in {
            "auth.allow_anonymous": {"auth": {"allow_anonymous": True}},
            "auth.static": {"auth": {"static": TEST_USERS}},
            "auth.keys": {"auth": {"keys": [{"name": "ann", "key": "A" * 43 + "="}]}},
            "auth.wamp": {"auth": {"wamp": [{"name": "ann", "ticket": "test"}]}},
            "auth.jwt[0].guest_permissions": {"auth": {"jwt": [{**ISSUER, "guest_permissions": {}}]}},
            "auth.jwt[0].public_key_file": {"auth": {"jwt": [{"algorithms": "ES256", "public_key_file": "a.pem"}]}},
            "api.certificates": {"api": {"certificates": [{"name": "laptop"}]}},
            "webhooks[0].url": {"webhooks": [WEBHOOK]},
            "listeners[0].anonymous.access": {"listeners": [{**WEB, "anonymous": {"access": "public"}}]},
            "listeners[0].websocket.origins": {"listeners": [{**WEB, "websocket": {"origins": ["*"]}}]},
            "listeners[0].wamp.http_bridges[0]": {"listeners": [{**WEB, "wamp": {"http_bridges": [bridge]}}]},
            "listeners[1].address": {"listeners": [WEB, {"address": "tcp:1883"}]},
        }.items():
            self.write_project(**project)
            self.assert_refused(f"\n  {setting} ", NAME)

    def test_confirmed_guests_are_admitted_with_a_note(self):
        self.write_project(auth={"allow_anonymous": True})
        self.override("keep: [auth.allow_anonymous]")
        self.assertIn("note: auth.allow_anonymous is the same", self.generate(NAME))
        self.assertTrue(self.has_guests())

    def test_project_without_logins(self):
        self.write_project(auth={"jwt": []})
        self.assert_refused("has no logins", NAME)

    def test_client_certificates_are_not_dropped(self):
        self.write_project(listeners=[{**WEB, "tls": {"certificate": "a.pem", "key": "a.key", "client_ca": "ca.pem"}}])
        self.assert_refused("client certificates", NAME)

    def test_published_project_directory(self):
        self.write_project(listeners=[{**WEB, "http": {"files": "."}}])
        self.assert_refused("would publish", NAME)


class OverrideTests(ProductionCase):
    def test_sample_of_the_manual(self):
        require("checkout")
        issuer = {"algorithms": ["RS256"], "jwks_url": "https://id.example.org/keys", "audience": "chat"}
        self.write_project(auth={"jwt": [issuer], "static": TEST_USERS}, webhooks=[WEBHOOK])
        self.override((DOCS / "deployment/production.md").read_text("utf-8").split("```")[1].removeprefix("text"))
        self.generate(NAME)
        node = self.node()
        self.assertEqual((node.workers, node.auth.static), (4, ()))
        self.assertEqual(node.webhooks[0].url, "https://app.example.org/relay-events")
        self.assertNotEqual(node.webhooks[0].secret, SECRET)

    def test_cluster_can_be_tuned(self):
        self.override("set: {cluster.profile: wan, cluster.data_groups: 0}")
        self.generate(NAME, *hosts(1, 2, 3))
        cluster = self.node().cluster
        self.assertEqual((cluster.profile, cluster.data_groups), ("wan", 0))

    def test_mistakes(self):
        for text, message in {
            "workers: 4": "the section `set`",
            "set:\n  wrokers: 4": "workers",
            "set:\n  listeners[3].name: x": "no such section or entry",
            "set:\n  listeners[0]: null": "set the whole list",
            "set:\n  auth.statik: null": "no such setting to remove",
            "set:\n  listeners[0].http.console: true": "this command chooses listeners[0].http.console",
            "keep: [auth.static]": "does not set auth.static",
            "keep: [auth/static]": "not the name of a setting",
        }.items():
            self.override(text)
            self.assert_refused(message, NAME)


class RepeatedRunTests(ProductionCase):
    def setUp(self):
        super().setUp()
        self.generate(NAME, *hosts(1, 2, 3))

    def test_nothing_changes_by_itself(self):
        before = snapshot()
        self.generate()
        self.assertEqual(snapshot(), before)

    def test_change_is_carried_over_and_secret_stays_with_its_entry(self):
        secret = self.node().auth.jwt[0].secret
        self.write_project(auth={"jwt": [{**ISSUER, "name": "other"}, ISSUER]})
        self.generate()
        self.assertEqual([issuer.secret == secret for issuer in self.node(3).auth.jwt], [False, True])

    def test_edit_is_overwritten_only_by_force(self):
        before = snapshot()
        Path("production/nginx.conf").write_text("# mine")
        self.assert_refused("production/nginx.conf")
        self.generate("--force")
        self.assertEqual(snapshot(), before)

    def test_edited_file_of_a_removed_host_is_not_deleted(self):
        Path("production/node3.yaml").write_text("# mine")
        self.assert_refused("node3.yaml", *hosts(1, 2))

    def test_converted_line_endings_are_no_edit(self):
        file = Path("production/install.sh")
        file.write_text(file.read_text(), newline="\r\n")
        self.generate()
        self.assertNotIn(b"\r", file.read_bytes())

    def test_fresh_clone_gets_new_secrets_only_on_request(self):
        secret = self.node().cluster.secret
        shutil.rmtree("production/secrets")
        self.assert_refused("cluster.secret")
        self.generate("--new-secrets")
        self.assertNotEqual(self.node().cluster.secret, secret)

    def test_damaged_record(self):
        Path("production/site.json").write_text("<<<<<<< HEAD")
        self.assert_refused("restore the file")

    def test_new_host_cannot_be_a_founder(self):
        self.assert_refused("--join", *hosts(1, 2, 3, 4))

    def test_growing_cluster_keeps_its_one_data_group(self):
        self.generate("--join=10.0.0.4")
        self.assertEqual([peer.voter for peer in self.node(4).cluster.peers], [True, True, True, False])
        self.generate(*hosts(1, 2, 3, 4))
        cluster = self.node(4).cluster
        self.assertEqual((cluster.data_groups, cluster.peers[3].voter), (1, True))

    def test_shrinking_cluster_keeps_the_default_data_groups(self):
        self.generate("--reset", NAME, *hosts(1, 2, 3, 4, 5))
        self.generate(*hosts(1, 2, 3))
        self.assertNotIn("data_groups", Path("production/node1.yaml").read_text())

    def test_numbers_stay_with_their_hosts_and_are_not_reused(self):
        self.generate(*hosts(2, 1))
        self.generate("--join=10.0.0.3")
        peers = {peer.node: peer.address for peer in self.node().cluster.peers}
        self.assertEqual(peers, {1: "tcp:10.0.0.1:7400", 2: "tcp:10.0.0.2:7400", 4: "tcp:10.0.0.3:7400"})
        self.assertFalse(Path("production/node3.yaml").exists())

    def test_change_of_the_store_is_noted(self):
        self.assertIn("the data was in a cluster", self.generate("--redis=redis://10.0.0.9"))


class OwnScriptTests(ProductionCase):
    """Operators may have a ``deploy.sh`` of their own."""

    def write_script(self, name):
        Path("production").mkdir()
        script = Path("production", name)
        script.write_text("echo mine")
        return script

    def test_own_script_is_kept_even_with_force(self):
        script = self.write_script("deploy.sh")
        for options in ([NAME], [], ["--force"]):
            self.assertIn("production/deploy.sh is your own", self.generate(*options))
            self.assertEqual(script.read_text(), "echo mine")

    def test_no_generated_script_runs_an_own_one(self):
        script = self.write_script("install-nginx.sh")
        self.generate(NAME)
        self.assertEqual(script.read_text(), "echo mine")
        self.assertFalse(Path("production/deploy.sh").exists())

    def test_script_is_written_once_its_name_is_free(self):
        script = self.write_script("deploy.sh")
        self.generate(NAME)
        script.unlink()
        self.generate()
        self.assertIn("--accept-pause", script.read_text())

    def test_generated_script_that_was_replaced_is_an_edit(self):
        self.generate(NAME)
        Path("production/deploy.sh").write_text("echo mine")
        self.assert_refused("production/deploy.sh")


class SpellingTests(ProductionCase):
    def site(self):
        return json.loads(Path("production/site.json").read_text())["site"]

    def test_name(self):
        for typed, name in {
            "Chat.Example.org.": "chat.example.org",
            "münchen.example": "xn--mnchen-3ya.example",
            "Straße.example": "xn--strae-oqa.example",
        }.items():
            self.generate("--reset", f"--name={typed}")
            self.assertIn(f"/etc/letsencrypt/live/{name}/fullchain.pem", Path("production/nginx.conf").read_text())

    def test_last_name_counts(self):
        self.generate(NAME, "--name=staging.example.org")
        self.assertEqual(self.site()["name"], "staging.example.org")

    def test_origins(self):
        for typed, origin in {
            "HTTPS://App.example.org:443/": "https://app.example.org",
            "https://münchen.example.org:8443": "https://xn--mnchen-3ya.example.org:8443",
            "https://[FD00:0::1]": "https://[fd00::1]",
            "https://*.example.org": "https://*.example.org",
            "https://*.münchen.example": "https://*.xn--mnchen-3ya.example",
            "capacitor://Local/": "capacitor://Local",
        }.items():
            self.generate(NAME, f"--origin={typed}")
            self.assertEqual(self.node().listeners[0].websocket.origins, (origin,))

    def test_hosts(self):
        self.generate(NAME, "--host= 10.0.0.1, [FD00:0::A]", "--host=10.0.0.3 10.0.0.4")
        self.assertEqual(self.site()["hosts"], ["10.0.0.1", "fd00::a", "10.0.0.3", "10.0.0.4"])

    def test_host_name_stays_as_typed_because_it_names_the_node(self):
        self.generate(NAME, "--host=Web1", "--host=web2.internal.", "--proxy=10.0.0.9")
        self.assertEqual([self.node(number).node_name for number in (1, 2)], ["Web1", "web2.internal."])

    def test_single_node_may_listen_on_every_interface(self):
        self.generate(NAME, "--host=0.0.0.0", "--proxy=10.0.0.9")
        self.assertEqual(self.site()["hosts"], ["0.0.0.0"])

    def test_node_on_redis_may_be_on_loopback_beside_nginx(self):
        self.generate(NAME, "--host=127.0.0.1", *hosts(2), "--proxy=127.0.0.1,10.0.0.1", "--redis=redis://10.0.0.9")
        self.assertIn("server 127.0.0.1:8080 ", Path("production/nginx.conf").read_text())

    def test_hosts_that_are_all_on_loopback(self):
        self.generate(NAME, "--host=127.0.0.1", "--host=127.0.0.2")
        self.assertEqual(len(self.node().cluster.peers), 2)

    def test_mistakes(self):
        for message, *options in (
            ("each host once", NAME, "--host=web1", "--host=WEB1", "--proxy=10.0.0.9"),
            ("each host once", NAME, "--host=fd00::a", "--host=FD00::A"),
            ("means every interface", NAME, *hosts(1, 2), "--host=0.0.0.0"),
            ("cannot reach this address", NAME, *hosts(1, 2), "--host=127.0.0.1"),
            ("not an IP address", NAME, *hosts(1, 256), "--proxy=10.0.0.9"),
            ("not an IP address", NAME, "--host=10.0.3"),
            ("begins with xn--", "--name=☃.example.org"),
            ("give a scheme and a host", NAME, "--origin=https://app.example.org/chat"),
            ("root or may use sudo", NAME, "--ssh-user=ann; reboot"),
            ("one of the site's hosts", NAME, *hosts(1, 2), "--ssh-name=10.0.0.3=web3"),
            ("only a name or an address", NAME, *hosts(1, 2), "--ssh-name=10.0.0.1=web1:2222"),
        ):
            self.assert_refused(message, *options)

    def test_existing_site_keeps_its_spellings_and_numbers(self):
        self.generate(NAME, "--host=web1", "--host=web2", "--proxy=10.0.0.9")
        record = Path("production/site.json")
        record.write_text(record.read_text().replace('"web', '"Web').replace("chat.example", "Chat.example"))
        self.generate("--name=CHAT.example.org", "--host=WEB2", "--host=web1")
        self.assertEqual(self.site()["name"], "Chat.example.org")
        self.assertEqual(self.site()["cluster"]["numbers"], {"Web1": 1, "Web2": 2})

    def test_ssh_names_add_up(self):
        self.generate(NAME, *hosts(1, 2), "--ssh-user=admin", "--ssh-name=10.0.0.1=web1")
        self.generate("--ssh-name=10.0.0.2=web2")
        self.assertEqual(self.site()["ssh_names"], {"10.0.0.1": "web1", "10.0.0.2": "web2"})


class ChangedHostTests(ProductionCase):
    def setUp(self):
        super().setUp()
        self.generate(NAME, *hosts(1, 2, 3))

    def peers(self, number=2):
        return [(peer.node, peer.address.split(":")[1]) for peer in self.node(number).cluster.peers]

    def test_dropping_a_host_begins_with_its_removal(self):
        first_step = self.generate(*hosts(1, 2)).partition("\n1. ")[2].partition("\n2. ")[0]
        self.assertIn(
            "relay cluster remove --node 3 --url tcp://127.0.0.1:9081' < production/api-keys/operator", first_step
        )

    def test_dropped_node_is_stopped_before_the_wait_that_it_would_hold_up(self):
        self.assertRegex(self.generate(*hosts(1, 2)), r"(?s)cluster remove.*disable --now relay")

    def test_file_of_an_undone_run_is_no_edit(self):
        before = snapshot()
        self.generate("--replace", "10.0.0.3", "10.0.0.4")
        for name, content in before.items():
            Path(name).write_bytes(content)
        self.generate("--replace", "10.0.0.2", "10.0.0.5")
        self.assertIn((4, "10.0.0.5"), self.peers(4))

    def test_dropping_a_host_can_be_undone(self):
        before = snapshot()
        self.generate(*hosts(2, 3))
        self.generate(*hosts(1, 2, 3))
        self.assertEqual(snapshot(), before)

    def test_replacement_gets_a_new_number_and_the_same_place(self):
        printed = self.generate("--replace", "10.0.0.1", "10.0.0.4")
        self.assertEqual(self.peers(), [(4, "10.0.0.4"), (2, "10.0.0.2"), (3, "10.0.0.3")])
        self.assertIn("It takes over nginx", printed)
        self.assertNotIn("cluster remove", printed)

    def test_replacement_at_the_same_address(self):
        self.generate("--replace", "10.0.0.3", "10.0.0.3")
        self.assertEqual(self.peers(), [(1, "10.0.0.1"), (2, "10.0.0.2"), (4, "10.0.0.3")])

    def test_repeated_replacement_changes_nothing(self):
        self.generate("--replace", "10.0.0.3", "10.0.0.4")
        before = snapshot()
        self.generate("--replace", "10.0.0.3", "10.0.0.4")
        self.assertEqual(snapshot(), before)

    def test_replacement_can_be_undone(self):
        peers = self.peers()
        self.generate("--replace", "10.0.0.3", "10.0.0.4")
        self.generate(*hosts(1, 2, 3))
        self.assertEqual(self.peers(), peers)
        self.assertIn('LOST=""', Path("production/deploy.sh").read_text())

    def test_mistakes(self):
        for message, *options in (
            ("give one of several hosts", "--replace", "10.0.0.7", "10.0.0.4"),
            ("each host once", "--replace", "10.0.0.3", "10.0.0.2"),
            ("without --host", "--replace", "10.0.0.3", "10.0.0.4", *hosts(1, 2)),
            ("--replace with its address twice", "--join=10.0.0.3"),
        ):
            self.assert_refused(message, *options)

    def test_cluster_of_two_cannot_replace_a_host(self):
        self.generate("--reset", NAME, *hosts(1, 2))
        self.assert_refused("no majority", "--replace", "10.0.0.2", "10.0.0.4")
