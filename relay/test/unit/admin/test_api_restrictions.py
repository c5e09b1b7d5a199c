"""Each field that narrows an admin request takes effect, or is refused, in each way of sending the request.

``test_admin_dispatcher`` crosses the session filters with their operations. ``test_api_keys`` and ``test_key_sessions``
show what limits a key.
"""

import asyncio
import json
from http import HTTPStatus
from types import SimpleNamespace

import jwt
import msgspec
from click.testing import CliRunner
from google.protobuf.json_format import ParseDict
from twisted.internet.defer import Deferred

from relay import errors
from relay.admin.dispatcher import Caller
from relay.admin.grpc.convert import ProtobufConverter
from relay.admin.grpc.schema import build_proto_file
from relay.admin.handlers.channels import ChannelOperations
from relay.admin.handlers.messages import MessageOperations
from relay.admin.handlers.router_requests import RouterRequester
from relay.admin.handlers.tokens import TokenOperations
from relay.admin.key_sessions import ApiKeySessions
from relay.admin.rpc import add_procedures
from relay.admin.schema.catalog import OPERATIONS, PREFIX
from relay.app import Application
from relay.cli import admin, admin_run
from relay.config import Handlers
from relay.config.api import Api
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.test.support.fakes_app import FakeNode
from relay.test.support.fixtures.api import ApiCase, key
from relay.test.support.fixtures.credentials import ALL, Credentials, token
from relay.wire import kinds
from relay.wire.protobuf import GeneratedClasses

PROTOBUF_CLASSES = GeneratedClasses(build_proto_file())
UNKNOWN_PROTOBUF_FIELD = b"\x78\x01"
"""The integer 1 in field 15."""


class RefusedError(Exception):
    """The request has failed."""


def id_of(client):
    return client.connection.session.id


class RestrictionCase(ApiCase):
    """A subclass implements ``request``, which runs an operation in the default realm and returns its reply."""

    def setUp(self):
        credentials = Credentials(self.mktemp())
        core = self.core = credentials.core
        hub = core.hub
        self.dispatcher = credentials.dispatcher
        requester = RouterRequester(hub)
        MessageOperations(self.dispatcher, hub, core.router, requester)
        ChannelOperations(self.dispatcher, hub, core.router, core.sessions.memberships, requester)
        TokenOperations(self.dispatcher, lambda: hub.config.auth.jwt, credentials.chain.identify_token, hub.unix_time)

        self.phone, self.laptop, self.bob = self.clients = [
            self.connect("ann", "phone"),
            self.connect("ann", "laptop"),
            self.connect("bob", "phone"),
        ]

    def connect(self, user, device):
        return self.core.connect(token=token(user, ALL, jti=f"{user}-{device}"), device=device)

    def log_in(self, **request):
        return self.core.connect(token=self.request("token.issue", user="eve", **request)["token"])

    def received(self, kind):
        self.core.clock.advance(0)
        return [len(client.receive(kind)) for client in self.clients]

    def subscribed(self):
        self.core.node.publish("news", b"x")
        return self.received(kinds.EVENT)

    def closed(self):
        return [client.peer.closed is not None for client in self.clients]


class AccessChecks:
    def test_token_expires(self):
        client = self.log_in(lifetime_s=2)
        self.core.pass_time(3)
        self.assertEqual(client.peer.closed, kinds.EXPIRED)

    def test_token_has_only_its_permissions(self):
        client = self.log_in(permissions={"publish": ["room.*"], "deny.publish": ["room.staff"]})
        replies = [client.reply_to(client.send(kinds.PUBLISH, name)) for name in ("room.1", "room.staff", "news")]
        self.assertEqual([reply.kind for reply in replies], [kinds.REPLY, kinds.ERROR, kinds.ERROR])

    def test_empty_list_of_permissions_does_not_select_the_issuers_defaults(self):
        issued = self.request("token.issue", user="eve", permissions={"publish": []})
        claims = jwt.decode(issued["token"], options={"verify_signature": False})
        self.assertEqual(claims["permissions"], {"publish": []})

    def test_unknown_permission_or_issuer_is_refused(self):
        for fields in ({"permissions": {"deny.publsh": ["news"]}}, {"issuer": "other"}):
            self.assertRaises(RefusedError, self.request, "token.issue", user="eve", **fields)

    def test_revocation_of_a_token(self):
        self.request("token.revoke", token="ann-phone")
        self.assertEqual(self.closed(), [True, False, False])

    def test_revocation_of_a_user(self):
        self.request("token.revoke", user="ann", issuer_time_us=1)  # A logout is answered at once.
        self.assertEqual(self.closed(), [True, True, False])

    def test_revocation_that_cannot_be_followed_is_refused(self):
        for fields in ({"token": "ann-phone"}, {"realm": "shop"}):
            self.assertRaises(RefusedError, self.request, "token.revoke", user="ann", **fields)
        self.assertEqual(self.closed(), [False, False, False])

    def test_subscription_of_one_session(self):
        self.request("channel.subscribe", channel="news", user="ann", session=id_of(self.phone))
        self.assertEqual(self.subscribed(), [1, 0, 0])

    def test_subscription_expires(self):
        self.request("channel.subscribe", channel="news", user="ann", expires_in_s=1)
        self.assertEqual(self.subscribed(), [1, 1, 0])
        self.core.pass_time(2)
        self.assertEqual(self.subscribed(), [0, 0, 0])

    def test_removal_of_one_session(self):
        self.request("channel.subscribe", channel="news", user="ann")
        self.request("channel.remove", channel="news", user="ann", session=id_of(self.phone))
        self.assertEqual(self.subscribed(), [0, 1, 0])

    def test_field_that_the_operation_lacks_is_refused(self):
        self.assertRaises(RefusedError, self.request, "token.issue", user="eve", channel="news")


class TargetChecks:
    """The command line sends messages as a client instead; see ``test_cli_restrictions``."""

    def test_push_reaches_only_its_target(self):
        for target, expected in (
            ({"user": "ann"}, [1, 1, 0]),
            ({"user": "ann", "device": "phone"}, [1, 0, 0]),
            ({"session": id_of(self.laptop)}, [0, 1, 0]),
            ({"session": id_of(self.bob), "user": "ann", "device": "phone"}, [0, 0, 1]),
        ):
            self.request("push", name="alert", **target)
            self.assertEqual(self.received(kinds.PUSH), expected, target)

    def test_push_to_everybody_cannot_be_narrowed(self):
        for target in ({"user": "ann"}, {"device": "phone"}, {"session": id_of(self.phone)}):
            self.assertRaises(RefusedError, self.request, "push", name="alert", everybody=True, **target)
        self.assertEqual(self.received(kinds.PUSH), [0, 0, 0])

    def test_call_reaches_only_its_target(self):
        for target, expected in (
            ({"user": "bob"}, [0, 0, 1]),
            ({"session": id_of(self.phone)}, [1, 0, 0]),
            ({"session": id_of(self.bob), "user": "ann"}, [0, 0, 1]),
        ):
            self.assertRaises(RefusedError, self.request, "call", name="ping", deadline_ms=1, **target)  # unanswered
            self.assertEqual(self.received(kinds.PULL), expected, target)


class HttpTests(AccessChecks, TargetChecks, RestrictionCase):
    def setUp(self):
        super().setUp()
        self.use(Api(keys=(key("operator", role="admin"),)))

    def request(self, operation, **fields):
        self.send(operation, json.dumps(fields).encode(), Authorization="Bearer operator")
        self.core.pass_time(0.1)
        response = self.answer()
        if response.status != HTTPStatus.OK:
            raise RefusedError(response.body)
        return json.loads(response.body)


class GrpcTests(AccessChecks, TargetChecks, RestrictionCase):
    """Uses the conversion of the gRPC service, without its transport."""

    def request(self, operation, **fields):
        request_type = OPERATIONS[operation].request
        if "permissions" in fields:
            fields["permissions"] = {name: {"texts": texts} for name, texts in fields["permissions"].items()}
        known = {name: value for name, value in fields.items() if name in request_type.__struct_fields__}
        data = ParseDict(known, PROTOBUF_CLASSES[request_type.__name__]()).SerializeToString()
        if known != fields:
            data += UNKNOWN_PROTOBUF_FIELD

        async def run():
            try:
                request = ProtobufConverter(PROTOBUF_CLASSES).make_decoder(request_type)(data)
                return await self.dispatcher.execute(OPERATIONS[operation], request, Caller(name="t", realm="default"))
            except (errors.RelayError, msgspec.ValidationError) as error:
                return error

        done = Deferred.fromCoroutine(run())
        self.core.pass_time(0.1)
        result = self.successResultOf(done)
        if isinstance(result, Exception):
            raise RefusedError from result
        return msgspec.to_builtins(result)


class ProcedureCase(RestrictionCase):
    def setUp(self):
        super().setUp()
        hub = self.core.hub
        application = Application(FakeNode(), Handlers(), self.core.clock, hub.metrics)
        self.addCleanup(application.stop)
        add_procedures(application, self.dispatcher, ApiKeySessions(Api()))
        hub.local_providers.update(application.providers())
        hub.system_procedure_guards[PREFIX] = SystemProcedureGuard(PREFIX, False)
        self.operator = self.core.connect(token=token("ops", {"call": ["$admin.**"]}))

    def call(self, procedure, fields):
        seq = self.operator.send(kinds.PULL, procedure, fields)
        self.core.pass_time(0.1)
        reply = self.operator.reply_to(seq)
        if reply.kind == kinds.ERROR:
            raise RefusedError(reply.body)
        return json.loads(reply.body)


class ProcedureTests(AccessChecks, TargetChecks, ProcedureCase):
    def request(self, operation, **fields):
        return self.call(f"{PREFIX}.{operation}", fields)


class CommandTests(AccessChecks, ProcedureCase):
    def request(self, operation, **fields):
        async def call(procedure, arguments, timeout_s):
            return SimpleNamespace(value=self.call(procedure, arguments))

        def run_command(command, options):
            return asyncio.run(command(SimpleNamespace(call=call), options))

        self.patch(admin_run, "run_command", run_command)
        noun, verb = operation.split(".")
        words = [noun, verb, "--json"]
        for name, value in fields.items():
            text = value if isinstance(value, str) else json.dumps(value)
            flag = f"--of-{name}" if name in ("user", "realm") else f"--{name.replace('_', '-')}"
            words += [text] if name == noun else [flag, text]

        result = CliRunner().invoke(admin.admin, words, catch_exceptions=False)
        if result.exit_code:
            raise RefusedError(result.stderr)
        return json.loads(result.stdout)
