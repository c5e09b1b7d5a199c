"""Declares what ``pyproject.toml`` cannot: the plugin in Twisted's namespace, the compiled modules and the manual."""

import runpy
import shutil
import sys
from pathlib import Path

from setuptools import Distribution, find_packages, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

PYTHON_MIN = (3, 14)

# With constraints.txt, pip would report conflicting dependencies instead of the unmet ``requires-python``.
if sys.version_info < PYTHON_MIN:
    found, needed = ("{}.{}".format(*each) for each in (sys.version_info, PYTHON_MIN))
    sys.exit(
        f"relay needs Python {needed} or newer, but this environment has {found}. Create one with a newer Python; "
        'for an existing site, see "Changing the version of Python" in docs/deployment/upgrading.md.'
    )

sys.path.insert(0, str(Path("build_support").absolute()))
import relay_mypyc  # noqa: E402


class BuildWithManual(build_py):
    """Adds the pages that ``relay docs`` prints. An editable installation reads them from the checkout."""

    def run(self) -> None:
        if self.editable_mode:
            super().run()
            return
        package = Path(self.build_lib, "relay")
        if package.exists():
            shutil.rmtree(package)  # An earlier build may have left libraries, or files that have since been deleted.
        super().run()
        manual = runpy.run_path("relay/cli/manual.py")
        target = package / manual["DIRECTORY_IN_WHEEL"]
        for page in manual["page_files"](Path()):
            (target / page).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(page, target / page)


class BuildWithMypyc(build_ext):
    """Adds the compiled modules."""

    def run(self) -> None:
        if self.inplace:
            sys.exit("relay is never compiled in place, where libraries would hide later edits; use bin/compile")
        try:
            relay_mypyc.build(Path(self.build_lib), Path(self.build_temp))
        except relay_mypyc.CompileError as error:
            relay_mypyc.give_up(error)


class CompiledDistribution(Distribution):
    """Makes the wheel specific to the platform if it is compiled, and has ``build_ext`` run."""

    def has_ext_modules(self) -> bool:
        return "bdist_wheel" in self.commands and relay_mypyc.should_compile()


setup(
    distclass=CompiledDistribution,
    cmdclass={"build_py": BuildWithManual, "build_ext": BuildWithMypyc},
    # With package_dir set, an editable install adds this directory to sys.path instead of using an import hook.
    # ``twisted.plugin`` needs that to find ``twisted/plugins/relay_plugin.py`` in a checkout.
    package_dir={"": "."},
    packages=[*find_packages(include=["relay", "relay.*"]), "twisted.plugins"],
)
