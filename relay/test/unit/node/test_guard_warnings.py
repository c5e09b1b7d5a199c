"""Tests for the errors and warnings about access settings that cannot take effect."""

from types import SimpleNamespace

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.errors import ConfigError
from relay.node.checks.config import problems, problems_with_plugins
from relay.node.checks.guards.report import guard_problems, guard_warnings
from relay.node.checks.warnings import notes
from relay.test.support.fixtures.in_process import InProcessCase

ANN = {"name": "ann", "password_scrypt": "hash"}
KEY_USER = {"name": "ann", "key": "A" * 43 + "="}
ISSUER = {"algorithms": ["HS256"], "secret": "s" * 32}
WEBHOOK = {"url": "http://127.0.0.1/login"}
API_KEY = {"name": "ops", "role": "read", "hash": "sha256$" + "0" * 64}


def listener(**settings):
    return [{"address": "tcp:8000:interface=127.0.0.1", **settings}]


def permitting(**permissions):
    return {"anonymous": {"permissions": permissions}}


def hook(event, *names):
    return {**WEBHOOK, "event": event, "names": names}


def authorizing(*roles, **more):
    return {"authorizer": "app.may", "authorized_roles": roles, **more}


class GuardCase(SynchronousTestCase):
    def assert_warns(self, text, **settings):
        config = msgspec.convert(settings, Config)
        (warning,) = guard_warnings(config)
        self.assertIn(text, warning)
        self.assertIn((warning, True), list(notes(config)))
        self.assertEqual(guard_problems(config), [])

    def assert_refused(self, text, **settings):
        config = msgspec.convert(settings, Config)
        (problem,) = guard_problems(config)
        self.assertIn(text, problem)
        self.assertIn(problem, problems(config))
        self.assertNotIn(problem, guard_warnings(config))

    def assert_silent(self, **settings):
        config = msgspec.convert(settings, Config)
        self.assertEqual(guard_warnings(config) + guard_problems(config), [])


class AuthenticatorTests(GuardCase):
    def test_passwords_left_out_of_the_order(self):
        self.assert_warns("add static to auth.order", auth={"order": ["jwt"], "static": [ANN]})

    def test_allow_anonymous_outside_the_order(self):
        auth = {"order": ["static"], "static": [ANN], "allow_anonymous": True}
        self.assert_warns("add anonymous to auth.order", auth=auth)

    def test_keys_left_out_of_the_order(self):
        self.assert_warns("add key to auth.order", auth={"order": ["jwt"], "keys": [KEY_USER]})

    def test_procedure_left_out_of_the_order(self):
        self.assert_warns("add procedure to", auth={"order": ["jwt"], "procedures": {"authenticator": "a"}})

    def test_default_order_reaches_credentials(self):
        self.assert_silent(auth={"keys": [KEY_USER], "static": [ANN], "jwt": [ISSUER], "http": [WEBHOOK]})

    def test_passwords_behind_a_webhook(self):
        self.assert_warns(
            "auth.static is not reached", auth={"order": ["http", "static"], "static": [ANN], "http": [WEBHOOK]}
        )

    def test_second_webhook(self):
        self.assert_warns("use one webhook", auth={"http": [WEBHOOK, {**WEBHOOK, "name": "other"}]})

    def test_anonymous_behind_a_webhook(self):
        self.assert_warns("guest_permissions", auth={"http": [WEBHOOK], "allow_anonymous": True})

    def test_anonymous_listener_behind_a_webhook(self):
        listeners = listener(anonymous={"access": "public", "permissions": {}})
        self.assert_warns("listeners[0].anonymous is not reached", auth={"http": [WEBHOOK]}, listeners=listeners)

    def test_webhook_that_passes_logins_on(self):
        self.assert_silent(auth={"http": [{**WEBHOOK, "format": "centrifugo"}], "allow_anonymous": True})

    def test_cookies_behind_anonymous(self):
        self.assert_warns(
            "auth.http 'http' is not reached",
            auth={"order": ["anonymous", "http"], "http": [{**WEBHOOK, "cookies": ["id"]}]},
        )

    def test_keys_behind_anonymous(self):
        self.assert_warns("auth.keys is not reached", auth={"order": ["anonymous", "key"], "keys": [KEY_USER]})

    def test_passwords_behind_the_procedure(self):
        self.assert_warns(
            "every password",
            auth={"order": ["procedure", "static"], "static": [ANN], "procedures": {"authenticator": "a"}},
        )

    def test_passwords_behind_redis(self):
        self.assert_warns("auth.static is not reached", auth={"static": [ANN]}, redis={"users": {"auth_prefix": "p:"}})

    def test_permissions_without_passwords_in_redis(self):
        self.assert_warns("set redis.users.auth_prefix", redis={"users": {"permissions": {}}})

    def test_issuers_that_differ_only_in_audience(self):
        self.assert_warns("has the same key", auth={"jwt": [ISSUER, {**ISSUER, "name": "b", "audience": "b"}]})

    def test_issuers_that_share_a_key(self):
        self.assert_silent(auth={"jwt": [{**ISSUER, "issuer": "a"}, {**ISSUER, "name": "b"}]})

    def test_procedure_for_guests_without_anonymous_access(self):
        self.assert_warns("no listener admits", auth={"procedures": {"authenticator": "a", "methods": ["anonymous"]}})


class RoleTests(GuardCase):
    def test_role_that_nobody_has(self):
        self.assert_warns(
            "Set `authrole: guest`",
            auth={"static": [ANN], "procedures": authorizing("guest", roles=[{"name": "guest"}])},
        )

    def test_role_of_a_user(self):
        self.assert_silent(auth={"static": [{**ANN, "authrole": "guest"}], "procedures": authorizing("guest")})

    def test_default_role_of_users(self):
        self.assert_silent(auth={"static": [ANN], "procedures": authorizing("user")})

    def test_default_role_that_every_user_replaces(self):
        self.assert_warns(
            "nobody has the role 'user'",
            auth={"static": [{**ANN, "authrole": "staff"}], "procedures": authorizing("user")},
        )

    def test_role_from_a_claim(self):
        self.assert_silent(auth={"jwt": [{**ISSUER, "authrole_claim": "group"}], "procedures": authorizing("guest")})

    def test_role_that_the_authenticator_may_not_assign(self):
        self.assert_warns(
            "nobody has the role 'gust'",
            auth={"procedures": authorizing("gust", authenticator="a", roles=[{"name": "guest"}])},
        )

    def test_role_of_guests_without_anonymous_access(self):
        self.assert_warns(
            "nobody has the role 'anonymous'", auth={"procedures": authorizing("anonymous", authenticator="a")}
        )

    def test_role_of_guests_with_anonymous_access(self):
        self.assert_silent(auth={"procedures": authorizing("anonymous")})

    def test_authorizer_needs_roles(self):
        (problem,) = problems(msgspec.convert({"auth": {"procedures": {"authorizer": "app.may"}}}, Config))
        self.assertIn("auth.procedures.authorized_roles: is required", problem)

    def test_misspelled_role_beside_a_webhook(self):
        procedures = authorizing("frnot", authenticator="app.login", roles=[{"name": "front"}])
        auth = {"order": ["procedure", "http"], "http": [WEBHOOK], "procedures": procedures}
        self.assertIn("'front'; did you mean", " ".join(guard_warnings(msgspec.convert({"auth": auth}, Config))))

    def test_similar_role_that_is_checked_too(self):
        procedures = authorizing("front", "front2", roles=[{"name": "front"}])
        self.assert_silent(auth={"http": [WEBHOOK], "procedures": procedures})

    def test_roles_without_an_authorizer(self):
        self.assert_refused("without an authorizer", auth={"procedures": {"authorized_roles": ["user"]}})

    def test_permissions_without_an_authenticator(self):
        self.assert_warns("apply to nobody", auth={"procedures": {"roles": [{"name": "guest", "permissions": {}}]}})

    def test_user_does_not_get_the_permissions_of_its_role(self):
        self.assert_warns(
            "auth.static[0]: the permissions of the role 'a' apply only",
            auth={
                "static": [{**ANN, "authrole": "a"}],
                "procedures": {"authenticator": "p", "roles": [{"name": "a", "permissions": {}}]},
            },
        )


class PatternTests(GuardCase):
    def test_mqtt_wildcard_in_a_hook(self):
        self.assert_refused("did you mean `private.**`", http_hooks=[hook("subscribe", "private/#")])

    def test_glob_in_a_quota(self):
        self.assert_warns("tunnels.quotas[0].users[0]", tunnels={"quotas": [{"users": ["guest*"]}]})

    def test_regular_expression(self):
        self.assert_refused("taken literally", http_hooks=[hook("publish", "room.[0-9]")])

    def test_negation(self):
        self.assert_warns("taken literally", auth=permitting(publish=["**", "!staff"]))

    def test_list_in_one_string(self):
        self.assert_refused("an item of its own", http_hooks=[hook("publish", "a, b")])

    def test_wamp_prefix(self):
        self.assert_refused("did you mean `com.shop.**`", http_hooks=[hook("call", "com.shop.")])

    def test_nats_wildcard_in_an_exception(self):
        self.assert_refused(
            "deny.publish[0]: `staff.>`", auth=permitting(publish=["**"], deny={"publish": ["staff.>"]})
        )

    def test_unknown_placeholder_in_an_exception(self):
        self.assert_refused("`{name}`, which is not", auth=permitting(publish=["**"], deny={"publish": ["a.{name}"]}))

    def test_exception_that_may_be_a_real_name(self):
        self.assert_warns("taken literally", auth=permitting(publish=["**"], deny={"publish": ["sensor[0]"]}))

    def test_exception_that_may_be_an_mqtt_topic_with_a_final_slash(self):
        auth = permitting(publish=["**"], deny={"publish": ["door."]})
        self.assert_warns("is not a prefix", listeners=listener(protocols=["mqtt"]), auth=auth)

    def test_wamp_wildcard(self):
        self.assert_refused("did you mean `com.*.buy`", http_hooks=[hook("call", "com..buy")])

    def test_wamp_wildcard_beside_mqtt(self):
        self.assert_warns(
            "did you mean `fleet.*.*.speed`",
            listeners=listener(protocols=["mqtt", "wamp"]),
            auth=permitting(subscribe=["fleet...speed"]),
        )

    def test_wamp_wildcard_at_the_start(self):
        self.assert_warns("did you mean `*.speed`", auth=permitting(call=[".speed"]))

    def test_mqtt_topic_that_starts_with_a_slash(self):
        self.assert_silent(listeners=listener(protocols=["mqtt", "wamp"]), auth=permitting(subscribe=[".fleet.**"]))

    def test_mqtt_topic(self):
        self.assert_warns(
            "did you mean `door.open`",
            listeners=listener(protocols=["mqtt"]),
            auth=permitting(publish=["**"], deny={"publish": ["door/open"]}),
        )

    def test_centrifuge_channel(self):
        self.assert_warns(
            "did you mean `chat.staff`",
            listeners=listener(protocols=["websocket", "centrifuge"]),
            http_hooks=[hook("subscribe", "chat:staff")],
        )

    def test_separators_without_their_protocols(self):
        self.assert_silent(listeners=listener(protocols=["relay"]), auth=permitting(publish=["a/b", "a:b"]))

    def test_unknown_placeholder(self):
        self.assert_warns("`{username}`, which is not", auth=permitting(publish=["users.{username}"]))

    def test_mosquitto_placeholder(self):
        self.assert_warns("`%u`, which is not", auth=permitting(publish=["users.%u"]))

    def test_room_in_an_exception(self):
        self.assert_silent(auth=permitting(publish=["**"], deny={"publish": ["{room}.staff"]}))

    def test_room_for_subscribers(self):
        self.assert_silent(auth=permitting(as_subscriber={"publish": ["{room}.staff"]}))

    def test_user_in_an_api_key(self):
        self.assert_warns("`{user}`, which is not", api={"keys": [{**API_KEY, "names": ["users.{user}"]}]})

    def test_valid_patterns(self):
        self.assert_silent(auth=permitting(call=["$raft.**", "{room}.*", "u-{user}.**", "a%2Eb", "dm.chat#ann,bob"]))


class RuleTests(GuardCase):
    def test_hook_behind_a_wider_one(self):
        self.assert_refused(
            "http_hooks[1] never applies to `a.b`", http_hooks=[hook("publish", "**"), hook("publish", "a.b")]
        )

    def test_hook_before_a_wider_one(self):
        self.assert_silent(http_hooks=[hook("publish", "a.b"), hook("publish", "**")])

    def test_hooks_for_different_events(self):
        self.assert_silent(http_hooks=[hook("publish", "**"), hook("subscribe", "a.b")])

    def test_hook_for_a_reserved_name(self):
        self.assert_refused("`%24chat.*`", http_hooks=[hook("subscribe", "$chat.*")])

    def test_names_of_a_refresh_hook(self):
        self.assert_warns("whole sessions", http_hooks=[hook("refresh", "a")])

    def test_channel_rule_behind_a_wider_one(self):
        self.assert_warns(
            "channels[0] matches first", channels=[{"pattern": "a.*"}, {"pattern": "a.b", "presence": False}]
        )

    def test_private_rule_behind_a_wider_one(self):
        self.assert_silent(channels=[{"pattern": "**"}, {"pattern": "%24a.*"}])

    def test_subscribers_behind_a_wider_rule(self):
        self.assert_silent(channels=[{"pattern": "**"}, {"pattern": "a", "subscribe_for": ["ann"]}])

    def test_pattern_as_a_subscriber(self):
        self.assert_warns("one user's name", channels=[{"pattern": "a", "subscribe_for": ["*"]}])

    def test_queue_rule_behind_a_wider_one(self):
        self.assert_warns("queues[1] never applies", queues=[{"pattern": "*"}, {"pattern": "a"}])

    def test_quota_behind_a_wider_one(self):
        self.assert_warns("quotas[1] never applies", tunnels={"quotas": [{"users": ["*"]}, {"users": ["ann"]}]})

    def test_misspelled_exception(self):
        self.assert_warns("excludes nothing", auth=permitting(publish=["room.*"], deny={"publish": ["rooms.staff"]}))

    def test_misspelled_exception_beside_a_list_of_everything(self):
        auth = permitting(subscribe=["room.**"], presence=["**"], deny={"subscribe": ["rooms.staff"]})
        self.assert_warns("did you mean `room.staff`", auth=auth)

    def test_exception_from_a_list_of_everything(self):
        self.assert_silent(auth=permitting(subscribe=["room.**"], presence=["**"], deny={"subscribe": ["ops.staff"]}))

    def test_similar_exception_that_another_list_names(self):
        self.assert_silent(auth=permitting(subscribe=["room.*"], history=["rooms.*"], deny={"subscribe": ["rooms.a"]}))

    def test_exception_imported_from_mqtt(self):
        self.assert_silent(auth=permitting(publish=["a.*"], deny={"publish": ["a", "a.**"]}))

    def test_exception_within_a_placeholder(self):
        self.assert_silent(auth=permitting(publish=["u.{user}"], deny={"publish": ["u.root"]}))


class ListenerTests(GuardCase):
    def test_client_certificates_beside_plain_connections(self):
        self.assert_refused(
            "remove tls.plain",
            listeners=listener(tls={"certificate": "c", "key": "k", "client_required": True, "plain": True}),
        )

    def test_networks_on_a_unix_socket(self):
        self.assert_refused("have no address", listeners=listener(address="unix:relay.sock", allow=["10.0.0.0/8"]))

    def test_networks_behind_a_proxy_on_a_unix_socket(self):
        self.assert_silent(listeners=listener(address="unix:relay.sock", allow=["10.0.0.0/8"], proxy_protocol=True))

    def test_everybody_is_a_trusted_proxy(self):
        self.assert_warns("forging", listeners=listener(deny=["10.0.0.1"], proxies={"trusted": ["0.0.0.0/0"]}))

    def test_allowed_network_within_a_denied_one(self):
        self.assert_warns("narrow `deny`", listeners=listener(allow=["10.1.0.0/16"], deny=["10.0.0.0/8"]))

    def test_denied_network_within_an_allowed_one(self):
        self.assert_silent(listeners=listener(allow=["10.0.0.0/8"], deny=["10.0.0.0/16", "::/0"]))

    def test_mapped_network(self):
        self.assert_refused("write 10.0.0.1/32", listeners=listener(deny=["::ffff:10.0.0.1"]))

    def test_mapped_network_that_is_also_denied_as_ipv4(self):
        self.assert_warns("matches nobody", listeners=listener(deny=["::ffff:10.0.0.1", "10.0.0.0/8"]))

    def test_whole_mapped_range(self):
        self.assert_warns("matches nobody", listeners=listener(deny=["::ffff:0:0/96"]))

    def test_allowed_mapped_network(self):
        self.assert_warns("matches nobody", listeners=listener(allow=["::ffff:10.0.0.1"]))

    def test_origin_with_a_path(self):
        self.assert_warns("no browser sends", listeners=listener(websocket={"origins": ["https://example.org/"]}))

    def test_origin_without_a_scheme(self):
        self.assert_warns("no browser sends", listeners=listener(websocket={"origins": ["example.org"]}))

    def test_origin_with_the_default_port(self):
        self.assert_warns("no browser sends", listeners=listener(websocket={"origins": ["https://example.org:443"]}))

    def test_valid_origins(self):
        self.assert_silent(
            listeners=listener(websocket={"origins": ["*", "*.example.org", "http://localhost:8080", "null"]})
        )

    def test_realms_without_wamp(self):
        self.assert_warns("only WAMP clients", listeners=listener(protocols=["relay"], wamp={"realms": ["a"]}))

    def test_user_channels_with_a_placeholder(self):
        self.assert_warns("no channels of other users", auth=permitting(user_channels=["dm.{user}.*"]))

    def test_user_channels_without_centrifuge(self):
        self.assert_warns("only Centrifuge clients", listeners=listener(centrifuge={"user_channels": True}))

    def test_user_channels_beside_another_protocol(self):
        self.assert_warns(
            "can avoid it",
            listeners=listener(protocols=["websocket", "centrifuge"], centrifuge={"user_channels": True}),
        )

    def test_janus_key_without_encryption(self):
        self.assert_warns("key exchange", listeners=listener(janus={"client_key": "k", "encrypted": False}))

    def test_unknown_session_listener(self):
        self.assert_warns("no listener 'steam'", api={"keys": [{**API_KEY, "session_listeners": ["steam"]}]})

    def test_key_listed_twice(self):
        self.assert_warns("api.keys[0]: its role", api={"keys": [API_KEY, {**API_KEY, "role": "admin"}]})

    def test_certificates_that_nobody_asks_for(self):
        self.assert_warns("tls.client_ca", api={"certificates": [{"name": "ops", "role": "read"}]})


class UnaskedAuthorizerTests(SynchronousTestCase):
    def problems(self, plugins=(), **auth):
        return problems_with_plugins(msgspec.convert({"auth": auth}, Config), plugins)

    def test_authorizer_for_a_role_that_nobody_has(self):
        (problem,) = self.problems(static=[ANN], procedures=authorizing("guest"))
        self.assertIn("no authorizer or rule is ever asked", problem)

    def test_rules_for_a_role_that_nobody_has(self):
        (problem,) = self.problems(static=[ANN], procedures={"roles": [{"name": "staff", "rules": [{"uri": "a"}]}]})
        self.assertIn("they check (staff)", problem)

    def test_unused_role_beside_a_used_one(self):
        self.assertEqual(self.problems(static=[ANN], procedures=authorizing("guest", "user")), [])

    def test_plugin_may_assign_the_role(self):
        self.assertEqual(self.problems([SimpleNamespace(name="shop")], procedures=authorizing("guest")), [])

    def test_token_may_bring_the_role(self):
        issuer = {**ISSUER, "authrole_claim": "group"}
        self.assertEqual(self.problems(jwt=[issuer], procedures=authorizing("guest")), [])


class ReloadTests(InProcessCase):
    def assert_reload_is_refused(self, text, **auth):
        self.start()
        with self.assertRaisesRegex(ConfigError, text):
            self.reload(auth={"allow_anonymous": True, **auth})

    def test_mistaken_exception(self):
        self.assert_reload_is_refused("staff.>", **permitting(publish=["**"], deny={"publish": ["staff.>"]}))

    def test_authorizer_that_checks_nobody(self):
        self.assert_reload_is_refused("no authorizer or rule is ever asked", procedures=authorizing("staff"))


class MissingRoleTests(GuardCase):
    def test_required_role_that_exists_nowhere(self):
        self.assert_warns("everybody with that role is refused", auth={"required_roles": ["staff"]})
