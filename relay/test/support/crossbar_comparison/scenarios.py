"""What the clients do on each router. Every message that they receive goes into the transcript."""

import base64
import contextlib
import hmac
import http.client
import json
from datetime import UTC, datetime, timedelta
from urllib.parse import urlencode

from websockets.exceptions import InvalidStatus

from relay.test.support.crossbar_comparison.clients import (
    ApplicationError,
    Client,
    RawSocketTransport,
    WebSocketTransport,
)
from relay.test.support.crossbar_comparison.routers import BODY_BYTES_MAX, PARTNER, PASSWORD, PUBLIC_KEY, SALTING
from relay.test.support.crossbar_comparison.transcript import Transcript, describe_error, describe_message
from relay.test.support.polling import TIMEOUT_S, wait_until
from relay.test.support.samples import wamp_codes as codes

UNKNOWN_ID = 7
CLAIMS = {"kind": "exporter", "x_cb_peer": "tcp4:192.0.2.1:1", "x_cb_worker": "forged"}
"""A client's own ``authextra``, which also has keys that only the router may set."""
OBJECTS = {
    "subscription": (codes.SUBSCRIBE, codes.UNSUBSCRIBE, "subscriber", "subscribe"),
    "registration": (codes.REGISTER, codes.UNREGISTER, "callee", "register"),
}
COMPARED_HEADERS = ("content-type", "cache-control", "allow", "access-control-")


def record_transcript(ports):
    """Run all scenarios on the router at ``ports``, and return the values by case."""
    with contextlib.ExitStack() as cleanup:
        scenarios = Scenarios(ports, cleanup)
        scenarios.static_logins()
        scenarios.dynamic_logins()
        scenarios.cookie_logins()
        scenarios.origins()
        scenarios.authorizer()
        scenarios.session_procedures()
        scenarios.kills()
        for kind in OBJECTS:
            scenarios.object_events_and_procedures(kind)
        scenarios.departure()
        scenarios.testaments()
        scenarios.history()
        scenarios.publisher_bridge()
        scenarios.caller_bridge()
        scenarios.signed_bridge()
        scenarios.meta_patterns()
        return scenarios.transcript.finish()


def authenticate(realm, authid, details):
    """Decide by the client's ``authid``, or for a guest by its ``authextra``."""
    name = (details["authextra"] or {}).get("name", authid)
    if name == "refused":
        raise ApplicationError("app.error.banned", ["you are banned"])
    principal = {"role": name.removeprefix("role-") if name.startswith("role-") else "member"}
    if name == "renamed":
        principal |= {"authid": "rene", "extra": {"plan": "gold"}}
    if details["authmethod"] == "wampcra":
        principal |= {"secret": PASSWORD, **(SALTING if name == "salted" else {})}
    if details["authmethod"] == "cryptosign":
        principal["pubkey"] = PUBLIC_KEY
    return [[principal]]


def authorize(session, uri, action, options):
    if uri.endswith("failing"):
        raise ApplicationError("app.error.broken", ["the database is down"])
    return [[not uri.endswith("refused")]]


def fail(*_):
    raise ApplicationError("app.error.sold_out", ["no more"], {"left": 0})


class Scenarios:
    """The back end provides the procedures, and the monitor uses the meta API. Other clients use the far node."""

    def __init__(self, ports, cleanup):
        self.transcript = Transcript()
        self._ports = ports
        self._cleanup = cleanup
        self.await_storage()
        self.backend = self.join("backend", near=True)
        self.provide(self.backend, "auth.authenticate", authenticate)
        self.provide(self.backend, "auth.authorize", authorize)
        self.monitor = self.join("monitor", near=True)
        self.watch("wamp.session.on_join", "wamp.session.on_leave")

    # --- steps ------------------------------------------------------------------------------------------------------

    def connect(self, transport="static", near=False, **headers):
        port = (self._ports.near if near else self._ports.far)[transport]
        client = Client(RawSocketTransport(port) if transport == "rawsocket" else WebSocketTransport(port, headers))
        self._cleanup.callback(client.transport.close)
        return client

    def await_storage(self):
        """Wait until an event can be retained. A new cluster may count as ready before that."""
        client = self.connect()
        client.log_in(["ticket"], "backend")
        options = {"acknowledge": True, "retain": True}
        wait_until(lambda: client.ask(codes.PUBLISH, options, "app.kept", [1])[0] == codes.PUBLISHED)
        client.leave()

    def join(self, user, name="", near=False):
        client = self.connect(near=near)
        messages = client.log_in(["ticket"], user)
        assert client.session, messages
        self.transcript.name(client.session, f"session of {name or user}")
        if not near:
            self.monitor.events(1)
        return client

    def leave(self, client):
        client.leave()
        self.monitor.events(1)

    def provide(self, client, procedure, function, **options):
        registration = client.ask(codes.REGISTER, options, procedure)[2]
        client.procedures[registration] = function
        self.transcript.name(registration, f"registration of {procedure}")
        return registration

    def subscribe(self, client, topic):
        subscription = client.ask(codes.SUBSCRIBE, {}, topic)[2]
        self.transcript.name(subscription, f"subscription of {topic}")
        return subscription

    def watch(self, *topics):
        return [self.subscribe(self.monitor, topic) for topic in topics]

    def stop_watching(self, subscriptions):
        for subscription in subscriptions:
            self.monitor.ask(codes.UNSUBSCRIBE, subscription)

    def record_call(self, case, procedure, /, *args, caller=None, **kwargs):
        reply = describe_message((caller or self.monitor).call(procedure, *args, **kwargs))
        result = reply.get("RESULT", {}).get("args", [None])[0]
        if isinstance(result, list) and all(isinstance(each, int) for each in result):
            reply["RESULT"]["args"][0] = {"ids": result}  # Their order has no meaning.
        self.transcript.add(f"{procedure}/{case}", reply)
        return "RESULT" in reply

    def record_invocations(self, case):
        self.transcript.add_messages(case, self.backend.invocations)
        self.backend.invocations.clear()

    def record_login(self, case, methods, authid=None, transport="static", headers=None, **details):
        """Record a login, what the authenticator and the monitor learn of it, and the departure."""
        client = self.connect(transport, **(headers or {}))
        messages = [describe_message(message) for message in client.log_in(methods, authid, **details)]
        self.transcript.add(f"login/{case}", {kind: value for message in messages for kind, value in message.items()})
        if methods == ["anonymous"] and self.backend.invocations:
            self.transcript.name(self.backend.invocations[0][4][1], "generated authid")
        if transport == "dynamic":
            self.record_invocations(f"authenticator/{case}")
        if client.session is None:
            return client

        self.transcript.name(client.session, f"session of {case}")
        if methods == ["anonymous"] and transport != "dynamic":
            self.transcript.name(messages[-1]["WELCOME"]["details"]["authid"], "generated authid")
        self.transcript.add_messages(f"wamp.session.on_join/{case}", self.monitor.events(1))
        self.record_call(case, "wamp.session.get", client.session)
        self.transcript.add_message(f"logout/{case}", client.leave())
        self.transcript.add_messages(f"wamp.session.on_leave/{case}", self.monitor.events(1))
        return client

    def record_request(self, case, path, body, method="POST", headers=None):
        connection = http.client.HTTPConnection("127.0.0.1", self._ports.far["static"], timeout=TIMEOUT_S)
        with contextlib.closing(connection):
            data = body if isinstance(body, bytes) else json.dumps(body).encode()
            connection.request(method, path, data, {"Content-Type": "application/json"} | (headers or {}))
            response = connection.getresponse()
            text = response.read()
        received = {name.lower(): value for name, value in response.getheaders()}
        compared = {name: value for name, value in received.items() if name.startswith(COMPARED_HEADERS)}
        is_json = text.startswith(b"{")
        content = describe_error(json.loads(text)) if is_json else text.decode()
        if response.status != 200 and is_json:
            content["text"] = content.pop("error")
        self.transcript.add(f"bridge/{case}", {"status": response.status, "headers": compared, "body": content})

    # --- logins -----------------------------------------------------------------------------------------------------

    def static_logins(self):
        self.record_login("guest", ["anonymous"])
        self.record_login("guest with claims", ["anonymous"], "boss", authextra=CLAIMS, authrole="trusted")
        self.record_login("guest in unknown realm", ["anonymous"], realm="elsewhere")
        for method, user in (("ticket", "tina"), ("wampcra", "carl"), ("cryptosign", "kim"), ("scram", "sam")):
            self.record_login(method, [method], user)
            self.record_login(f"{method} with claims", [method], user, authextra=CLAIMS, authrole="trusted")
            self.record_login(f"wrong {method}", [method], user, password="wrong")
            self.record_login(f"unknown user by {method}", [method], "nobody")
        self.record_login("salted wampcra", ["wampcra"], "sally")
        self.record_login("cryptosign without authid", ["cryptosign"])
        self.record_login("trusted user", ["ticket"], "root")
        self.record_login("user in unknown realm", ["ticket"], "tina", realm="elsewhere")
        self.record_login("unavailable method", ["tls"])
        self.record_login("rawsocket", ["ticket"], "tina", "rawsocket")

    def dynamic_logins(self):
        self.record_login("dynamic guest", ["anonymous"], transport="dynamic")
        self.record_login("dynamic guest with claims", ["anonymous"], "boss", "dynamic", authextra=CLAIMS)
        self.record_login("dynamic guest refused", ["anonymous"], transport="dynamic", authextra={"name": "refused"})
        for method in ("ticket", "wampcra", "cryptosign"):
            self.record_login(f"dynamic {method}", [method], "dora", "dynamic")
            claims = {"authextra": CLAIMS, "authrole": "trusted"}
            self.record_login(f"dynamic {method} with claims", [method], "dora", "dynamic", **claims)
            self.record_login(f"dynamic {method} renamed", [method], "renamed", "dynamic")
            self.record_login(f"dynamic {method} refused", [method], "refused", "dynamic")
        self.record_login("dynamic wrong wampcra", ["wampcra"], "dora", "dynamic", password="wrong")
        for role in ("trusted", "anonymous", "unknown"):
            self.record_login(f"dynamic role {role}", ["ticket"], f"role-{role}", "dynamic")
        self.record_login("absent authenticator", ["ticket"], "dora", "unserved")

        client = self.connect("dynamic")
        self.transcript.add_message("salted secret", client.log_in(["wampcra"], "salted")[-1][:1])
        self.backend.invocations.clear()
        if client.session is not None:
            self.monitor.events(1)
            self.leave(client)

    def cookie_logins(self):
        first = self.record_login("before cookie", ["cookie", "ticket"], "tina", "cookie", authextra=CLAIMS)
        cookie, *attributes = (part.strip() for part in first.transport.set_cookie.split(";"))
        self.transcript.add("set-cookie", {"name": cookie.partition("=")[0], "attributes": sorted(attributes)})
        self.record_login("cookie", ["cookie", "ticket"], "tina", "cookie", headers={"Cookie": cookie})
        self.record_login("unknown cookie", ["cookie"], transport="cookie", headers={"Cookie": "cbtid=unknown"})

    def origins(self):
        pages = {"partner": PARTNER, "stranger": "https://stranger.example", "null": "null", "file": "file://"}
        for transport in ("static", "origins", "no_files", "any_site"):
            for name, page in pages.items():
                try:
                    self.connect(transport, Origin=page).transport.close()
                except InvalidStatus as refusal:
                    result = {"admitted": False, "status": refusal.response.status_code}
                else:
                    result = {"admitted": True}
                self.transcript.add(f"origin/{transport}/{name}", result)

    def authorizer(self):
        client = self.connect()
        client.log_in(["ticket"], "jude", authextra=CLAIMS)
        self.transcript.name(client.session, "session of jude")
        self.monitor.events(1)
        acknowledge = {"acknowledge": True}
        receivers = {"eligible": [self.monitor.session], "exclude_authid": ["ann"], "eligible_authrole": ["user"]}
        requests = {
            "publish": (codes.PUBLISH, acknowledge, "app.judged"),
            "publish with options": (codes.PUBLISH, acknowledge | {"exclude_me": False, "retain": True}, "app.kept"),
            "publish with receivers": (codes.PUBLISH, acknowledge | receivers, "app.judged"),
            "publish with defaults": (codes.PUBLISH, acknowledge | {"exclude_me": True}, "app.judged"),
            "subscribe": (codes.SUBSCRIBE, {}, "app.judged"),
            "subscribe with options": (codes.SUBSCRIBE, {"match": "prefix", "get_retained": True}, "app.judged."),
            "subscribe to meta topic": (codes.SUBSCRIBE, {}, "wamp.session.on_join"),
            "register": (codes.REGISTER, {}, "app.judged"),
            "register shared": (codes.REGISTER, {"invoke": "roundrobin", "concurrency": 2}, "app.shared"),
            "register by force": (codes.REGISTER, {"match": "wildcard", "force_reregister": True}, "app..judged"),
            "call": (codes.CALL, {}, "app.absent"),
            "call with options": (codes.CALL, {"timeout": 20, "receive_progress": True}, "app.absent"),
            "call meta procedure": (codes.CALL, {}, "wamp.session.count", [["judged"]]),
            "refusal": (codes.SUBSCRIBE, {}, "app.refused"),
            "failure": (codes.SUBSCRIBE, {}, "app.failing"),
        }
        for case, request in requests.items():
            self.transcript.add_message(f"authorized/{case}", client.ask(*request))
            self.record_invocations(f"authorizer/{case}")
        self.leave(client)

        guest = self.connect("dynamic")
        guest.log_in(["anonymous"], authextra={"name": "role-judged"})
        self.transcript.name(self.backend.invocations.pop()[4][1], "generated authid")
        self.monitor.events(1)
        guest.ask(codes.SUBSCRIBE, {}, "app.judged")
        self.record_invocations("authorizer/dynamic guest")
        self.leave(guest)

    # --- the meta API -----------------------------------------------------------------------------------------------

    def session_procedures(self):
        member, root = self.join("tina"), self.join("root")
        for procedure in ("wamp.session.list", "wamp.session.count"):
            self.record_call("all", procedure)
            self.record_call("by role", procedure, ["staff", "member", "trusted"])
            self.record_call("by keyword", procedure, filter_authroles=["member"])
            self.record_call("not allowed", procedure, caller=member)
        self.record_call("own", "wamp.session.get", self.monitor.session)
        self.record_call("by keyword", "wamp.session.get", session_id=member.session)
        self.record_call("unknown", "wamp.session.get", UNKNOWN_ID)
        self.record_call("without arguments", "wamp.session.get")
        self.record_call("trusted", "wamp.session.kill", root.session)
        self.record_call("trusted", "wamp.session.kill_by_authid", "root")
        self.record_call("trusted", "wamp.session.kill_by_authrole", "trusted")
        self.record_call("by trusted", "wamp.session.count", ["trusted"], caller=root)
        self.record_call("by trusted", "wamp.registration.lookup", "wamp.session.count", caller=root)
        self.record_call("unknown", "wamp.session.nothing")
        self.leave(member)
        self.leave(root)

    def kills(self):
        explanation = {"reason": "app.close.spam", "message": "too many posts"}
        for case, procedure, target, args, kwargs in (
            ("plain", "kill", None, (), {}),
            ("explained", "kill", None, (), explanation),
            ("explained by position", "kill", None, explanation.values(), {}),
            ("with a message", "kill", None, (), {"message": "too many posts"}),
            ("plain", "kill_by_authid", "victor", (), {}),
            ("explained", "kill_by_authrole", "victim", (), explanation),
        ):
            victim = self.join("victor")
            self.record_call(case, f"wamp.session.{procedure}", target or victim.session, *args, **kwargs)
            self.transcript.add_message(f"wamp.session.{procedure}/{case}/victim", victim.receive())
            victim.transport.close()
            self.transcript.add_messages(f"wamp.session.on_leave/{procedure} {case}", self.monitor.events(1))
        self.record_call("unknown", "wamp.session.kill", UNKNOWN_ID)
        self.record_call("unknown", "wamp.session.kill_by_authid", "nobody")

        caller = self.join("monitor", "caller")
        self.record_call("own", "wamp.session.kill", caller.session, caller=caller)
        caller.transport.close()
        self.monitor.events(1)

    def object_events_and_procedures(self, kind):
        add, remove, member, verb = OBJECTS[kind]
        first, second = self.join("tina", "first"), self.join("tina", "second")
        events = ("create", verb, f"un{verb}", "delete")
        watched = self.watch(*(f"wamp.{kind}.on_{event}" for event in events))
        shared = {"invoke": "roundrobin"} if kind == "registration" else {}

        ids = {}
        for match, uri in (("exact", "app.a.b"), ("prefix", "app.a"), ("wildcard", "app..b")):
            ids[match] = first.ask(add, {"match": match, **shared}, uri)[2]
            self.transcript.name(ids[match], f"{match} {uri}")
            self.transcript.add_messages(f"wamp.{kind}.on_create/{match}", self.monitor.events(2))
            self.record_call(match, f"wamp.{kind}.get", ids[match])
            self.record_call(match, f"wamp.{kind}.lookup", uri, {"match": match})
        second.ask(add, shared, "app.a.b")
        self.transcript.add_messages(f"wamp.{kind}.on_{verb}/second", self.monitor.events(1))

        keyword = "topic" if kind == "subscription" else "procedure"
        self.record_call("all", f"wamp.{kind}.list")
        self.record_call("of a session", f"wamp.{kind}.list", second.session)
        self.record_call("of an unknown session", f"wamp.{kind}.list", UNKNOWN_ID)
        self.record_call("by keyword", f"wamp.{kind}.lookup", **{keyword: "app.a.b"})
        self.record_call("unknown", f"wamp.{kind}.lookup", "app.nothing")
        for uri in ("app.a.b", "app.ab", "app.x.b", "app.nothing"):
            self.record_call(uri, f"wamp.{kind}.match", uri)
        for procedure in ("get", f"list_{member}s", f"count_{member}s"):
            self.record_call("by keyword", f"wamp.{kind}.{procedure}", **{f"{kind}_id": ids["exact"]})
            self.record_call("unknown", f"wamp.{kind}.{procedure}", UNKNOWN_ID)

        removal = f"wamp.{kind}.remove_{member}"
        self.record_call("unknown", removal, UNKNOWN_ID, second.session)
        self.record_call("unknown session", removal, ids["exact"], UNKNOWN_ID)
        self.record_call("other session", removal, ids["prefix"], second.session)
        if self.record_call("explained", removal, ids["exact"], second.session, reason="app.moved"):
            self.transcript.add_messages(f"{removal}/explained/effects", [second.receive(), *self.monitor.events(1)])
        if self.record_call("plain", removal, ids["prefix"], first.session):
            self.transcript.add_messages(f"{removal}/plain/effects", [first.receive(), *self.monitor.events(2)])
        first.ask(remove, ids["exact"])
        self.transcript.add_messages(f"wamp.{kind}.on_delete/last", self.monitor.events(2))
        self.stop_watching(watched)
        self.leave(first)
        self.leave(second)

    def departure(self):
        """Record the events for a client that is cut off. Their order is compared separately from their contents."""
        client = self.join("tina", "departing")
        self.subscribe(client, "app.leaving")
        self.provide(client, "app.left", None)
        topics = ("subscription.on_unsubscribe", "subscription.on_delete")
        topics += ("registration.on_unregister", "registration.on_delete")
        watched = self.watch(*(f"wamp.{topic}" for topic in topics))
        client.transport.close()
        events = self.monitor.events(len(topics) + 1)
        for topic, subscription in zip(topics, watched, strict=True):
            self.transcript.add_messages(
                f"wamp.{topic}/departure", [each for each in events if each[1] == subscription]
            )
        self.transcript.add("departure/order", [event[1] for event in events])
        self.stop_watching(watched)

    def testaments(self):
        client = self.join("tina", "testator")
        watched = self.watch("app.will")
        add, flush = "wamp.session.add_testament", "wamp.session.flush_testaments"
        self.record_call("flushed", add, "app.will", ["flushed"], {}, caller=client)
        self.record_call("destroyed", flush, caller=client)
        self.record_call("detached", flush, scope="detached", caller=client)
        self.record_call("unknown scope", add, "app.will", [], {}, scope="never", caller=client)
        self.record_call("unknown scope", flush, scope="never", caller=client)
        self.record_call("kept", add, "app.will", [1], {"last": True}, caller=client)
        client.transport.close()
        wills = [event for event in self.monitor.events(2) if event[1] in watched]
        self.transcript.add_messages(f"{add}/event", wills)
        self.stop_watching(watched)

    def history(self):
        client = self.join("tina", "author")
        kept, plain = watched = self.watch("app.history", "app.plain")
        for number, payload in enumerate(([], [[1]], [[], {"n": 2}])):
            published = client.ask(codes.PUBLISH, {"acknowledge": True}, "app.history", *payload)
            self.transcript.name(published[2], f"publication {number}")
        self.transcript.add_messages("events", self.monitor.events(3))
        procedure = "wamp.subscription.get_events"
        self.record_call("all", procedure, kept)
        self.record_call("by keyword", procedure, subscription_id=kept, limit=1)
        self.record_call("without history", procedure, plain)
        self.record_call("unknown", procedure, UNKNOWN_ID)
        self.stop_watching(watched)
        self.leave(client)

    def meta_patterns(self):
        self.transcript.add_message(
            "meta topics/statistics", self.monitor.ask(codes.SUBSCRIBE, {}, "wamp.session.on_stats")
        )
        reply = self.monitor.ask(codes.SUBSCRIBE, {"match": "prefix"}, "wamp.registration.")
        self.transcript.add_message("meta topics/prefix", reply)

    # --- the HTTP bridges -------------------------------------------------------------------------------------------

    def publisher_bridge(self):
        watched = self.watch("app.news", "app.signed.news")
        news = {"topic": "app.news"}
        for case, path, body, options in (
            ("publish", "/publish", news | {"args": [1], "kwargs": {"a": 2}}, {}),
            ("publish nothing", "/publish", news, {}),
            ("publish nulls", "/publish", news | {"args": None, "kwargs": None, "options": None}, {}),
            ("publish to receivers", "/publish", news | {"options": {"eligible_authid": ["monitor"]}}, {}),
            ("publish by PUT", "/publish", news, {"method": "PUT"}),
            ("publish from a page", "/publish", news, {"headers": {"Origin": PARTNER}}),
            ("publish from a file", "/publish", news, {"headers": {"Origin": "null"}}),
            ("publish UTF-8", "/publish", news, {"headers": {"Content-Type": "Application/JSON; charset=utf-8"}}),
            ("publish disclosed", "/member-publish", {"topic": "app.signed.news"}, {}),
            ("publish authorized", "/judged-publish", news, {}),
        ):
            self.record_request(case, path, body, **options)
            self.transcript.add_messages(f"bridge event/{case}", self.monitor.events(1))
        self.record_request(
            "publish with options", "/judged-publish", {"topic": "app.kept", "options": {"retain": True}}
        )
        self.record_invocations("authorizer/bridge")
        self.stop_watching(watched)

        preflight = {"Origin": PARTNER, "Access-Control-Request-Headers": "content-type"}
        for case, path, body, options in (
            ("preflight", "/publish", b"", {"method": "OPTIONS", "headers": preflight}),
            ("GET", "/publish", b"", {"method": "GET"}),
            ("not allowed", "/member-publish", {"topic": "secret.news"}, {}),
            ("no topic", "/publish", {}, {}),
            ("invalid topic", "/publish", {"topic": "app..news"}, {}),
            ("no JSON", "/publish", b"{", {}),
            ("no object", "/publish", [], {}),
            ("no UTF-8", "/publish", b'{"topic": "\xff"}', {}),
            ("other type", "/publish", news, {"headers": {"Content-Type": "text/plain"}}),
            ("other charset", "/publish", news, {"headers": {"Content-Type": "application/json; charset=latin-1"}}),
            ("too large", "/publish", news | {"args": ["x" * BODY_BYTES_MAX]}, {}),
            ("other network", "/remote", news, {}),
            ("no TLS", "/secure", news, {}),
        ):
            self.record_request(case, path, body, **options)

    def caller_bridge(self):
        results = {
            "nothing": [],
            "null": [[None]],
            "one": [[1]],
            "list": [[[1, 2]]],
            "two": [[1, 2]],
            "keywords": [[], {"a": 1}],
            "both": [[1], {"a": 1}],
        }
        self.provide(self.backend, "app.result", lambda name: results[name])
        self.provide(self.backend, "app.signed.result", list)
        self.provide(self.backend, "app.fail", fail)
        for name in results:
            self.record_request(f"result {name}", "/call", {"procedure": "app.result", "args": [name]})
        self.record_request("call keywords", "/call", {"procedure": "app.result", "args": ["one"], "kwargs": {"a": 1}})
        self.record_request("call failing", "/call", {"procedure": "app.fail", "args": None, "kwargs": None})
        self.record_invocations("bridge invocation/plain")
        self.record_request("call disclosed", "/member-call", {"procedure": "app.signed.result"})
        self.record_invocations("bridge invocation/disclosed")
        self.record_request("call absent", "/call", {"procedure": "app.absent"})
        self.record_request("call not allowed", "/member-call", {"procedure": "auth.authorize"})
        self.record_request("no procedure", "/call", {})
        self.record_request("call meta procedure", "/call", {"procedure": "wamp.session.count", "args": [["staff"]]})
        self.record_request("call meta procedure not allowed", "/member-call", {"procedure": "wamp.session.count"})

    def signed_bridge(self):
        body = b'{"topic": "app.news"}'
        for case, key, secret, age_s in (
            ("signed", "till", PASSWORD, 0),
            ("wrong key", "desk", PASSWORD, 0),
            ("wrong signature", "till", "wrong", 0),
            ("old signature", "till", PASSWORD, 3600),
        ):
            timestamp = (datetime.now(UTC) - timedelta(seconds=age_s)).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            query = {"key": key, "timestamp": timestamp, "seq": "1", "nonce": "2"}
            signature = hmac.digest(secret.encode(), "".join(query.values()).encode() + body, "sha256")
            query["signature"] = base64.urlsafe_b64encode(signature).decode()
            self.record_request(case, f"/signed?{urlencode(query)}", body)
        self.record_request("unsigned", "/signed", body)
