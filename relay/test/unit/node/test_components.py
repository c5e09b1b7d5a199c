"""Tests for Autobahn components inside a node, without sockets."""

import json
import sys
from pathlib import Path

import attrs
import yaml
from autobahn.twisted.wamp import ApplicationSession
from autobahn.wamp import ApplicationError, register
from click.testing import CliRunner
from twisted.internet.defer import Deferred, ensureDeferred, inlineCallbacks
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.cli import config_check
from relay.cli.config import import_
from relay.cli.config_check import examine
from relay.config.auth import Permit
from relay.core.permissions import permissions_for
from relay.node.config_view import list_settings
from relay.node.health import HealthService
from relay.node.in_process import component_session, components
from relay.test.support.fixtures.crossbar import ACTIONS, endpoint, role, rule
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire import kinds

GUESTS = {"allow_anonymous": True, "anonymous": {"enabled": True}}
instances = []


class Backend(ApplicationSession):
    def __init__(self, config):
        super().__init__(config)
        self.events = []
        self.leave_reasons = []
        self.slow_result = Deferred()
        instances.append(self)

    @inlineCallbacks
    def onJoin(self, details):
        self.details = details
        yield self.register(self)
        yield self.subscribe(self.events.append, "app.news")

    def onLeave(self, details):
        self.leave_reasons.append(details.reason)
        return super().onLeave(details)

    @register("app.greet")
    def greet(self, name):
        return f"{self.config.extra.get('greeting', 'hello')} {name}"

    @register("app.echo")
    def echo(self, value):
        return value

    @register("app.slow")
    def slow(self, *_):
        return self.slow_result


class LoggingIn(Backend):
    def onConnect(self):
        self.join("elsewhere", ["ticket"], "admin", authrole="admin", resumable=True)


class Guard(ApplicationSession):
    async def onJoin(self, details):
        await self.register(self.authenticate, "app.authenticate")
        await self.register(lambda session, uri, action, options: uri == "app.open", "app.authorize")

    def authenticate(self, realm, authid, details):
        if details["ticket"] != "right":
            raise ApplicationError("app.error.ticket", "wrong ticket")
        return "staff"


class Broken(ApplicationSession):
    def __init__(self, config):
        raise KeyError("database")


class Hanging(Backend):
    def onJoin(self, details):
        return Deferred()


class Dependent(Backend):
    async def onJoin(self, details):
        self.answer = await self.call("app.echo", 7)


def entry(session_class, **settings):
    return {"classname": f"{__name__}:{session_class.__name__}", **settings}


def auth_with(**role_settings):
    return {**GUESTS, "procedures": {"roles": [{"name": "backend", **role_settings}]}}


class ComponentCase(InProcessCase):
    def setUp(self):
        self.addCleanup(instances.clear)

    def start_component(self, session_class=Backend, auth=GUESTS, **settings):
        self.start(components=[entry(session_class, **settings)], auth=auth)
        self.component = instances[0]

    def component_session(self):
        return next(session for session in self.hub.sessions.values() if session.peer.machine is not None)


class RunningTests(ComponentCase):
    def test_provides_procedures_with_its_extra(self):
        self.start_component(extra={"greeting": "ahoy"})
        self.assertEqual(self.wait(self.connect_outside().call("app.greet", "ann")).value, "ahoy ann")

    def test_receives_events(self):
        self.start_component()
        self.wait(self.connect_outside().publish("app.news", {"number": 1}))
        self.assertEqual(self.component.events, [{"number": 1}])

    def test_exact_conventions_give_crossbars_meta_events(self):
        self.start_component(conventions="crossbar-exact")
        departures = []
        self.wait(self.component.subscribe(lambda *args: departures.append(args), "wamp.session.on_leave"))
        self.wait(self.connect_outside().close())
        self.pass_time(1)
        self.assertEqual([len(args) for args in departures], [1])

    def test_bytes_stay_bytes(self):
        self.start_component()
        self.assertEqual(self.wait(self.connect().call("app.echo", b"\x00\xff")).value, b"\x00\xff")

    def test_joins_its_realm_with_its_role_whatever_it_asks_for(self):
        self.start_component(LoggingIn, auth=auth_with(), realm="shop", role="backend")
        self.assertEqual((self.component.details.realm, self.component.details.authrole), ("shop", "backend"))
        self.assertEqual(self.component_session().secret_hash, b"")

    def test_extra_is_not_shown(self):
        self.start_component(extra={"database": "hunter2"})
        self.assertNotIn("hunter2", str(list(list_settings(self.service.config))))

    def test_constructor_that_fails_prevents_the_start(self):
        error = self.assertRaises(errors.ConfigError, self.start, components=[entry(Broken)])
        self.assertIn("KeyError: 'database'", str(error))
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_new_instance_replaces_one_whose_session_the_node_ended(self):
        self.start_component()
        for count, reason in enumerate((kinds.UNAVAILABLE, kinds.PROTOCOL, kinds.TOO_LARGE), 2):
            self.component_session().close(reason)
            self.pass_time(1.1)
            self.assertEqual(len(instances), count)
        self.wait(self.connect().call("app.greet", "ann"))

    def test_component_that_leaves_stays_stopped(self):
        self.start_component()
        self.component.leave()
        self.pass_time(5)
        self.assertEqual((len(instances), self.hub.sessions), (1, {}))

    def test_requests_fail_when_too_much_is_unsent(self):
        self.patch(component_session, "UNSENT_BYTES_MAX", 1000)
        self.start_component()
        self.component.publish("app.news", "x" * 2000)
        self.assertRaises(errors.Full, self.component.publish, "app.news", "x")
        self.settle()

    def test_stop_waits_for_a_running_call_and_then_it_leaves(self):
        self.start_component()
        calling = ensureDeferred(self.connect().call("app.slow"))
        self.settle()
        stopping = self.service.stopService()
        self.pass_time(3)
        self.assertEqual(self.component.leave_reasons, [])
        self.component.slow_result.callback("done")
        self.wait(stopping)
        self.assertEqual(self.successResultOf(calling).value, "done")
        self.assertEqual(self.component.leave_reasons, ["wamp.close.normal"])

    def test_alone_it_keeps_its_procedures_to_itself(self):
        self.start_component()
        self.assertRaises(errors.Conflict, self.wait, self.connect().register("app.greet", str, policy="first"))

    def test_with_other_nodes_a_second_instance_stands_by(self):
        self.patch(components, "has_other_nodes", lambda config: True)
        self.start(components=[entry(Backend, extra={"greeting": greeting}) for greeting in ("first", "second")])
        client = self.connect()
        self.assertEqual({self.wait(client.call("app.greet", "ann")).value for _ in range(4)}, {"first ann"})
        instances[0].leave()
        self.settle()
        self.assertEqual(self.wait(client.call("app.greet", "ann")).value, "second ann")

    def test_with_other_nodes_no_client_can_stand_by(self):
        self.patch(components, "has_other_nodes", lambda config: True)
        self.start_component(auth=GUESTS)
        client = self.connect_outside()
        self.assertRaises(errors.Conflict, self.wait, client.register("app.greet", str, policy="first"))
        self.assertRaises(errors.BadBody, self.wait, client.register("app.greet", str, policy="standby"))


class RoleTests(ComponentCase):
    def assert_may_not_call(self, procedure):
        error = self.assertRaises(ApplicationError, self.wait, self.component.call(procedure, "ann"))
        self.assertEqual(error.error, "wamp.error.not_authorized")

    def test_has_only_the_permissions_of_its_role(self):
        permissions = {"register": ["app.**"], "subscribe": ["app.**"]}
        self.start_component(auth=auth_with(permissions=permissions), role="backend")
        self.assert_may_not_call("app.greet")

    def test_rules_of_its_role_apply(self):
        rules = [{"uri": "app.", "match": "prefix", "allow": ["register", "subscribe"]}]
        self.start_component(auth=auth_with(rules=rules), role="backend")
        self.assert_may_not_call("app.greet")

    def test_reload_ends_what_its_role_no_longer_allows(self):
        self.start_component(auth=auth_with(), role="backend")
        self.reload(auth=auth_with(permissions={"register": ["app.echo"], "subscribe": ["app.news"]}))
        client = self.connect()
        self.assertRaises(errors.NoProvider, self.wait, client.call("app.greet", "ann"))
        self.wait(client.call("app.echo", "ann"))

    def test_change_of_rights_between_connection_and_hello_applies(self):
        self.start_component(auth=auth_with(), role="backend")
        [runner] = self.service.parts[components.ComponentService].runners
        without_calls = permissions_for(Permit(register=("app.**",), subscribe=("app.**",)), "")
        restricted = attrs.evolve(runner.session.identity, permissions=without_calls)
        runner.stop()
        self.pass_time(1)
        runner.start()
        self.assertIsNone(runner.session)

        runner.connection.node_side.change_identity(restricted)
        self.pass_time(1)

        self.component = instances[-1]
        self.assert_may_not_call("app.greet")

    def test_reload_cannot_remove_its_role(self):
        self.start_component(auth=auth_with(), role="backend")
        self.assertRaises(errors.ConfigError, self.reload, auth=GUESTS, components=[])

    def start_guard(self):
        roles = [
            {"name": "guard", "permissions": {"register": ["app.**"]}},
            {"name": "staff", "authorizer": "app.authorize"},
        ]
        auth = {"anonymous": {"enabled": False}, "procedures": {"authenticator": "app.authenticate", "roles": roles}}
        self.start(components=[entry(Guard, role="guard")], auth=auth)

    def test_is_the_authenticator(self):
        self.start_guard()
        self.assertEqual(self.connect_outside(user="ann", password="right").welcome.user, "ann")
        self.assertRaises(errors.Unauthenticated, self.connect_outside, user="ann", password="wrong")

    def test_is_the_authorizer(self):
        self.start_guard()
        client = self.connect_outside(user="ann", password="right")
        self.wait(client.publish("app.open", "hello"))
        self.assertRaises(errors.Denied, self.wait, client.publish("app.closed", "hello"))


class FileCase(SynchronousTestCase):
    def setUp(self):
        self.patch(sys, "path", list(sys.path))
        self.directory = Path(self.mktemp()).resolve()
        self.directory.mkdir()
        self.patch(config_check, "check_ports", lambda config: ())

    def examine(self, text):
        file = self.directory / "relay.yaml"
        file.write_text(text)
        problems, warnings = examine(str(file), {})
        return "\n".join(problems), "\n".join(warnings)


class CheckTests(FileCase):
    def check(self, component, **settings):
        listener = {"address": "tcp:0:interface=127.0.0.1", "protocols": ["wamp"]}
        return self.examine(json.dumps({"components": [component], "listeners": [listener], **settings}))

    def test_accepts_a_dotted_name_from_a_directory(self):
        (self.directory / "code").mkdir()
        (self.directory / "code" / "checked_component.py").write_text(f"from {__name__} import Backend\n")
        self.addCleanup(sys.modules.pop, "checked_component", None)
        self.assertEqual(self.check({"classname": "checked_component.Backend", "directory": "code"})[0], "")

    def test_malformed_name(self):
        problems, _ = self.check({"classname": "Backend"})
        self.assertIn("components[0].classname: write 'Backend' as module:Class", problems)

    def test_missing_class(self):
        self.assertIn("did you mean 'Backend'", self.check({"classname": f"{__name__}:Backened"})[0])

    def test_class_that_is_no_session(self):
        self.assertIn("is no subclass of autobahn.twisted", self.check({"classname": "json:JSONDecoder"})[0])

    def test_role_of_another_realm(self):
        problems, _ = self.check(entry(Backend, role="backend"), auth=auth_with(realm="shop"))
        self.assertIn("the realm default has no role 'backend'", problems)

    def test_trusted_role_that_is_required_to_have_an_entry(self):
        auth = {"required_roles": ["trusted"], "procedures": {"roles": [{"name": "trusted", "realm": "shop"}]}}
        self.assertIn("components[0].role", self.check(entry(Backend), auth=auth)[0])

    def test_role_that_only_a_component_has_gets_no_warning(self):
        auth = auth_with(permissions={"call": ["a"]}, rules=[{"uri": "a", "allow": ["call"]}])
        problems, warnings = self.check(entry(Backend, role="backend"), auth=auth)
        self.assertEqual(problems, "")
        self.assertNotIn("nobody", warnings)

    def test_realm_that_is_only_an_alias_for_clients(self):
        self.assertIn("join the realm default", self.check(entry(Backend, realm="realm1"))[1])


class StartTests(ComponentCase):
    def state(self):
        return self.service.parts[HealthService].reported_state()

    def test_next_component_can_call_what_the_previous_one_has_registered(self):
        self.start(components=[entry(Backend, join_wait_s=5), entry(Dependent)])
        self.clock.pump([0.02] * 10)
        self.assertEqual(instances[1].answer, 7)

    def test_components_do_not_wait_by_default(self):
        self.start(components=[entry(Hanging), entry(Dependent)])
        self.assertEqual(len(instances), 2)

    def test_wait_is_limited_and_delays_readiness(self):
        self.start(components=[entry(Hanging, join_wait_s=5), entry(Backend)])
        self.clock.pump([0.5] * 6)
        self.assertEqual((len(instances), self.state()), (1, "starting"))
        self.clock.pump([0.5] * 6)
        self.assertEqual((len(instances), self.state()), (2, "ready"))

    def test_on_join_that_never_ends_delays_readiness_only_briefly(self):
        self.start(components=[entry(Hanging)])
        self.clock.advance(components.REGISTRATION_S)
        self.assertEqual((self.state(), self.service.parts.problems()), ("ready", []))

    def test_later_constructor_that_fails_stops_the_node(self):
        self.start(components=[entry(Backend, join_wait_s=5), entry(Broken)])
        self.clock.pump([0.02] * 10)
        self.assertEqual((len(self.flushLoggedErrors(KeyError)), len(self.fatal_errors)), (1, 1))

    def test_stopped_node_starts_no_further_component(self):
        self.start(components=[entry(Hanging, join_wait_s=60), entry(Backend)])
        self.stop()
        self.clock.advance(61)
        self.assertEqual(len(instances), 1)


class ImportTests(FileCase, ComponentCase):
    def run_import(self, *options, server="crossbar"):
        component = {"type": "class", "classname": f"{__name__}.Backend", "realm": "shop", "role": "backend"}
        roles = [role("anonymous", rule("", "prefix", *ACTIONS)), role("backend", rule("app.", "prefix", *ACTIONS))]
        router = {
            "type": "router",
            "options": {"pythonpath": [".."]},
            "realms": [{"name": "shop", "roles": roles}],
            "transports": [{"type": "websocket", "endpoint": endpoint(8080)}],
            "components": [{**component, "extra": {"greeting": "ahoy"}}],
        }
        file = self.directory / "config.json"
        file.write_text(json.dumps({"version": 2, "workers": [router]}))
        return CliRunner().invoke(import_, [server, str(file), *options])

    def test_is_off_by_default_and_offered(self):
        output = self.run_import().output
        self.assertNotIn("\ncomponents:", output)
        self.assertIn("import with --run-components", output)

    def test_imported_component_runs_with_its_role(self):
        self.addCleanup(instances.clear)
        settings = yaml.safe_load(self.run_import("--run-components").output)
        self.assertEqual(len(settings["listeners"]), 1)
        self.start(components=settings["components"], auth=settings["auth"])
        self.assertEqual(self.wait(self.connect(realm="shop").call("app.greet", "ann")).value, "ahoy ann")
        self.assertRaises(ApplicationError, self.wait, instances[0].register(str, "other.procedure"))
        self.assertEqual(instances[0].config.extra["cbdir"], str(self.directory))

    def test_imported_components_start_and_find_their_files_as_under_crossbar(self):
        settings = yaml.safe_load(self.run_import("--run-components").output)
        self.assertEqual(settings["components"][0]["join_wait_s"], 10)
        self.assertEqual(settings["handlers"], {"working_directory": str(self.directory)})

    def test_other_servers_have_no_components(self):
        for server in ("mosquitto", "centrifugo"):
            self.assertIn("has no components", str(self.run_import("--run-components", server=server).exception))
