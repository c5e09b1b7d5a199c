"""Every limit in the schema is reached by the test of neighbours, or is exempt from it for a stated reason."""

import tomllib
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.access.settings import all_settings
from relay.test.support.neighbours.holdings import HOLDINGS
from relay.test.support.neighbours.one_realm import USER_HOLDINGS
from relay.test.support.paths import TESTS

EXEMPTIONS = tomllib.loads((TESTS / "data" / "neighbour_limits.toml").read_text())["exempt"]
ADVICE = (
    "if one client can reach the limit, add a holding to relay/test/support/neighbours/holdings.py; otherwise give the "
    "reason in relay/test/data/neighbour_limits.toml"
)


def limits_in_schema():
    return {name for name in all_settings() if "_max" in name or name.endswith("_percent")}


def known_limits():
    held = [limit for holding in (*HOLDINGS, *USER_HOLDINGS) for limit in holding.limits.split()]
    exempt = [
        f"{section}.{name}"
        for exemption in EXEMPTIONS
        for section, names in exemption.items()
        if section != "reason"
        for name in names.split()
    ]
    return held + exempt


class LimitTests(SynchronousTestCase):
    def test_every_limit_is_reached_or_exempt(self):
        self.assertEqual(sorted(limits_in_schema().difference(known_limits())), [], ADVICE)

    def test_known_limits_exist(self):
        self.assertEqual(sorted(set(known_limits()) - limits_in_schema()), [])

    def test_each_limit_is_listed_once(self):
        self.assertEqual([name for name, count in Counter(known_limits()).items() if count > 1], [])

    def test_exemptions_have_a_reason(self):
        self.assertEqual([each for each in EXEMPTIONS if not each.get("reason")], [])
