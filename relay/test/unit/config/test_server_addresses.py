"""Tests the forms in which a configuration can give the address of a server."""

import json
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config._server_address import ServerAddress, TlsParameters, parse_endpoint
from relay.config.bridges import BrokerTls
from relay.config.loader.load import load, mask_secrets, read, review
from relay.errors import ConfigError
from relay.node.checks.redis import check_redis
from relay.wire.server_urls import parse_url


class EndpointStringTests(SynchronousTestCase):
    def test_host_and_port_by_position_or_name(self):
        for text in ("tcp:db:1", "TCP:db:1", "tcp:host=db:port=1", "tcp:port=1:db", "tcp:host=db:1"):
            self.assertEqual(parse_endpoint(text), ServerAddress("db", 1, prefers_ipv4=True), text)

    def test_escaped_ipv6_address(self):
        self.assertEqual(parse_endpoint(r"tcp:fd00\:\:5:1").host, "fd00::5")

    def test_timeout_and_source(self):
        address = parse_endpoint("tcp:db:1:timeout=20:bindAddress=10.0.0.1")
        self.assertEqual((address.timeout_s, address.source_host), (20, "10.0.0.1"))

    def test_tls_files(self):
        address = parse_endpoint("tls:db:1:trustRoots=/ca=s:certificate=/c:privateKey=/k")
        self.assertEqual(address.tls, TlsParameters(ca="/ca=s", certificate="/c", key="/k"))

    def test_tls_through_another_endpoint(self):
        address = parse_endpoint(r"tls:db:1:endpoint=tcp\:10.0.0.5\:2")
        self.assertEqual((address.host, address.route.host, address.route.port), ("db", "10.0.0.5", 2))

    def test_ssl_verifies_the_name_that_it_is_given(self):
        tls = parse_endpoint("ssl:10.0.0.5:1:hostname=db:caCertsDir=/ca").tls
        self.assertEqual(tls, TlsParameters(ca="/ca", names=("db",)))

    def test_ssl_without_a_name_verifies_the_host(self):
        self.assertEqual(parse_endpoint("ssl:db:1").tls, TlsParameters())

    def test_url(self):
        self.assertEqual(parse_endpoint("tls://[::1]:1"), ServerAddress("::1", 1, TlsParameters()))

    def test_other_server_keeps_the_options_of_a_plugin(self):
        moved = parse_endpoint("socks:db:1:proxy=p").moved_to("::1", 2)
        self.assertEqual(moved.foreign_endpoint, r"socks:\:\:1:2:proxy=p")

    def test_other_server_than_a_unix_socket_uses_tcp(self):
        self.assertEqual(parse_endpoint("unix:/run/r.sock").moved_to("db", 2), parse_endpoint("tcp:db:2"))

    def test_invalid(self):
        for text in ("tcp:db", "tcp:db:x", "tcp:::1:6379", "tcp:db:1:trustRoots=/ca", "tcp://db", "tcp:db:1\\"):
            self.assertRaises(ValueError, parse_endpoint, text)


class UrlTests(SynchronousTestCase):
    def test_password_may_contain_unescaped_punctuation(self):
        self.assertEqual(parse_url("http://ann:a@b:c[d]+=@shop_api/").password, "a@b:c[d]+=")

    def test_credentials_are_removed(self):
        self.assertEqual(parse_url("http://ann:x@[::1]/@a?b=c").without_credentials, "http://[::1]/@a?b=c")

    def test_repr_hides_the_password(self):
        self.assertNotIn("hunter2", repr(parse_url("redis://:hunter2@db?password=hunter2")))


class ConfigFileCase(SynchronousTestCase):
    def file(self, **settings):
        path = Path(self.mktemp() + ".json")
        path.write_text(json.dumps(settings))
        return str(path)


class RedisUrlTests(ConfigFileCase):
    def redis(self, url, **settings):
        return load(self.file(redis={"address": {"env": "URL"}, **settings}), {"URL": url}).redis

    def refusal(self, url):
        message = str(self.assertRaises(ConfigError, self.redis, url))
        self.assertIn("redis.address", message)
        self.assertNotIn("hunter2", message)
        return message

    def test_parts_become_settings(self):
        redis = self.redis("rediss://ann:p%2Fw@db:6380/2?ssl_cert_reqs=CERT_REQUIRED&ssl_ca_certs=/ca.pem")
        self.assertEqual(
            (redis.address, redis.username, redis.password, redis.database, redis.ca),
            ("tls:db:6380", "ann", "p/w", 2, "/ca.pem"),
        )

    def test_literal_url(self):
        self.assertEqual(load(self.file(redis={"address": "redis://db"}), {}).redis.address, "tcp:db:6379")

    def test_url_in_a_file(self):
        secret = Path(self.mktemp())
        secret.write_text("redis://db/3\n")
        self.assertEqual(load(self.file(redis={"address": {"file": str(secret)}}), {}).redis.database, 3)

    def test_url_in_an_override(self):
        self.assertEqual(load(None, {"RELAY_REDIS__ADDRESS": "redis://:word@db"}).redis.password, "word")

    def test_variable_may_hold_the_other_forms(self):
        for text in ("db:1", "tcp:db:1"):
            self.assertEqual(self.redis(text).address, "tcp:db:1")

    def test_unix_socket(self):
        redis = self.redis("unix:///run/redis.sock?db=2")
        self.assertEqual((redis.address, redis.database), ("unix:/run/redis.sock", 2))

    def test_unix_endpoint_string_is_not_taken_for_a_url(self):
        for text in ("unix:///run/r%20.sock:timeout=5", "unix://run/redis.sock"):
            self.assertEqual(self.redis(text).address, text)

    def test_settings_replace_parts_of_the_url(self):
        redis = self.redis("redis://:old@db/1", database=2, password="new")
        self.assertEqual((redis.database, redis.password), (2, "new"))

    def test_options_of_other_clients_are_ignored(self):
        self.assertEqual(self.redis("redis://db?family=0&socket_timeout=5").address, "tcp:db:6379")

    def test_unknown_option_is_named(self):
        self.assertIn("'tsl'", self.refusal("redis://:hunter2@db?tsl=1"))

    def test_verification_cannot_be_turned_off(self):
        for option in ("ssl_cert_reqs=none", "ssl_check_hostname=false"):
            self.assertIn("redis.ca", self.refusal(f"rediss://:hunter2@db?{option}"))

    def test_tls_options_need_tls(self):
        self.assertIn("rediss://", self.refusal("redis://db?ssl_cert_reqs=required"))

    def test_unescaped_delimiter_in_the_password(self):
        for password in ("hunter2/x", "1/hunter2", "1?hunter2", "1#hunter2"):
            self.assertIn("percent-encode", self.refusal(f"redis://ann:{password}@db"))

    def test_review_reports_a_missing_variable_once(self):
        _, problems, _, _ = review(self.file(redis={"address": {"env": "URL"}}), {})
        (problem,) = problems
        self.assertIn("redis.address: the variable URL is not set", problem)

    def test_display_masks_only_the_credentials(self):
        config = read(self.file(redis={"address": "redis://ann:hunter2@db/1"}), {})
        self.assertEqual(mask_secrets(config).redis.address, "redis://********@db/1")

    def test_ca_needs_tls(self):
        config = load(self.file(redis={"address": "redis://db", "ca": "/missing.pem"}), {})
        no_effect, unreadable = check_redis(config)
        self.assertIn("redis.ca: has no effect without TLS", no_effect)
        self.assertIn("/missing.pem", unreadable)


class BrokerUrlTests(ConfigFileCase):
    def bus(self, kind, url, **settings):
        return load(self.file(bus={"kind": kind, "servers": [{"env": "URL"}], **settings}), {"URL": url}).bus

    def test_parts_become_settings(self):
        bus = self.bus("rabbitmq", "amqps://ann:p%2Fw@mq/shop")
        self.assertEqual(
            (bus.servers, bus.username, bus.password, bus.virtual_host, bus.tls),
            (("mq:5671",), "ann", "p/w", "shop", BrokerTls()),
        )

    def test_tls_section_is_kept(self):
        self.assertEqual(self.bus("kafka", "SASL_SSL://a:1", tls={"ca": "/ca.pem"}).tls.ca, "/ca.pem")

    def test_lists(self):
        for text in ("nats://a:1, nats://[::1]:2", "a:1,[::1]:2"):
            self.assertEqual(self.bus("nats", text).servers, ("a:1", "[::1]:2"))

    def test_list_in_which_kafka_supplies_a_port_is_kept(self):
        self.assertEqual(self.bus("kafka", "a,b:9092").servers, ("a,b:9092",))

    def test_single_credential_is_the_token_of_nats(self):
        bus = self.bus("nats", "nats://a,b@mq")
        self.assertEqual((bus.username, bus.password), ("", "a,b"))

    def test_refusals_do_not_quote_the_password(self):
        for url in (
            "amqp://ann:hunter2@mq",
            "ann:hunter2@mq:4222",
            "nats://ann:1/hunter2@mq",
            "nats://ann:hunter2@mq?tls=1",
            "nats://ann:hunter2@mq/path",
            "nats://ann:hunter2@a,nats://ann:other@b",
        ):
            message = str(self.assertRaises(ConfigError, self.bus, "nats", url))
            self.assertIn("bus.servers[0]: ", message)
            self.assertNotIn("hunter2", message)


class LocatorUrlTests(ConfigFileCase):
    def locator(self, url):
        due = {"role": "gate", "address": "127.0.0.1:1", "locator": {"address": url}}
        return load(self.file(due_cluster=due), {}).due_cluster.locator

    def test_parts_become_settings(self):
        locator = self.locator("redis://:word@[::1]/2")
        self.assertEqual((locator.address, locator.password, locator.database), ("[::1]:6379", "word", 2))

    def test_tls_is_refused_instead_of_dropped(self):
        self.assertIn("TLS", str(self.assertRaises(ConfigError, self.locator, "rediss://db")))
