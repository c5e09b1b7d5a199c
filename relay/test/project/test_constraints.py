"""``constraints.txt`` agrees with ``pyproject.toml`` on every supported Python."""

import re
from itertools import chain, product

from packaging.utils import canonicalize_name
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require
from relay.test.tools.dependencies import (
    applicable,
    pinned_versions,
    read_constraints,
    read_project,
    remove_upper_bound,
)


class ConstraintsTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")

    def test_every_dependency_is_pinned_within_its_bounds(self):
        project = read_project()
        declared = list(chain(project["dependencies"], *project["optional-dependencies"].values()))
        pythons = re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))
        self.assertNotEqual(pythons, [])

        for python, platform in product(pythons, ("linux", "darwin", "win32")):
            environment = {"python_version": python, "python_full_version": f"{python}.0", "sys_platform": platform}
            versions = pinned_versions(environment)
            for requirement in applicable(declared, environment):
                pinned = versions.get(canonicalize_name(requirement.name))
                message = f"no pin satisfies {requirement} for Python {python} on {platform}; run bin/constraints"
                self.assertTrue(pinned and pinned in requirement.specifier, message)

    def test_file_has_only_exact_versions(self):
        """pip refuses extras in constraints, and an index or a URL would work only where the file was generated."""
        for line in read_constraints():
            self.assertRegex(line, r"^[a-z0-9-]+==[\w.]+( ; [^/]+)?$")


class UpperBoundTests(SynchronousTestCase):
    def test_only_the_upper_bound_is_removed(self):
        unbounded = remove_upper_bound('twisted[tls]>=26.10,<27; python_version < "3.14"')
        self.assertEqual(unbounded, 'twisted[tls]>=26.10; python_version < "3.14"')

    def test_exact_version_stays(self):
        self.assertEqual(remove_upper_bound("ruff==0.17.8"), "ruff==0.17.8")
