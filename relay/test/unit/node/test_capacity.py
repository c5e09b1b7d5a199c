"""A node reports the limits that all realms share when they are nearly reached. See also ``test_neighbours``."""

from twisted.internet.defer import Deferred, ensureDeferred, gatherResults
from twisted.logger import formatEvent

from relay.core.overload import REPORT_S
from relay.errors import Full, LimitExceeded
from relay.interfaces.space import Owner, space_problem
from relay.node import health
from relay.node.health import HealthService
from relay.node.listeners import ListenersService
from relay.node.storage import StorageService
from relay.test.support.fixtures.in_process import InProcessCase


class CapacityTests(InProcessCase):
    def problems(self):
        problems = self.service.parts[HealthService].current_problems()
        return [problem.message for problem in problems if problem.kind == "capacity"]

    def test_channels_are_a_problem_from_nine_tenths_of_their_limit(self):
        self.start(limits={"channels_max": 10})
        client = self.connect()
        for number in range(8):
            self.wait(client.subscribe(f"room.{number}"))
        self.assertEqual(self.problems(), [])

        self.wait(client.subscribe("room.8"))
        (problem,) = self.problems()
        self.assertIn("limits.channels_max", problem)

    def test_node_stays_ready(self):
        self.start(limits={"channels_max": 1})
        self.wait(self.connect().subscribe("room"))
        self.assertTrue(self.service.parts[HealthService].ready())

    def test_last_values(self):
        self.start(last_values={"values_max": 1})
        self.wait(self.connect().publish("room", "open", flags=("retained",)))
        (problem,) = self.problems()
        self.assertIn("last_values.values_max", problem)

    def test_each_acknowledged_last_value_of_a_history_is_found_by_a_pattern(self):
        self.start(last_values={"values_max": 1}, channels=[{"pattern": "car.*", "history": {"kind": "durable"}}])
        client = self.connect()
        together = [ensureDeferred(client.publish(name, 1, flags=("retained",))) for name in ("car.1", "car.2")]
        self.wait(gatherResults(together))

        with self.assertRaisesRegex(Full, "last_values.values_max"):
            self.wait(client.publish("car.3", 1, flags=("retained",)))
        self.assertEqual([event.name for event in self.wait(client.last_values("car.*"))], ["car.1", "car.2"])

    def test_jobs_in_memory(self):
        self.start(store={"kind": "memory", "memory_bytes_max": 100_000})
        self.wait(self.connect().enqueue("jobs", b"x" * 95_000))
        (problem,) = self.problems()
        self.assertIn("store.memory_bytes_max", problem)


class NamedCauseTests(InProcessCase):
    """These problems name a realm or a user, but not in ``/readyz``."""

    def assert_problem(self, setting, name):
        service = self.service.parts[HealthService]
        (problem,) = service.summary().problems
        self.assertIn(name, problem.message)
        self.assertTrue(service.ready())
        _, body = self.service.parts[ListenersService]._readiness_response(())
        self.assertIn(setting, str(body))
        self.assertNotIn(name, str(body))

    def assert_problem_ends(self):
        self.clock.pump([1] * (int(REPORT_S) + 2))
        self.assertEqual(self.service.parts[HealthService].current_problems(), [])

    def exceed_budget(self, **settings):
        self.start(user_budget={"bytes_per_hour_max": 1}, **settings)
        self.assertRaises(LimitExceeded, self.wait, self.connect_outside().publish("lobby", "hello"))

    def test_full_realm(self):
        self.start(store={"kind": "memory", "realm_bytes_max": 100_000})
        self.wait(self.connect(realm="acme").enqueue("jobs", b"x" * 95_000))
        self.assert_problem("store.realm_bytes_max", "acme")

    def test_full_provider(self):
        self.start(limits={"pending_pulls_max": 1})
        answer = Deferred()
        self.wait(self.connect(user="shop").register("slow", lambda call: answer))
        first = ensureDeferred(self.connect().call("slow"))
        self.assertRaises(LimitExceeded, self.wait, self.connect().call("slow"))
        self.assert_problem("limits.pending_pulls_max", "shop")
        answer.callback(None)
        self.wait(first)
        self.assert_problem_ends()

    def test_exceeded_budget(self):
        self.exceed_budget()
        self.assert_problem("user_budget", "192.0.2.1")
        self.assert_problem_ends()

    def test_exceeded_budget_hides_no_other_problem_from_the_log(self):
        self.exceed_budget(limits={"channels_max": 1})
        self.pass_time(2)
        lines = []
        self.patch(health.log, "observer", lambda event: lines.append(formatEvent(event)))
        self.wait(self.connect().subscribe("room"))
        self.pass_time(2)
        self.assertIn("limits.channels_max", str(lines))

    def test_largest_channels_are_logged_once_they_are_known(self):
        self.start()
        owners = []
        self.patch(
            StorageService, "problems", lambda service: [space_problem("it is filling up", "enlarge it", owners)]
        )
        self.pass_time(2)
        lines = []
        self.patch(health.log, "observer", lambda event: lines.append(formatEvent(event)))
        for size in (1 << 20, 2 << 20):
            owners[:] = [Owner(size, "channel", "default", "flood")]
            self.pass_time(2)
        [line] = lines
        self.assertIn("the channel 'flood' in realm 'default' (1.0 MiB)", line)

    def test_plugin_client_has_no_budget(self):
        self.exceed_budget()
        self.assertEqual(self.wait(self.connect(user="ann").publish("lobby", "hello")).offset, 1)


class DocumentTests(InProcessCase):
    def put(self, client, number):
        self.wait(client.call("$config.put", {"name": f"a{number}", "text": "x" * 65_000, "format": "text"}))

    def test_readiness_check_does_not_name_the_realm(self):
        self.start(limits={"realm_documents_percent": 100})
        client = self.connect(realm="acme")
        for number in range(480):
            self.put(client, number)

        (problem,) = self.service.parts[HealthService].summary().problems
        self.assertIn("realm 'acme'", problem.message)
        _, body = self.service.parts[ListenersService]._readiness_response(())
        self.assertEqual([each["kind"] for each in body["problems"]], ["capacity"])
        self.assertNotIn("acme", str(body))

    def test_reload_changes_the_share(self):
        self.start()
        client = self.connect(realm="acme")
        for number in range(6):
            self.put(client, number)
        self.reload(limits={"realm_documents_percent": 1})
        self.assertRaises(Full, self.put, client, 6)
