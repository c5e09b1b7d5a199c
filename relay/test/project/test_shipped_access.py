"""Checks the access settings of the configurations in the repository and the manual."""

from pathlib import Path

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.loader.load import review
from relay.node.checks.guards.report import guard_problems, guard_warnings
from relay.node.checks.guests import check_guests
from relay.node.checks.published_directories import check_published_directories
from relay.test.support.doc_samples import pages, samples
from relay.test.support.paths import DEPLOY, EXAMPLES, ROOT


def shipped_configurations():
    """Yield the place and the settings of each configuration."""
    files = [
        ROOT / "relay.yaml",
        DEPLOY / "docker" / "relay.yaml",
        *EXAMPLES.glob("*.yaml"),
        *EXAMPLES.glob("*/*.yaml"),
    ]
    for path in files:
        yield str(path), yaml.safe_load(path.read_text("utf-8"))
    yield "the chart", yaml.safe_load((DEPLOY / "helm" / "relay" / "values.yaml").read_text("utf-8"))["config"]
    for page in pages():
        for sample in samples(page):
            settings = yaml.safe_load(sample.code) if sample.language == "yaml" else None
            if isinstance(settings, dict) and settings.keys() <= set(Config.__struct_fields__):
                yield sample.place, settings


class ShippedAccessTests(SynchronousTestCase):
    if not DEPLOY.is_dir():
        skip = "needs the repository"

    def test_no_configuration_gets_a_warning(self):
        path = Path(self.mktemp() + ".yaml")
        warnings = []
        for place, settings in shipped_configurations():
            for index, key in enumerate(settings.get("api", {}).get("keys", ())):
                key["hash"] = f"sha256${index:064}"  # The real ones are filled in at installation.
            path.write_text(yaml.safe_dump(settings))
            config, *_ = review(str(path), {})
            checks = (guard_warnings, guard_problems, check_guests, check_published_directories)
            warnings += [f"{place}: {text}" for check in checks for text in check(config)]
        self.assertEqual(warnings, [])

    def test_every_order_reaches_passwords(self):
        for place, settings in shipped_configurations():
            self.assertIn("static", settings.get("auth", {}).get("order", ["static"]), place)
