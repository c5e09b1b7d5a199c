"""Takes the configuration of every example, and that of the clone, through a site's life."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import EXAMPLES, ROOT
from relay.test.support.requirements import require
from relay.test.support.shipped import recipes
from relay.test.support.shipped.lifecycle import Coverage, SiteCase, configuration_files

OTHER_PROGRAMS_FILES = {
    "docs/examples/fleet/registry/pump-1.json",
    "docs/examples/fleet/registry/pump-2.json",
}

covers = Coverage()


def example(*names, recipe=recipes.files, **options):
    """Return the test of an example, with one node for each file."""
    paths = [f"docs/examples/{name}" for name in names]

    @covers(*paths)
    def test(self):
        recipe(self.site, *paths, **options)
        self.live()

    return test


class ExampleTests(SiteCase):
    test_arena = example("arena/relay.yaml")
    test_call_log = example("call-log/relay.yaml")
    test_chat = example("chat/relay.yaml")
    test_cloud_logs = example("cloud-logs/relay.yaml")
    test_cluster = example("cluster/n1.yaml", "cluster/n2.yaml", "cluster/n3.yaml")
    test_django = example("django/relay.yaml")
    test_export = example("export/relay.yaml")
    test_fleet = example("fleet/relay.yaml", password="fleet-demo")
    test_greenhouse = example("greenhouse/relay.yaml")
    test_nat = example("nat.yaml")
    test_public_node = example("relay.yaml", password="correct horse")
    test_redis = example("redis/n1.yaml", "redis/n2.yaml", recipe=recipes.redis_example)
    test_wamp = example("wamp/relay.yaml")

    @covers("relay.yaml")
    def test_file_of_the_clone(self):
        recipes.files(self.site, "relay.yaml")
        self.live()


class CoverageTests(SynchronousTestCase):
    def test_every_file_has_a_test(self):
        require("checkout")
        shipped = configuration_files([*ROOT.glob("relay.*"), *EXAMPLES.rglob("*")])
        self.assertEqual(shipped - OTHER_PROGRAMS_FILES, covers.files)
