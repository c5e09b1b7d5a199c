"""A node reports the limits that all realms share when they are nearly reached. See also ``test_neighbours``."""

from relay.errors import Full
from relay.node.health import HealthService
from relay.node.listeners import ListenersService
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

    def test_jobs_in_memory(self):
        self.start(store={"kind": "memory", "memory_bytes_max": 100_000})
        self.wait(self.connect().enqueue("jobs", b"x" * 95_000))
        (problem,) = self.problems()
        self.assertIn("store.memory_bytes_max", problem)


class DocumentTests(InProcessCase):
    def put(self, client, number):
        self.wait(client.call("$config.put", {"name": f"a{number}", "text": "x" * 65_000, "format": "text"}))

    def test_readiness_check_does_not_name_the_realm(self):
        self.start()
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
