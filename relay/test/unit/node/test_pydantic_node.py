"""Tests for pydantic models outside handlers: in publications, jobs, keys, configuration, rooms and plugin settings."""

import json
import subprocess
import sys

import msgspec
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, SecretStr, field_validator
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.app import PluginSettings
from relay.backend._http import encode_request
from relay.config import Config
from relay.errors import BadBody, ConfigError
from relay.node.checks.plugin_settings import convert_settings
from relay.node.core import CoreService
from relay.rooms import Member, Room
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.rooms import RoomCase

SECRET = "hunter2-sesame"


class Order(BaseModel):
    count: int = Field(gt=0, alias="howMany")


ORDER = Order(howMany=2)


class ClientTests(InProcessCase):
    def setUp(self):
        self.start(queues=[{"pattern": "**"}])
        self.client = self.wait(self.node.connect())

    def test_publication(self):
        events = []
        self.wait(self.client.subscribe("orders", events.append))
        self.wait(self.client.publish("orders", ORDER))
        self.wait(self.client.publish("orders", [ORDER], codec="msgpack"))
        self.wait(self.node.publish("orders", ORDER))
        self.pass_time(0.1)
        self.assertEqual([event.value for event in events], [{"howMany": 2}, [{"howMany": 2}], {"howMany": 2}])
        self.assertEqual((events[0].decode(Order), events[1].decode(list[Order])), (ORDER, [ORDER]))

    def test_job(self):
        orders = []
        self.wait(self.client.consume("orders", lambda job: orders.append(job.decode(Order))))
        self.wait(self.client.enqueue("orders", ORDER))
        self.pass_time(0.1)
        self.assertEqual(orders, [ORDER])

    def test_key(self):
        self.wait(self.client.keys.put("order", ORDER))
        self.assertEqual(self.wait(self.client.keys.get("order", Order)).value, ORDER)

    def test_key_that_breaks_a_constraint(self):
        self.wait(self.client.keys.put("order", {"howMany": -5}))
        error = self.assertRaises(BadBody, self.wait, self.client.keys.get("order", Order))
        self.assertIn("howMany: Input should be greater than 0", str(error))

    def test_configuration(self):
        self.wait(self.client.config.put("order", ORDER))
        self.assertEqual(self.wait(self.client.config.get("order", Order)).value, ORDER)

    def test_configuration_that_breaks_a_constraint(self):
        self.wait(self.client.config.put("order", {"howMany": -5}))
        self.assertRaises(BadBody, self.wait, self.client.config.get("order", Order))


class BackendTests(SynchronousTestCase):
    def test_model_is_sent_as_json(self):
        self.assertEqual(json.loads(encode_request({"body": ORDER})), {"body": {"howMany": 2}})


class Tally(BaseModel):
    total: int = 0


class Counter(Room):
    pattern = "game.*"
    state: Tally

    def created(self) -> None:
        self.state = Tally()

    def input(self, player: Member, order: Order) -> None:
        self.state.total += order.count


class RoomTests(RoomCase):
    count = 2

    def test_input_is_validated_and_the_state_migrates(self):
        self.start(Counter)
        player = self.player("ann")
        player.join()
        for seq, count in enumerate((-5, 2), 1):
            player.send(seq=seq, value={"howMany": count})
            self.wait(0.2)
        self.migrate_room()
        self.assertEqual(player.read(), {"total": 2})


class Depot(BaseModel):
    model_config = ConfigDict(extra="allow")

    wait_s: float = 1


class Options(BaseModel):
    token: str = ""
    seal: SecretStr | None = None
    every_s: float = Field(60, gt=0)
    region: str = Field("", validation_alias=AliasChoices("region", "zone"))
    depots: list[Depot] = []

    @field_validator("token")
    @classmethod
    def is_known(cls, token):
        raise ValueError(f"{token} is unknown")


class Wrapper(msgspec.Struct):
    depot: Depot


class Fleet:
    name = "fleet"
    options = PluginSettings(Options)


class Wrapped:
    name = "fleet"
    options = PluginSettings(Wrapper)


class SettingsTests(InProcessCase):
    def convert(self, plugin_class=Fleet, **entry):
        return convert_settings(Config(plugin_settings={"fleet": entry}), [plugin_class()])["fleet"]

    def problem(self, **entry):
        return str(self.assertRaises(ConfigError, self.convert, **entry))

    def test_durations_and_aliases_are_read(self):
        options = self.convert(every_s="5m", zone="north", depots=[{"wait_s": "2m", "bays": 2}])
        self.assertEqual(options, Options(every_s=300, region="north", depots=[Depot(wait_s=120, bays=2)]))

    def test_model_inside_a_struct(self):
        self.assertEqual(self.convert(Wrapped, depot={"wait_s": "2m"}), Wrapper(Depot(wait_s=120)))

    def test_constraint_is_reported_at_its_setting(self):
        self.assertEqual(self.problem(every_s=0), "plugin_settings.fleet.every_s: Input should be greater than 0")

    def test_misspelt_name_is_reported(self):
        self.assertIn("plugin_settings.fleet.evry_s: there is no such setting", self.problem(evry_s=1))

    def test_message_of_a_validator_is_masked(self):
        self.assertEqual(self.problem(token=SECRET), "plugin_settings.fleet.token: Value error, ******** is unknown")

    def test_reload_replaces_the_model(self):
        plugin = Fleet()
        self.start(plugin, plugin_settings={"fleet": {"every_s": 1}})
        self.reload(plugin_settings={"fleet": {"every_s": 2}})
        self.assertEqual(plugin.options.every_s, 2)

    def test_secret_is_masked_in_errors(self):
        self.start(Fleet(), plugin_settings={"fleet": {"seal": SECRET}})
        self.assertEqual(self.service.parts[CoreService].secrets.mask(f"sent {SECRET}"), "sent ********")


class Opaque:
    pass


class Careless:
    name = "careless"

    def routes(self):
        class Things:
            def take(self, thing: Opaque):
                pass

        return [Things()]


WITHOUT_PYDANTIC = """
import sys, msgspec
from relay.app import Context
from relay.app.providers import Method
from relay.app.routing import routes_of
from relay.wire.bodies import decode_body, encode_body

class Point(msgspec.Struct):
    x: int

class Shapes:
    def move(self, point: Point, by: int = 1) -> Point: ...

[method] = map(Method, routes_of(Shapes(), ""))
assert not list(method.type_warnings())
decode_body(encode_body(Point(1), 2), 2, Point)
assert "pydantic" not in sys.modules
"""


class StartTests(InProcessCase):
    def test_unsupported_type_is_logged(self):
        with capturedLogs() as events:
            self.start(Careless())
        [warning] = [event for event in events if "cannot decode the Opaque" in formatEvent(event)]
        self.assertEqual(warning["log_level"].name, "warn")

    def test_application_without_pydantic_does_not_import_it(self):
        result = subprocess.run([sys.executable, "-c", WITHOUT_PYDANTIC], capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, 0, result.stderr)
