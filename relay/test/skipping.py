"""Skips a test module that cannot be imported in this installation, instead of letting it fail.

The tests are installed with relay, so they may run without the ``test`` extra or without the repository. Trial reports
any exception during an import as an error. This import hook gives such a module one skipped test with the reason.

A test package can list requirements that all of its modules have in ``REQUIRES``; see ``support.requirements``.
"""

import sys
from importlib.machinery import PathFinder, SourceFileLoader
from unittest import SkipTest, TestCase


class SkippingFinder:
    """Has relay's test modules loaded by ``SkippingLoader``."""

    def find_spec(self, name, path=None, target=None):
        if not (name.startswith("relay.test.") and name.rpartition(".")[2].startswith("test_")):
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None:
            spec.loader = SkippingLoader(name, spec.origin)
        return spec


class SkippingLoader(SourceFileLoader):
    def exec_module(self, module):
        from relay.test.support.requirements import require

        try:
            for requirement in _package_requirements(module.__name__):
                require(requirement)
            super().exec_module(module)
        except SkipTest as skip:
            _replace_tests(module, str(skip))
        except ModuleNotFoundError as error:
            package = (error.name or "relay").partition(".")[0]
            if package == "relay":
                raise
            _replace_tests(module, f"needs the Python package {package}: pip install '.[test]'")


def _package_requirements(module_name):
    while "." in module_name:
        module_name = module_name.rpartition(".")[0]
        yield from getattr(sys.modules[module_name], "REQUIRES", ())


def _replace_tests(module, reason):
    """Replace the contents of a partly imported module with one test that is skipped for ``reason``."""

    def test_module(self):
        raise SkipTest(reason)

    for name in list(vars(module)):
        if not name.startswith("__"):
            delattr(module, name)
    module.SkippedTests = type("SkippedTests", (TestCase,), {"__module__": module.__name__, "test_module": test_module})
