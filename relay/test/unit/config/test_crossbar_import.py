"""Tests for the importer of Crossbar's configuration."""

import json
import os
from pathlib import Path
from unittest import mock

import msgspec
import yaml

from relay.compat.crossbar.http_bridge import check_bridges
from relay.compat.crossbar.importer import convert
from relay.config import Listener
from relay.config.imports.source_file import CLOSED, AccessNote
from relay.errors import ConfigError
from relay.node.checks.auth import check_authentication
from relay.test.support.fixtures.config import ConfigCase
from relay.test.support.fixtures.crossbar import ACTIONS, endpoint, import_router, role, rule

GUEST = role("anonymous", rule("", "prefix", *ACTIONS))
STAFF = role("staff", rule("com.shop.", "prefix", "call"))


def tickets(ticket="secret", role="staff"):
    return {"ticket": {"type": "static", "principals": {"ann.lee": {"ticket": ticket, "role": role}}}}


def websocket(port=8080, **settings):
    return {"type": "websocket", "endpoint": endpoint(port), **settings}


def web(**paths):
    return {"type": "web", "endpoint": endpoint(8080), "paths": paths}


class ImportCase(ConfigCase):
    def convert(self, *transports, roles=(GUEST, STAFF), workers=(), **router):
        router.setdefault("realms", [{"name": "shop", "roles": list(roles)}])
        transports = transports or [websocket()]
        self.settings, self.notes = import_router(self.mktemp(), *workers, transports=transports, **router)
        self.listener = self.settings["listeners"][0]
        self.refusals = "\n".join(note for note in self.notes if isinstance(note, AccessNote))

    def convert_guest(self, *rules):
        self.convert(roles=[role("anonymous", *rules)])
        self.permissions = self.listener["anonymous"]["permissions"]


class FileTests(ImportCase):
    def test_reads_yaml_and_json_with_bom_and_crlf(self):
        router = {"type": "router", "realms": [{"name": "shop", "roles": [GUEST]}], "transports": [websocket()]}
        tree = {"version": 2, "workers": [router]}
        for name, text in (("config.yaml", yaml.safe_dump(tree)), ("config.json", json.dumps(tree, indent=2))):
            settings, _ = convert(self.file("\ufeff" + text.replace("\n", "\r\n"), name))
            self.assertEqual(settings["listeners"][0]["wamp"]["realms"], ["shop"])

    def test_first_format_names_the_remedy(self):
        error = self.assertRaises(ConfigError, convert, self.file('{"workers": []}', "config.json"))
        self.assertIn("crossbar upgrade", str(error))

    def test_wrong_type_names_the_setting(self):
        error = self.assertRaises(ConfigError, self.convert_guest, {"uri": "a", "allow": {"call": "no"}})
        self.assertIn("workers[0].realms[0].roles[0].permissions[0].allow.call", str(error))

    def test_second_router_is_refused(self):
        self.convert(workers=[{"type": "router"}])
        self.assertIn("workers[1]: only the first router", self.refusals)


class RoleTests(ImportCase):
    def test_role_with_checks_is_required_and_exists_in_each_of_its_realms(self):
        checked = {"name": "shop", "roles": [{"name": "anonymous", "authorizer": "app.may"}]}
        self.convert(realms=[checked, {"name": "lab", "roles": [GUEST]}])
        auth = self.settings["auth"]
        self.assertEqual(auth["required_roles"], ["anonymous"])
        self.assertEqual([entry["realm"] for entry in auth["procedures"]["roles"]], ["shop", "lab"])

    def test_role_keeps_its_authorizer(self):
        self.convert(roles=[{"name": "anonymous", "authorizer": "app.may"}])
        (imported,) = self.settings["auth"]["procedures"]["roles"]
        self.assertEqual(imported["authorizer"], "app.may")

    def test_whole_segments_need_no_rules(self):
        self.convert_guest(rule("com.shop.", "prefix", "call"), rule("news", "exact", "subscribe"))
        self.assertEqual(self.permissions, {"call": ["com.shop.**"], "subscribe": ["news"], "history": []})
        self.assertNotIn("procedures", self.settings["auth"])

    def test_rules_are_kept_where_permissions_would_allow_more(self):
        everything = rule("com.", "prefix", "call")
        for rules in (
            [rule("com.sho", "prefix", "call")],
            [everything, rule("com.secret.", "prefix")],
            [everything, rule("com.one", "exact", "call")],
            [everything, rule("com..secret", "wildcard")],
        ):
            self.convert_guest(*rules)
            (imported,) = self.settings["auth"]["procedures"]["roles"]
            self.assertEqual([each["uri"] for each in imported["rules"]], [each["uri"] for each in rules])

    def test_star_means_prefix(self):
        self.convert_guest({"uri": "com.*", "allow": {"publish": True}})
        self.assertEqual(self.permissions["publish"], ["com.**"])

    def test_allow_by_default_yields_to_permissions(self):
        for more, allowed in (({}, ["**"]), ({"permissions": []}, None)):
            self.convert(roles=[{"name": "anonymous", "allow-by-default": True, **more}])
            self.assertEqual(self.listener["anonymous"]["permissions"].get("publish"), allowed)

    def test_uri_with_a_placeholder_is_refused(self):
        self.convert_guest(rule("inbox.{user}", "exact", "subscribe"))
        self.assertEqual(self.permissions, {"history": []})

    def test_role_with_an_unknown_condition_may_do_nothing(self):
        self.convert_guest(rule("a.", "prefix", "call"), rule("a.b", "exact", "call", validate={"call": "Order"}))
        self.assertEqual(self.permissions, {"history": []})
        self.assertIn("permissions[1].validate", self.refusals)

    def test_realm_without_the_meta_api_is_refused_and_allows_nothing(self):
        self.convert(realms=[{"name": "shop", "options": {"enable_meta_api": False}, "roles": [GUEST]}])
        self.assertIn("options.enable_meta_api: cannot be turned off", self.refusals)
        self.assertEqual(self.listener["anonymous"]["permissions"], {"history": []})

    def test_history_of_an_invalid_topic_is_refused(self):
        store = {"event-history": [{"uri": "a..b"}]}
        self.convert(realms=[{"name": "shop", "store": store, "roles": [GUEST]}])
        self.assertIn("store.event-history[0]", self.refusals)

    def test_history_needs_the_permission_to_call_get_events(self):
        store = {"type": "memory", "event-history": [{"uri": "news", "limit": 5}]}
        reading = rule("news", "exact", "subscribe")
        for rules, history in (([reading], []), ([reading, rule("wamp.", "prefix", "call")], ["news"])):
            self.convert(realms=[{"name": "shop", "store": store, "roles": [role("anonymous", *rules)]}])
            self.assertEqual(self.listener["anonymous"]["permissions"]["history"], history)

    def test_guests_of_different_realms_are_told_apart_by_rules(self):
        realms = [{"name": name, "roles": [role("anonymous", rule(name, "exact", "call"))]} for name in ("a", "b")]
        self.convert(realms=realms)
        roles = self.settings["auth"]["procedures"]["roles"]
        self.assertEqual([(each["realm"], each["rules"][0]["uri"]) for each in roles], [("a", "a"), ("b", "b")])


class ImplicitRoleTests(ImportCase):
    def roles_for_authenticator(self, **realm):
        auth = {"ticket": {"type": "dynamic", "authenticator": "app.check"}}
        self.convert(websocket(auth=auth), realms=[{"name": "shop", "roles": [STAFF], **realm}])
        return {each["name"]: each["permissions"] for each in self.settings["auth"]["procedures"]["roles"]}

    def test_authenticator_can_assign_trusted(self):
        self.assertEqual(self.roles_for_authenticator()["trusted"]["call"], ["**", "wamp.**"])
        self.assertIn("the role trusted", "\n".join(self.notes))

    def test_undefined_anonymous_role_may_do_nothing(self):
        self.assertEqual(self.roles_for_authenticator()["anonymous"], {"history": []})

    def test_trusted_may_do_nothing_in_a_realm_that_cannot_be_converted(self):
        self.assertEqual(self.roles_for_authenticator(options={"enable_meta_api": False})["trusted"], {"history": []})

    def test_static_logins_get_no_further_roles(self):
        self.convert(websocket(auth=tickets()))
        self.assertNotIn("procedures", self.settings["auth"])


class LoginTests(ImportCase):
    def test_transport_with_credentials_admits_no_guests(self):
        self.convert(websocket(auth=tickets()))
        self.assertEqual(self.listener["anonymous"], {"access": "off"})

    def test_user_is_limited_to_its_transports(self):
        self.convert(websocket(1, auth=tickets()), websocket(2), websocket(3, auth=tickets()))
        (user,) = self.settings["auth"]["wamp"]
        self.assertEqual(user["listeners"], ["transport-1", "transport-3"])

    def test_user_with_two_tickets_is_refused(self):
        self.convert(websocket(1, auth=tickets()), websocket(2, auth=tickets("other")))
        self.assertEqual(self.settings["auth"]["wamp"][0]["listeners"], ["transport-1"])
        self.assertIn("ann.lee has another role or credential", self.refusals)

    def test_credential_for_another_role_does_not_open_the_first_one(self):
        as_guest = {"type": "static", "users": {"ann.lee": {"secret": "weak", "role": "anonymous"}}}
        self.convert(websocket(auth=tickets() | {"wampcra": as_guest}))
        (user,) = self.settings["auth"]["wamp"]
        self.assertEqual(user["authrole"], "staff")
        self.assertNotIn("secret", user)
        self.assertIn("has another role with another method", self.refusals)

    def test_public_keys_are_converted(self):
        principal = {"role": "staff", "authorized_keys": ["ab" * 32]}
        self.convert(websocket(auth={"cryptosign": {"type": "static", "principals": {"ann": principal}}}))
        self.assertEqual(self.settings["auth"]["wamp"][0]["public_keys"], ["ab" * 32])

    def test_secret_from_the_environment(self):
        self.convert(websocket(auth=tickets("${TICKET}")))
        self.assertEqual(self.settings["auth"]["wamp"][0]["ticket"], {"env": "TICKET"})

    def test_unsupported_method_is_named_and_admits_nobody(self):
        self.convert(websocket(auth={"tls": {"type": "static"}}))
        self.assertIn("auth.tls: relay has no login by tls", self.refusals)
        self.assertEqual(self.listener["anonymous"], {"access": "off"})

    def test_component_gets_a_login_of_its_own(self):
        self.convert(components=[{"type": "class", "classname": "app.Backend", "realm": "shop", "role": "staff"}])
        (user,) = self.settings["auth"]["wamp"]
        self.assertEqual((user["authrole"], user["listeners"]), ("staff", ["components"]))
        self.assertIn("--authid component-1 --secret-env COMPONENT_1_SECRET", "".join(self.notes))


class TransportTests(ImportCase):
    def test_unknown_option_closes_the_listener(self):
        self.convert(websocket(options={"only_on_mondays": True}))
        self.assertEqual(self.listener["deny"], CLOSED["deny"])

    def test_unknown_option_of_a_rawsocket_closes_the_listener(self):
        self.convert({"type": "rawsocket", "endpoint": endpoint(8080), "options": {"only_on_mondays": True}})
        self.assertEqual(self.listener["deny"], CLOSED["deny"])

    def test_unknown_option_of_a_site_closes_the_listener(self):
        self.convert(web(ws={"type": "websocket"}) | {"options": {"only_on_mondays": True}})
        self.assertEqual(self.listener["deny"], CLOSED["deny"])

    def test_unknown_setting_of_a_site_closes_the_listener(self):
        self.convert(web(ws={"type": "websocket"}) | {"only_on_mondays": True})
        self.assertEqual(self.listener["deny"], CLOSED["deny"])

    def test_unknown_kind_of_endpoint_is_left_out(self):
        self.convert({"type": "websocket", "endpoint": {"type": "onion"}}, websocket())
        self.assertEqual([listener["name"] for listener in self.settings["listeners"]], ["transport-2"])

    def test_transport_with_only_a_bridge_admits_no_guests(self):
        self.convert(web(call={"type": "caller", "realm": "shop"}))
        self.assertEqual(self.listener["anonymous"], {"access": "off"})

    def test_bridge_keeps_its_networks(self):
        self.convert(web(call={"type": "caller", "realm": "shop", "options": {"require_ip": ["192.0.2.0/24"]}}))
        (bridge,) = self.listener["wamp"]["http_bridges"]
        self.assertEqual(bridge["allow"], ["192.0.2.0/24"])

    def test_limit_on_the_size_of_messages_is_kept(self):
        self.convert(websocket(options={"max_message_size": 5000}))
        self.assertEqual(self.listener["websocket"]["message_bytes_max"], 5000)

    def test_universal_transport_serves_its_site(self):
        site = {"paths": {"ws": {"type": "websocket"}}}
        self.convert({"type": "universal", "endpoint": endpoint(8080), "web": site})
        self.assertEqual(self.listener["protocols"], ["http", "websocket", "wamp"])

    def test_unix_socket_that_cannot_be_closed_is_left_out(self):
        self.convert({"type": "rawsocket", "endpoint": {"type": "unix", "path": "s", "mode": 1}}, websocket())
        self.assertEqual([listener["name"] for listener in self.settings["listeners"]], ["transport-2"])

    def test_variables_in_the_path_of_a_socket_are_expanded(self):
        with mock.patch.dict(os.environ, SOCKETS="/run/shop", NAME="router"):
            self.convert({"type": "rawsocket", "endpoint": {"type": "unix", "path": "$SOCKETS/${NAME}.sock"}})
        self.assertEqual(self.listener["address"], "unix:/run/shop/router.sock")
        self.assertIn("relay does not read $SOCKETS when it starts", "\n".join(self.notes))

    def test_unset_variable_in_the_path_of_a_socket_is_refused(self):
        with self.assertRaisesRegex(ConfigError, "endpoint.path: the variable NO_SUCH_VARIABLE is not set"):
            self.convert({"type": "rawsocket", "endpoint": {"type": "unix", "path": "$NO_SUCH_VARIABLE/s"}})

    def test_second_websocket_path_is_refused(self):
        self.convert(web(ws={"type": "websocket", "auth": tickets()}, open={"type": "websocket"}))
        self.assertIn("paths.open: a listener has only one WebSocket path", self.refusals)

    def test_origins_lose_their_default_port(self):
        origins = ["https://a.example:443", "http://b.example:81", "http://no-port.example"]
        self.convert(websocket(options={"allowed_origins": origins}))
        self.assertEqual(
            self.listener["websocket"]["origins"], ["https://a.example", "http://b.example:81", "null", "file://"]
        )

    def test_pages_from_files_can_be_refused(self):
        for allowed, expected in (
            (["*"], ["http://*", "https://*"]),
            (["http://b.example:81"], ["http://b.example:81"]),
        ):
            self.convert(websocket(options={"allowed_origins": allowed, "allow_null_origin": False}))
            self.assertEqual(self.listener["websocket"]["origins"], expected)

    def test_directory_is_relative_to_the_file(self):
        self.convert(web(assets={"type": "static", "directory": "."}))
        (mount,) = self.listener["http"]["directories"]
        self.assertTrue(Path(mount["directory"], "config.json").is_file())

    def test_bridge_with_an_unknown_option_is_left_out(self):
        bridge = {"type": "caller", "realm": "shop", "options": {"github_secret": "x"}}
        self.convert(web(ws={"type": "websocket"}, call=bridge))
        self.assertNotIn("http_bridges", self.listener["wamp"])


class CheckTests(ConfigCase):
    def problems(self, **auth):
        return "\n".join(check_authentication(self.load(json.dumps({"auth": auth}))))

    def test_two_authenticators_for_one_method(self):
        entry = {"method": "ticket", "procedure": "a"}
        self.assertIn("two entries decide about ticket", self.problems(procedures={"authenticators": [entry, entry]}))

    def test_both_kinds_of_authenticator(self):
        procedures = {"authenticator": "a", "authenticators": [{"method": "ticket", "procedure": "a"}]}
        self.assertIn("either authenticator or authenticators", self.problems(procedures=procedures))

    def test_rules_beside_an_authorizer(self):
        roles = [{"name": "a", "authorizer": "b", "rules": [{"uri": "c"}]}]
        self.assertIn("use only one of", self.problems(procedures={"roles": roles}))

    def test_unknown_listener(self):
        self.assertIn("no listener 'typo'", self.problems(wamp=[{"name": "a", "ticket": "b", "listeners": ["typo"]}]))

    def test_bridge_with_a_key_but_no_secret(self):
        """It would look as if it required signatures, and accept any request."""
        wamp = {"http_bridges": [{"path": "/publish", "kind": "publisher", "key": "k", "permissions": {}}]}
        listener = msgspec.convert({"address": "tcp:0", "protocols": ["http", "wamp"], "wamp": wamp}, Listener)
        (problem,) = check_bridges(listener, "listeners[0]")
        self.assertIn("need both key and secret", problem)
