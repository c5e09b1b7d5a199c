"""Tests for the OpenAPI description of an application's procedures, from a node and from ``relay openapi``."""

import contextlib
import io
import json
import sys
from pathlib import Path

import jsonschema
import msgspec
import openapi_spec_validator
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.handlers.application import DescriptionOperation
from relay.admin.rest.application_openapi import build_document
from relay.app import Application, PluginSettings, Secret
from relay.cli.admin_run import _print_reply
from relay.cli.openapi import openapi
from relay.config import Handlers
from relay.config.api import Api
from relay.errors import ConfigError
from relay.test.support.fakes_app import FakeNode
from relay.test.support.fixtures.api import REMOTE_CLIENT, ApiCase, key
from relay.test.support.samples import typed_shop
from relay.test.support.samples.typed_shop import SECRET, Shop

PATH = "application/openapi.json"
ARGUMENTS = {
    "old.hello": {"name": "Ann"},
    "shop.cancel": {"number": 7},
    "shop.deliver": {"to": {"city": "Oslo"}, "size": "small", "on": "2030-01-31", "at": [1, 2]},
    "shop.file": {"name": "Drinks", "children": [{"name": "Infusions"}]},
    "shop.greet": {"name": "Ann", "loud": True},
    "shop.motto": None,
    "shop.page": None,
    "shop.place": {"itemName": "tea", "count": 2},
    "shop.reverse": "ab",
    "shop.untyped": [1],
    "shop.watch": "tea",
    "shop.weigh": {"weightKg": 0.5},
}


def bearer(name):
    return {"Authorization": f"Bearer {name}"}


def schema_in(message):
    return message["content"].get("application/json", {"schema": {}})["schema"]


class DescriptionCase(ApiCase):
    def setUp(self):
        super().setUp()
        self.application = Application(FakeNode(), Handlers(), self.core.clock, self.core.hub.metrics)
        self.application.use([Shop()])
        self.core.hub.add_local_providers(self.application.providers())
        DescriptionOperation(self.dispatcher, self.application.methods_by_procedure())
        keys = (
            key("boss", role="admin"),
            key("viewer", role="read"),
            key("sender", role="publish"),
            key("tenant", role="admin", realm="acme"),
            key("greeter", role="admin", names=("shop.greet",)),
        )
        self.use(Api(keys=keys), REMOTE_CLIENT)

    def describe(self, name="viewer"):
        return self.json(PATH, method="GET", **bearer(name))


class DocumentTests(DescriptionCase):
    def setUp(self):
        super().setUp()
        self.document = self.describe()
        self.schemas = self.document["components"]["schemas"]

    def operation(self, name):
        return self.document["paths"][f"/call/{name}"]["post"]

    def fits(self, value, schema):
        return jsonschema.Draft202012Validator(schema | {"components": self.document["components"]}).is_valid(value)

    def test_independent_validator_accepts_it(self):
        self.assertEqual(list(openapi_spec_validator.OpenAPIV31SpecValidator(self.document).iter_errors()), [])

    def test_only_named_procedures_that_answer_calls_are_described(self):
        self.assertEqual(list(self.document["paths"]), [f"/call/{name}" for name in ARGUMENTS])

    def test_each_path_takes_and_returns_what_it_describes(self):
        for name, argument in ARGUMENTS.items():
            operation = self.operation(name)
            if argument is not None:
                self.assertTrue(self.fits(argument, schema_in(operation["requestBody"])), name)
            body = b"" if argument is None else json.dumps(argument).encode()
            reply = self.json(f"call/{name}", body, **bearer("boss"))
            schema = schema_in(operation["responses"]["200"]) | {"additionalProperties": False}
            self.assertTrue(self.fits(reply, schema), (name, reply))

    def test_reply_that_always_has_a_body_requires_it(self):
        self.assertFalse(self.fits({}, schema_in(self.operation("shop.place")["responses"]["200"])))

    def test_each_example_is_accepted_by_its_handler(self):
        for name in ARGUMENTS.keys() - {"shop.motto", "shop.reverse"}:
            example = self.operation(name)["requestBody"]["content"]["application/json"]["example"]
            self.json(f"call/{name}", json.dumps(example).encode(), **bearer("boss"))

    def test_example_of_a_field_is_used(self):
        example = self.operation("shop.place")["requestBody"]["content"]["application/json"]["example"]
        self.assertEqual(example, {"itemName": "tea", "count": 1, "coupon": "text"})

    def test_constraint_is_described_and_enforced(self):
        order = {"itemName": "tea", "count": 0}
        operation = self.operation("shop.place")
        self.assertFalse(self.fits(order, schema_in(operation["requestBody"])))
        problem = self.problem(422, "call/shop.place", json.dumps(order).encode(), **bearer("boss"))
        self.assertTrue(
            self.fits(problem, operation["responses"]["default"]["content"]["application/problem+json"]["schema"])
        )

    def test_no_default_is_shown(self):
        self.assertNotIn(SECRET, json.dumps(self.document))

    def test_field_that_is_called_default_is_kept(self):
        self.assertEqual(self.schemas["Category"]["properties"]["default"], {"type": "string"})

    def test_docstring_becomes_summary_and_description(self):
        operation = self.operation("shop.place")
        self.assertEqual(
            (operation["summary"], operation["description"]), ("Place an order.", "It is paid on delivery.")
        )

    def test_classes_with_the_same_name_are_kept_apart(self):
        self.assertFalse(self.fits(ARGUMENTS["shop.cancel"], schema_in(self.operation("shop.place")["requestBody"])))
        self.assertFalse(self.fits(ARGUMENTS["shop.place"], schema_in(self.operation("shop.cancel")["requestBody"])))

    def test_field_with_a_default_is_always_in_a_result(self):
        self.assertEqual(self.schemas["Receipt-Output"]["required"], ["order", "cents"])

    def test_stream_is_marked_with_the_type_of_its_values(self):
        self.assertEqual(self.operation("shop.watch")["x-relay-stream"], {"type": "integer"})

    def test_name_that_needs_escapes_has_a_real_path(self):
        method = self.application.methods_by_procedure()["shop.motto"]
        self.core.hub.add_local_providers({"what?/50%": self.application.providers()["shop.motto"]})
        [path] = build_document({"what?/50%": method})["paths"]
        self.assertEqual(self.json(path.removeprefix("/"), **bearer("boss")), {"text": "Tea first"})

    def test_operation_returns_the_same_document(self):
        self.assertEqual(self.json("application.openapi", **bearer("viewer")), {"openapi": self.document})

    def test_command_for_a_running_node_prints_the_document(self):
        with contextlib.redirect_stdout(io.StringIO()) as output:
            _print_reply({"openapi": self.document})
        self.assertEqual(json.loads(output.getvalue()), self.document)

    def test_document_of_the_api_has_no_procedures(self):
        self.assertNotIn(b"shop.place", self.ask("openapi.json", method="GET").body)


class AccessTests(DescriptionCase):
    def test_key_is_required(self):
        self.problem(401, PATH, method="GET")

    def test_key_must_be_allowed_to_read(self):
        self.problem(403, PATH, method="GET", **bearer("sender"))

    def test_tenant_is_denied(self):
        self.problem(403, PATH, method="GET", **bearer("tenant"))

    def test_key_sees_only_its_names_and_their_types(self):
        self.describe("boss")
        document = self.describe("greeter")
        self.assertEqual(list(document["paths"]), ["/call/shop.greet"])
        self.assertEqual(list(document["components"]["schemas"]), ["Problem"])

    def test_described_path_checks_the_role(self):
        self.problem(403, "call/shop.motto", **bearer("viewer"))

    def test_described_path_checks_the_names(self):
        self.problem(403, "call/shop.motto", **bearer("greeter"))


class Options(msgspec.Struct):
    token: Secret
    prefix: str = ""


class Unstartable(Shop):
    options = PluginSettings(Options)

    def __init__(self):
        print("a greeting that is not JSON")

    def start(self, node):
        raise AssertionError("the command has started a plugin")


class Configured(Unstartable):
    def routes(self):
        counter = typed_shop.Counter()
        counter.prefix = self.options.prefix
        return [counter]


class CommandTests(SynchronousTestCase):
    def run_command(self, plugin, prefix="eu"):
        self.patch(sys, "path", list(sys.path))
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        config = {
            "data": str(self.folder / "data"),
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": {"env": "A_MISSING_VARIABLE"}}]},
            "handlers": {"plugins": plugin and [f"{__name__}:{plugin}"], "discover": False},
            "plugin_settings": {"shop": {"token": {"env": "SHOP_TOKEN"}, "prefix": prefix}},
        }
        file = self.folder / "relay.json"
        file.write_text(json.dumps(config))
        return CliRunner().invoke(openapi, [str(file)], catch_exceptions=False)

    def test_it_needs_no_secrets_and_starts_nothing(self):
        document = json.loads(self.run_command("Unstartable").stdout)
        self.assertEqual(list(document["paths"]), [f"/call/{name}" for name in ARGUMENTS])
        self.assertEqual([path.name for path in self.folder.iterdir()], ["relay.json"])

    def test_routes_can_use_the_settings(self):
        document = json.loads(self.run_command("Configured").stdout)
        self.assertIn("/call/eu.shop.place", document["paths"])

    def test_invalid_setting_that_routes_needs_is_named(self):
        error = self.assertRaises(ConfigError, self.run_command, "Configured", prefix=[])
        self.assertIn("plugin_settings.shop.prefix", str(error))

    def test_invalid_setting_that_routes_does_not_need_is_ignored(self):
        self.assertEqual(self.run_command("Unstartable", prefix=[]).exit_code, 0)

    def test_invalid_list_of_plugins_is_an_error(self):
        error = self.assertRaises(ConfigError, self.run_command, 0)
        self.assertIn("handlers.plugins", str(error))
