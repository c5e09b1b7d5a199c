"""Turns off Hypothesis's time limits for all tests and campaigns, because a busy machine would exceed them.

A test's ``settings`` copy the active profile when they are created, so the profile must be loaded before any test is
defined. But Hypothesis is optional and slow to import, and nodes import this package for their test plugins. An import
hook therefore loads the profile when Hypothesis is first imported.
"""

import sys
from importlib.machinery import PathFinder, SourceFileLoader


def install():
    """Load the profile now if Hypothesis has been imported, and otherwise as soon as it is."""
    if sys.modules.get("hypothesis") is not None:
        _load_profile()
    else:
        sys.meta_path.insert(0, _ProfileFinder())


def _load_profile():
    from hypothesis import HealthCheck, settings

    # The parent keeps whatever else is active, such as the profile that Hypothesis chooses in CI.
    settings.register_profile("relay", settings(), deadline=None, suppress_health_check=[HealthCheck.too_slow])
    settings.load_profile("relay")


class _ProfileFinder:
    def find_spec(self, name, path=None, target=None):
        if name != "hypothesis":
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None:
            spec.loader = _ProfileLoader(name, spec.origin)
        return spec


class _ProfileLoader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        _load_profile()
