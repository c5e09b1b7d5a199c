"""Tests for a node that runs an imported Crossbar configuration."""

import atexit
import base64
import functools
import hmac
import http.client
import json
import os
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from urllib.parse import urlencode

import jwt
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.crossbar import ACTIONS, WebSocketClient, endpoint, import_router, role, rule
from relay.test.support.samples.wamp_codes import (
    ABORT,
    AUTHENTICATE,
    CALL,
    CHALLENGE,
    ERROR,
    GOODBYE,
    INVOCATION,
    PUBLISH,
    REGISTER,
    RESULT,
    SUBSCRIBE,
    UNREGISTER,
    YIELD,
)
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

TOKEN = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJib2IifQ.c2lnbmF0dXJl"
EVERYTHING = rule("", "prefix", *ACTIONS)
STAFF = role(
    "staff",
    rule("com.", "prefix", *ACTIONS),
    rule("com.secret", "exact"),
    rule("com.open.", "prefix", *ACTIONS, disclose={"caller": True, "publisher": True}),
    rule("wamp.", "prefix", "call"),
)
REALMS = [
    {"name": "default", "roles": [role("service", EVERYTHING), role("staff")]},
    {
        "name": "shop",
        "roles": [role("service", EVERYTHING), STAFF, {"name": "intern", "authorizer": "app.may"}, role("clerk")],
    },
    {
        "name": "lab",
        "roles": [role("service", EVERYTHING), role("staff", rule("lab.", "prefix", "publish"))],
        "store": {"type": "memory", "event-history": [{"uri": "lab.kept"}]},
    },
]
USERS = {"service": "service", "ann": "staff", "bob": "staff", "leaver": "staff", "ian": "intern"}
STATIC = {
    "ticket": {"type": "static", "principals": {name: {"ticket": "t", "role": USERS[name]} for name in USERS}},
    "wampcra": {
        "type": "static",
        "users": {"cy": {"secret": "s", "role": "staff", "salt": "pepper", "iterations": 10, "keylen": 16}},
    },
    "cookie": {},
}
DYNAMIC = {
    "ticket": {"type": "dynamic", "authenticator": "app.ticket", "default-role": "clerk"},
    "wampcra": {"type": "dynamic", "authenticator": "app.secret", "authenticator-realm": "default"},
    "anonymous": {"type": "dynamic", "authenticator": "app.guest"},
}
BACKEND = """
from autobahn.twisted.wamp import ApplicationSession

class Backend(ApplicationSession):
    def onJoin(self, details):
        self.publish("com.component", details.authrole, self.config.extra["word"])
"""


def bridge(kind, **options):
    return {"type": kind, "realm": "shop", "role": "staff", "options": options}


def import_shop(node, dynamic_port, guest_port):
    """Give ``node`` the imported configuration, and return the notes."""
    public = node.folder / "public"
    public.mkdir()
    (public / "index.html").write_text("the page")
    (node.folder / "backend.py").write_text(BACKEND)
    paths = {
        "/": {"type": "static", "directory": "public"},
        "assets": {"type": "static", "directory": "public"},
        "ws": {"type": "websocket", "auth": STATIC, "cookie": {}},
        "publish": bridge("publisher"),
        "call": bridge("caller"),
        "signed": bridge("publisher", key="k", secret="s"),
        "elsewhere": bridge("publisher", require_ip=["192.0.2.0/24"]),
        "secure": bridge("publisher", require_tls=True),
    }
    guests = {"anonymous": {"type": "static", "role": "service"}}
    transports = [
        {"type": "web", "endpoint": endpoint(node.web), "paths": paths},
        {"type": "websocket", "endpoint": endpoint(dynamic_port), "auth": DYNAMIC},
        {"type": "websocket", "endpoint": endpoint(guest_port), "auth": guests},
    ]
    backend = {"type": "class", "classname": "backend.Backend", "realm": "shop", "role": "staff", "extra": {"word": 7}}
    settings, notes = import_router(
        node.folder, realms=REALMS, transports=transports, components=[backend], options={"pythonpath": ["."]}
    )
    settings["listeners"][0]["http"]["api"] = True
    settings["listeners"][0]["wamp"]["http_bridges"][-1]["origins"] = []
    settings["listeners"][2]["protocols"].append("http")
    settings["listeners"][2]["http"] = {"files": str(public)}
    settings["listeners"][3]["address"] = f"tcp:{node.stream}:interface=127.0.0.1"
    node.config |= settings | {"api": {"this_machine": "admin"}}
    node.environment["COMPONENT_1_SECRET"] = "the component's"
    return notes


@functools.cache
def shared_node():
    node = NodeProcess()
    atexit.register(node.close)
    node.dynamic_port = free_port()
    node.guest_port = free_port()
    node.notes = import_shop(node, node.dynamic_port, node.guest_port)
    return node.start()


class NodeCase(SynchronousTestCase):
    def setUp(self):
        self.node = shared_node()
        self.dynamic_url = f"ws://127.0.0.1:{self.node.dynamic_port}/"
        self.guest_url = f"ws://127.0.0.1:{self.node.guest_port}/"

    def connect(self, url=None, **headers):
        client = WebSocketClient(url or self.node.websocket, **headers)
        self.addCleanup(client.close)
        return client

    def user(self, name, realm="shop"):
        client = self.connect().log_in(["ticket"], name, "t", realm)
        self.assertIsNotNone(client.details, client.reply)
        return client

    def provide(self, procedure, realm="shop"):
        provider = self.user("service", realm)
        _, _, registration = provider.ask(REGISTER, {}, procedure)
        self.addCleanup(provider.ask, UNREGISTER, registration)
        return provider

    def answer(self, provider, result):
        """Answer the next invocation, and return its arguments."""
        _, request, _, _, args, *_ = provider.receive()
        provider.send(YIELD, request, {}, [result])
        return args

    def request(self, method, path, body=None, port=None, **headers):
        connection = http.client.HTTPConnection("127.0.0.1", port or self.node.web, timeout=30)
        self.addCleanup(connection.close)
        connection.request(method, path, body, {"Content-Type": "application/json", **headers})
        return connection

    def post(self, path, **body):
        response = self.request("POST", path, json.dumps(body)).getresponse()
        return response.status, json.loads(response.read())


class StaticLoginTests(NodeCase):
    def test_wrong_ticket(self):
        self.assertIsNone(self.connect().log_in(["ticket"], "ann", "wrong").details)

    def test_unknown_user_is_challenged_too(self):
        client = self.connect()
        client.say_hello(["wampcra"], "nobody")
        self.assertEqual(client.receive()[0], CHALLENGE)

    def test_salted_secret(self):
        self.assertEqual(self.connect().log_in(["wampcra"], "cy", "s").details["authrole"], "staff")

    def test_secret_is_no_ticket(self):
        self.assertIsNone(self.connect().log_in(["ticket"], "cy", "s").details)

    def test_first_configured_method_is_chosen(self):
        client = self.connect().log_in(["anonymous", "wampcra"], "cy", "s")
        self.assertEqual(client.details["authmethod"], "wampcra")

    def test_user_is_unknown_on_another_listener(self):
        client = self.connect(f"ws://127.0.0.1:{self.node.stream}/ws").log_in(["wampcra"], "cy", "s")
        self.assertIsNone(client.details)

    def test_guest_must_name_a_realm(self):
        guest = self.connect(self.guest_url).log_in(["anonymous"], realm=None)
        self.assertEqual(guest.reply[2], "wamp.error.no_such_realm")

    def test_component_runs_with_its_role(self):
        subscriber = self.user("service")
        subscriber.ask(SUBSCRIBE, {}, "com.component")
        (note,) = [note for note in self.node.notes if "start it yourself: python" in note]
        arguments = shlex.split(note.partition(": python ")[2].replace(":8099/", f":{self.node.stream}/"))
        environment = os.environ | self.node.environment
        component = subprocess.Popen([sys.executable, *arguments], env=environment, stdout=subprocess.DEVNULL)
        self.addCleanup(component.wait)
        self.addCleanup(component.kill)
        self.assertEqual(subscriber.receive()[4], ["staff", 7])


class AuthenticatorTests(NodeCase):
    def log_in(self, result, authid="dan", ticket="t", realm="shop", **headers):
        provider = self.provide("app.ticket", realm)
        client = self.connect(self.dynamic_url, **headers)
        client.say_hello(["ticket"], authid, realm, authextra={"team": 7})
        client.receive()
        client.send(AUTHENTICATE, ticket, {})
        self.realm, self.authid, self.details = self.answer(provider, result)
        client.finish_login()
        return client

    def test_arguments(self):
        self.log_in("staff", ticket=TOKEN)
        self.assertEqual((self.realm, self.authid), ("shop", "dan"))
        self.assertEqual((self.details["ticket"], self.details["authextra"]), (TOKEN, {"team": 7}))

    def test_cookie_is_passed(self):
        self.log_in("staff", Cookie="sid=1")
        self.assertEqual(self.details["transport"]["http_headers_received"]["cookie"], "sid=1")

    def test_foreign_page_passes_only_its_origin(self):
        self.log_in("staff", Cookie="sid=1", Origin="https://other.example")
        self.assertEqual(self.details["transport"]["http_headers_received"], {"origin": "https://other.example"})

    def test_procedure_may_name_the_user(self):
        self.assertEqual(self.log_in({"role": "staff", "authid": "eve"}, authid=None).details["authid"], "eve")

    def test_login_without_any_name_is_refused(self):
        self.assertIsNone(self.log_in("staff", authid=None).details)

    def test_default_role(self):
        self.assertEqual(self.log_in({}).details["authrole"], "clerk")

    def test_role_of_another_realm_is_refused(self):
        self.assertIsNone(self.log_in("clerk", realm="lab").details)

    def test_procedure_of_the_requested_realm_cannot_choose_another(self):
        self.assertIsNone(self.log_in({"role": "staff", "realm": "lab"}).details)

    def test_procedure_with_a_fixed_realm_may_choose_another(self):
        provider = self.provide("app.secret", "default")
        client = self.connect(self.dynamic_url)
        client.say_hello(["wampcra"], "dan")
        self.answer(provider, {"role": "staff", "realm": "lab", "secret": "s"})
        client.finish_login("s")
        self.assertEqual(client.details["realm"], "lab")
        self.assertFalse(client.may(PUBLISH, "com.x"))

    def test_procedure_decides_about_guests(self):
        provider = self.provide("app.guest")
        client = self.connect(self.dynamic_url)
        client.say_hello(["anonymous"])
        self.answer(provider, "no-such-role")
        self.assertEqual(client.finish_login()[0], ABORT)

    def test_procedure_is_not_asked_on_another_listener(self):
        self.provide("app.ticket")
        self.assertEqual(self.connect().log_in(["ticket"], "dan", "t").reply[0], ABORT)

    def test_guest_cannot_provide_an_authenticator_or_authorizer(self):
        guest = self.connect(self.guest_url).log_in(["anonymous"])
        self.assertEqual([guest.may(REGISTER, uri) for uri in ("app.ticket", "app.may")], [False, False])


class RoleTests(NodeCase):
    def test_rule_denies_each_action(self):
        ann = self.user("ann")
        for code in (CALL, REGISTER, PUBLISH, SUBSCRIBE):
            self.assertEqual((ann.may(code, "com.secret"), ann.may(code, f"com.other{code}")), (False, True))

    def test_rules_apply_to_testaments(self):
        subscriber = self.user("service")
        subscriber.ask(SUBSCRIBE, {"match": "prefix"}, "com.se")
        ann = self.user("ann")
        for topic in ("com.secret", "com.seen"):
            ann.ask(CALL, {}, "wamp.session.add_testament", [topic, [], {}])
        ann.send(GOODBYE, {}, "wamp.close.normal")
        self.assertEqual(subscriber.receive()[3]["topic"], "com.seen")

    def test_same_role_differs_by_realm(self):
        self.assertFalse(self.user("ann", "lab").may(PUBLISH, "com.x"))

    def test_authorizer_of_a_role(self):
        authorizer = self.provide("app.may")
        ian = self.user("ian")
        ian.start(SUBSCRIBE, {}, "com.x")
        self.answer(authorizer, False)
        self.assertEqual(ian.receive()[4], "wamp.error.not_authorized")

    def test_publisher_is_disclosed_only_where_a_rule_says_so(self):
        subscriber = self.user("service")
        ann = self.user("ann")
        for topic, authid in (("com.open.x", "ann"), ("com.closed", None)):
            subscriber.ask(SUBSCRIBE, {}, topic)
            ann.may(PUBLISH, topic)
            self.assertEqual(subscriber.receive()[3].get("publisher_authid"), authid)

    def test_history_is_newest_first(self):
        client = self.user("service", "lab")
        for number in range(5):
            client.ask(PUBLISH, {"acknowledge": True}, "lab.kept", [number])
        _, _, subscription = client.ask(SUBSCRIBE, {}, "lab.kept")
        (events,) = client.ask(CALL, {}, "wamp.subscription.get_events", [subscription, 3])[3]
        self.assertEqual([event["args"] for event in events], [[4], [3], [2]])

    def test_goodbye_is_answered_as_normal(self):
        ann = self.user("ann")
        ann.send(GOODBYE, {}, "wamp.close.normal")
        self.assertEqual(ann.receive(), [GOODBYE, {}, "wamp.close.normal"])


class RefusalTests(NodeCase):
    def test_authenticator_that_returns_no_role(self):
        provider = self.provide("app.ticket")
        for result in (False, None, True):
            client = self.connect(self.dynamic_url)
            client.say_hello(["ticket"], "dan")
            client.receive()
            client.send(AUTHENTICATE, "t", {})
            self.answer(provider, result)
            self.assertEqual(client.receive()[0], ABORT, result)


class CookieTests(NodeCase):
    def come_back(self, cookie, authid=None, realm="shop", **headers):
        return self.connect(Cookie=cookie, **headers).log_in(["cookie"], authid, realm=realm)

    def test_cookie_repeats_the_login(self):
        details = self.come_back(self.user("ann").cookie).details
        self.assertEqual((details["authid"], details["authrole"], details["authprovider"]), ("ann", "staff", "cookie"))

    def test_cookie_is_hidden_from_scripts(self):
        self.assertIn("HttpOnly", self.connect().set_cookie)

    def test_unknown_cookie_falls_back_to_the_ticket(self):
        client = self.connect(Cookie="cbtid=unknown").log_in(["cookie", "ticket"], "ann", "t")
        self.assertEqual(client.details["authmethod"], "ticket")

    def test_cookie_of_a_failed_login(self):
        client = self.connect().log_in(["cookie", "ticket"], "ann", "wrong")
        self.assertIsNone(self.come_back(client.cookie).details)

    def test_interrupted_attempts_keep_the_login(self):
        cookie = self.user("ann").cookie
        for _ in range(2):
            cookie = self.connect(Cookie=cookie).cookie
        self.assertEqual(self.come_back(cookie).details["authid"], "ann")

    def test_many_refused_attempts_keep_the_login(self):
        cookie = self.user("ann").cookie
        for _ in range(10):
            cookie = self.come_back(cookie, realm="lab").cookie
        self.assertEqual(self.come_back(cookie).details["authid"], "ann")

    def test_previous_user_does_not_come_back_after_the_next_one(self):
        bob = self.connect(Cookie=self.user("ann").cookie).log_in(["cookie", "ticket"], "bob", "t")
        self.assertEqual(self.come_back(bob.cookie).details["authid"], "bob")

    def test_planted_cookie_gains_nothing(self):
        planted = self.connect().cookie
        self.connect(Cookie=planted).log_in(["cookie", "ticket"], "ann", "t")
        self.assertIsNone(self.come_back(planted).details)

    def test_foreign_page_cannot_use_it(self):
        self.assertIsNone(self.come_back(self.user("ann").cookie, Origin="https://other.example").details)

    def test_foreign_page_cannot_replace_it(self):
        self.assertEqual(self.connect(Origin="https://other.example").cookie, "")

    def test_other_user_or_realm_cannot_use_it(self):
        cookie = self.user("ann").cookie
        self.assertIsNone(self.come_back(cookie, authid="bob").details)
        self.assertIsNone(self.come_back(cookie, realm="lab").details)

    def test_logout_ends_all_cookies_and_sessions_of_the_login(self):
        first = self.user("ann")
        second = self.come_back(first.cookie)
        second.send(GOODBYE, {}, "wamp.close.logout")
        self.assertEqual(first.receive()[0], GOODBYE)
        self.assertEqual([self.come_back(client.cookie).details for client in (first, second)], [None, None])

    def test_revoking_the_user_ends_it(self):
        cookie = self.user("leaver", "default").cookie
        self.assertEqual(self.post("/api/v1/token.revoke", user="leaver")[0], 200)
        client = self.connect(Cookie=cookie).log_in(["cookie", "ticket"], "leaver", "t", "default")
        self.assertEqual(client.details["authmethod"], "ticket")


class OwnNodeCookieTests(NodeCase):
    def setUp(self):
        self.auth = {"wamp": [{"name": "ann", "ticket": "t", "realm": "shop"}]}

    def configure(self, node, **cookie):
        node.config["auth"] = self.auth
        node.config["listeners"][0]["wamp"] = {"cookie": cookie}

    def test_cookie_expires(self):
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.configure(self.node, lifetime_s=0.01)
        self.node.start()
        cookie = self.user("ann").cookie
        time.sleep(0.02)
        self.assertIsNone(self.connect(Cookie=cookie).log_in(["cookie"]).details)

    def test_logouts_leave_room_for_revoked_tokens(self):
        self.node = NodeProcess({"api": {"this_machine": "admin"}})
        self.addCleanup(self.node.close)
        self.auth["revocations_max"] = 2
        self.configure(self.node)
        self.node.start()
        for _ in range(3):
            first = self.user("ann")
            second = self.connect(Cookie=first.cookie).log_in(["cookie"])
            second.send(GOODBYE, {}, "wamp.close.logout")
            self.assertEqual(first.receive()[0], GOODBYE)
            self.assertIsNone(self.connect(Cookie=first.cookie).log_in(["cookie"]).details)
        self.assertEqual(self.post("/api/v1/token.revoke", token="stolen")[0], 200)

    def come_back_at_another_node(self):
        """Log in at one node, and with that cookie at another. Return the first client; ``second`` is the other."""
        key = {"name": "shop", "role": "admin", "realm": "shop", "hash": f"sha256${sha256(b'relay_shop').hexdigest()}"}
        cluster = ClusterProcesses(2, api={"keys": [key]})
        self.addCleanup(cluster.close)
        self.node, other = cluster.nodes.values()
        for node in (self.node, other):
            self.configure(node)
        with ThreadPoolExecutor() as pool:  # Neither node is ready without the other.
            list(pool.map(NodeProcess.start, (self.node, other)))
        first = self.user("ann")
        interrupted = self.connect(Cookie=first.cookie)

        def come_back():
            self.second = self.connect(other.websocket, Cookie=interrupted.cookie).log_in(["cookie"])
            return self.second.details

        other.wait_until(come_back, interval_s=0.2)  # The nodes may not be linked yet.
        return first

    def test_refresh_reaches_the_cookie_on_another_node(self):
        first = self.come_back_at_another_node()
        first.close()
        selection = json.dumps({"method": "cookie"})
        refresh = self.request("POST", "/api/v1/session.refresh", selection, Authorization="Bearer relay_shop")
        self.assertEqual(json.load(refresh.getresponse())["sessions"], 1)
        self.assertIsNone(self.connect(Cookie=first.cookie).log_in(["cookie"]).details)

    def test_login_and_logout_reach_another_node(self):
        first = self.come_back_at_another_node()
        self.second.send(GOODBYE, {}, "wamp.close.logout")
        self.assertEqual(first.receive()[0], GOODBYE)
        self.assertIsNone(self.connect(Cookie=first.cookie).log_in(["cookie"]).details)


class OrderTests(NodeCase):
    def setUp(self):
        secret = "a secret that is long enough for any use"
        self.token = jwt.encode({"sub": "bob", "exp": time.time() + 3600}, jwt.Key.load(secret, "HS256"))
        auth = {
            "order": ["procedure", "jwt"],
            "jwt": [{"algorithms": ["HS256"], "secret": secret}],
            "wamp": [{"name": "service", "secret": secret}],
            "procedures": {"authenticator": "app.login"},
        }
        self.node = NodeProcess({"auth": auth})
        self.addCleanup(self.node.close)
        self.node.start()

    def test_token_passes_an_earlier_authenticator_procedure_by(self):
        client = self.connect().log_in(["ticket"], "bob", self.token, "default")
        self.assertEqual(client.details["authid"], "bob")


class HttpBridgeTests(NodeCase):
    def post_signed(self, secret=b"s", key="k", age_s=0, signed_topic="com.x"):
        signed_at = datetime.now(UTC) - timedelta(seconds=age_s)
        query = {"key": key, "timestamp": signed_at.strftime("%Y-%m-%dT%H:%M:%S.%fZ"), "seq": "1", "nonce": "2"}
        signed = "".join(query.values()) + json.dumps({"topic": signed_topic})
        query["signature"] = base64.urlsafe_b64encode(hmac.digest(secret, signed.encode(), "sha256"))
        return self.post(f"/signed?{urlencode(query)}", topic="com.x")[0]

    def test_publish(self):
        subscriber = self.user("service")
        subscriber.ask(SUBSCRIBE, {}, "com.posted")
        _, result = self.post("/publish", topic="com.posted", args=[1], kwargs={"a": 2})
        self.assertEqual(subscriber.receive()[2:], [result["id"], {}, [1], {"a": 2}])

    def test_publication_reaches_only_its_audience(self):
        subscriber = self.user("service")
        subscriber.ask(SUBSCRIBE, {}, "com.private")
        for authid in ("ann", "service"):
            self.post("/publish", topic="com.private", args=[authid], options={"eligible_authid": [authid]})
        self.assertEqual(subscriber.receive()[4], ["service"])

    def test_call(self):
        provider = self.provide("com.add")
        connection = self.request("POST", "/call", json.dumps({"procedure": "com.add", "args": [1, 2]}))
        self.assertEqual(self.answer(provider, 3), [1, 2])
        self.assertEqual(json.load(connection.getresponse()), {"args": [3]})

    def test_error_of_the_callee(self):
        provider = self.provide("com.fail")
        connection = self.request("POST", "/call", json.dumps({"procedure": "com.fail"}))
        provider.send(ERROR, INVOCATION, provider.receive()[1], {}, "com.no", ["why"])
        self.assertEqual(json.load(connection.getresponse()), {"error": "com.no", "args": ["why"], "kwargs": {}})

    def test_permissions_and_rules_apply(self):
        for uri in ("org.x", "com.secret"):
            self.assertEqual(self.post("/publish", topic=uri)[1]["error"], "wamp.error.not_authorized")
            self.assertEqual(self.post("/call", procedure=uri)[1]["error"], "wamp.error.not_authorized")

    def test_malformed_body(self):
        self.assertEqual(self.post("/publish", topic="com.x", args=1)[0], 400)

    def test_arguments_that_are_not_utf8(self):
        response = self.request("POST", "/publish", b'{"topic": "com.x", "args": ["\xff"]}').getresponse()
        self.assertEqual(response.status, 400)

    def test_signed_request(self):
        self.assertEqual(self.post_signed(), 200)

    def test_missing_signature(self):
        self.assertEqual(self.post("/signed", topic="com.x")[0], 400)

    def test_wrong_signature(self):
        for flaw in ({"secret": b"wrong"}, {"key": "wrong"}, {"signed_topic": "com.y"}):
            self.assertEqual(self.post_signed(**flaw), 401, flaw)

    def test_old_signature(self):
        self.assertEqual(self.post_signed(age_s=1000), 400)

    def test_foreign_page(self):
        body = json.dumps({"topic": "com.x"})
        response = self.request("POST", "/secure", body, Origin="https://other.example").getresponse()
        self.assertEqual(response.status, 403)

    def test_other_network(self):
        self.assertEqual(self.post("/elsewhere", topic="com.x")[0], 400)

    def test_tls_is_required(self):
        self.assertEqual(self.post("/secure", topic="com.x")[0], 400)


class PageTests(NodeCase):
    def test_websocket_transport_accepts_any_path(self):
        self.assertEqual(self.connect(f"{self.dynamic_url}any/path").socket.subprotocol, "wamp.2.json")

    def test_directory_under_a_path(self):
        self.assertEqual(self.request("GET", "/assets/").getresponse().read(), b"the page")

    def test_root_serves_both_the_page_and_the_websocket(self):
        self.assertEqual(self.request("GET", "/", port=self.node.guest_port).getresponse().read(), b"the page")
        guest = self.connect(self.guest_url).log_in(["anonymous"])
        self.assertEqual(guest.ask(CALL, {}, "wamp.session.count")[0], RESULT)
