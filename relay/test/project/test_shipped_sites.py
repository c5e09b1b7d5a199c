"""Takes every configuration that relay's commands generate through a site's life."""

import re
import sys
import urllib.request

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.new import TEMPLATES
from relay.test.support.paths import PACKAGE, ROOT
from relay.test.support.requirements import require
from relay.test.support.shipped import recipes
from relay.test.support.shipped.lifecycle import Coverage, SiteCase
from relay.test.support.shipped.site import run

covers = Coverage()


class GeneratedSiteTests(SiteCase):
    @covers("relay/cli/new.py")
    def test_new(self):
        recipes.new_project(self.site)
        self.live(is_new=True)

        # The node has pages of its own, which must not hide any of the project's.
        [node] = self.site.nodes
        for name in TEMPLATES:
            if name.startswith("public/"):
                url = f"http://127.0.0.1:{node.port_of('http')}/{name.removeprefix('public/')}"
                with urllib.request.urlopen(url, timeout=60) as response:
                    self.assertEqual(response.read(), (node.folder / name).read_bytes(), name)

    def test_tests_of_a_new_project_pass_without_a_warning(self):
        recipes.new_project(self.site)
        one_test = "test_chat.ChatTests.test_message_is_published_with_its_author"
        for command in (["twisted.trial", one_test], ["pytest"]):
            output = run([sys.executable, "-m", *command], self.site.directory / "shop", {})
            self.assertRegex(output, r"successes=1|\d passed")
            self.assertNotIn("Warning", output)

    @covers("relay/cli/init.py", "relay/cli/_config_generator.py")
    def test_init(self):
        recipes.init(self.site)
        self.live(is_new=True)

    def test_init_on_redis(self):
        recipes.init_on_redis(self.site)
        self.live(is_new=True)

    @covers("relay/cli/_demo/cluster.py")  # The demo's temporary file has the same sections.
    def test_init_of_local_nodes(self):
        recipes.init(self.site, "--nodes 3")
        self.live(is_new=True)

    def test_init_of_hosts(self):
        recipes.init(self.site, "--host relay1 --host relay2 --host relay3")
        self.live(is_new=True)

    @covers("relay/cli/raft_init.py")
    def test_cluster_init(self):
        recipes.cluster_init(self.site)
        self.live()

    @covers("relay/cli/production/nodes.py")
    def test_production(self):
        recipes.production(self.site)
        self.live(is_new=True)


class CoverageTests(SynchronousTestCase):
    def test_every_generator_has_a_test(self):
        require("checkout")
        generator_call = re.compile(r"(node|project)_sections\(|def configure_nodes")
        paths = [path for path in PACKAGE.glob("cli/**/*.py") if generator_call.search(path.read_text("utf-8"))]
        self.assertEqual({path.relative_to(ROOT).as_posix() for path in paths}, covers.files)
