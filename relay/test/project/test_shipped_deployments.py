"""Takes every configuration in ``deploy/`` through a site's life."""

import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import DEPLOY
from relay.test.support.requirements import require
from relay.test.support.shipped import recipes
from relay.test.support.shipped.lifecycle import Coverage, SiteCase, configuration_files

OTHER_PROGRAMS_FILES = {
    "deploy/helm/relay/Chart.yaml",
    "deploy/monitoring/alerts.yaml",
    "deploy/monitoring/grafana.json",
    "deploy/monitoring/prometheus.yaml",
    "deploy/helm/relay/values.schema.json",
}

covers = Coverage()


class DeploymentTests(SiteCase):
    @covers("deploy/systemd/relay.service")
    def test_systemd(self):
        recipes.systemd(self.site)
        self.live(is_new=True)

    @covers("deploy/systemd/relay-expose.service")
    def test_systemd_accepts_the_unit_for_tunnels(self):
        """``test_unattended`` runs the unit's command."""
        unit = self.site.directory / "relay-expose.service"
        text = (DEPLOY / "systemd" / unit.name).read_text()
        unit.write_text(text.replace("/opt/relay/bin/relay", sys.executable))
        result = subprocess.run([require("systemd-analyze"), "verify", unit], capture_output=True, text=True)
        complaints = [line for line in result.stderr.splitlines() if unit.name in line]
        self.assertEqual((result.returncode, complaints), (0, []))

    @covers("deploy/docker/relay.yaml")
    def test_image(self):
        recipes.image(self.site)
        self.live(is_new=True)

    @covers("deploy/docker/compose.yaml")
    def test_compose(self):
        recipes.compose(self.site, "deploy/docker/compose.yaml")
        self.live(is_new=True)

    @covers("deploy/docker/compose.redis.yaml")
    def test_compose_on_redis(self):
        recipes.compose(self.site, "deploy/docker/compose.redis.yaml")
        self.live(is_new=True)

    @covers("deploy/docker/compose.cluster.yaml")
    def test_compose_cluster(self):
        recipes.compose(self.site, "deploy/docker/compose.cluster.yaml")
        self.live(is_new=True)

    @covers("deploy/helm/relay/values.yaml")
    def test_chart(self):
        recipes.chart(self.site, replicas=3)
        self.live(is_new=True)

    def test_chart_on_redis(self):
        recipes.chart(self.site, replicas=2, on_redis=True)
        self.live(is_new=True)

    def test_chart_with_one_pod(self):
        recipes.chart(self.site, replicas=1)
        self.live(is_new=True)


class CoverageTests(SynchronousTestCase):
    def test_every_file_has_a_test(self):
        require("checkout")
        self.assertEqual(configuration_files(DEPLOY.rglob("*")) - OTHER_PROGRAMS_FILES, covers.files)
