"""Builds the source distribution and a wheel from it, and checks their contents and the installed package."""

from __future__ import annotations

import functools
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
import venv
import zipfile
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path

from packaging.requirements import Requirement
from selenium.common.exceptions import WebDriverException
from selenium.webdriver.support.wait import WebDriverWait
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.site import STATIC, fill_landing_page, shrink_script
from relay.backend import Backend
from relay.errors import RelayError
from relay.test.support import type_checkers
from relay.test.support.accessibility import violations
from relay.test.support.doc_samples import with_ports
from relay.test.support.installing import UNCOMPILED_BUILD, link_dependencies, project, scratch_directory
from relay.test.support.paths import ROOT
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import DESKTOP, PHONE, Tab
from relay.test.support.servers.demo import TIMEOUT_S, Demo
from relay.test.support.servers.node_process import NodeProcess, inherited
from relay.test.support.source_tree import imports, modules
from relay.testing import RelayServer
from relay.util import extras

DIRECTORIES = (".ci", ".github", "bench", "bin", "build_support", "clients", "deploy", "docs", "relay", "twisted")
FILES = (
    ".dockerignore",
    ".pre-commit-config.yaml",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "MANIFEST.in",
    "README.md",
    "SECURITY.md",
    "constraints.txt",
    "eslint.config.cjs",
    "mkdocs.yml",
    "pyproject.toml",
    "relay.yaml",
    "setup.py",
)
GENERATED = shutil.ignore_patterns(
    "__pycache__",
    "*.so",
    ".build",
    "dropin.cache",
    "node_modules",
    "relay-data",
    "twistd.log",
    "twistd.pid",
    "build",
    "dist",
    "*.egg-info",
    "secrets.env",
)
LEFTOVERS = (
    "bench/.build/load",
    "clients/python/build/lib/relay_messaging_client.pth",
    "deploy/docker/secrets.env",
    "docs/examples/wamp/node_modules/autobahn/index.js",
    "docs/examples/wamp/relay-data/relay.db",
    "relay/__pycache__/tap.cpython-311.pyc",
    "relay/wire/kinds.stale.so",
    "twisted/plugins/dropin.cache",
)
"""Examples of what builds, tests and nodes leave in a checkout. No distribution may contain them."""
LOOPBACK_IN_PROC = "0100007F"
SEND_AGAIN = """
document.querySelector("#unsent button")?.click();
return document.querySelectorAll("#unsent li").length;
"""


def run(*arguments: str, cwd: Path | None = None, **environment: str) -> None:
    """Run Python, and fail with its output if it does not succeed."""
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=300, env=os.environ | environment)
    assert done.returncode == 0, done.stdout + done.stderr


@functools.cache
def build_sdist() -> tuple[Path, frozenset[str]]:
    """Build from a copy of the checkout with ``LEFTOVERS`` added. Return the archive and the source files' paths."""
    source = scratch_directory()
    for name in DIRECTORIES:
        shutil.copytree(ROOT / name, source / name, ignore=GENERATED, symlinks=True)
    for name in FILES:
        shutil.copy(ROOT / name, source / name)
    files = frozenset(path.relative_to(source).as_posix() for path in source.rglob("*") if path.is_file())
    for name in LEFTOVERS:
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).touch()
    run("-c", "from setuptools import build_meta; build_meta.build_sdist('dist')", cwd=source)
    (sdist,) = source.glob("dist/*.tar.gz")
    return sdist, files


@functools.cache
def build_wheel() -> Path:
    """Build an uncompiled wheel from the source distribution, so that a file missing there is noticed."""
    directory = scratch_directory()
    options = ["--no-deps", "--no-build-isolation", "--no-cache-dir", f"--wheel-dir={directory}"]
    run("-m", "pip", "wheel", *options, str(build_sdist()[0]), **UNCOMPILED_BUILD)
    (wheel,) = directory.glob("*.whl")
    return wheel


def named_pages() -> set[str]:
    """Return the paths of the manual's pages in relay's messages, comments, templates and deployment files."""
    files = [name for name in build_sdist()[1] if re.match(r"relay/(?!test/)|relay\.yaml|deploy/|twisted/", name)]
    text = "\n".join((ROOT / name).read_text("utf-8", "replace") for name in files)
    return set(re.findall(r"\bdocs/(?!examples/)[\w/-]+\.(?:md|proto)\b", text))


class SourceDistributionTests(SynchronousTestCase):
    """The contents of the source distribution."""

    def test_sdist_has_all_sources_and_no_leftovers(self) -> None:
        """It has every source file, including tests, docs and scripts, and none of the leftovers."""
        sdist, sources = build_sdist()
        with tarfile.open(sdist) as archive:
            modes = {each.name.partition("/")[2]: each.mode for each in archive if not each.isdir()}
        metadata = {name for name in modes if name.startswith(("PKG-INFO", "setup.cfg", "relay_messaging.egg-info/"))}
        self.assertEqual((modes.keys() - metadata) ^ sources, set())
        self.assertTrue(modes["bin/test"] & 0o100, "bin/test is not executable")


class WheelTests(SynchronousTestCase):
    """The contents of the wheel, and the package that it installs."""

    def install(self) -> Path:
        """Install the wheel into a temporary directory, and return that directory."""
        target = Path(tempfile.mkdtemp(prefix="relay-wheel-"))
        self.addCleanup(shutil.rmtree, target)
        wheel = build_wheel()
        run("-m", "pip", "install", "--no-deps", "--no-compile", f"--target={target}", str(wheel))
        return target

    def test_wheel_has_the_package_and_the_manual_without_pictures(self) -> None:
        with zipfile.ZipFile(build_wheel()) as archive:
            shipped = {name for name in archive.namelist() if ".dist-info/" not in name}
        package = {name for name in build_sdist()[1] if name.startswith(("relay/", "twisted/"))}
        expected = {name for name in package if name.startswith("relay/test/") or not name.endswith((".c", ".h"))}
        expected -= {name for name in package if re.match(r"relay/client/browser/relay-(core-|positions)", name)}
        pages = [name for name in build_sdist()[1] if re.fullmatch(r"docs/(?!examples/).*\.md", name)]
        expected |= {f"relay/_manual/{name}" for name in (*pages, "docs/relay.proto", "CHANGELOG.md")}
        self.assertEqual(shipped ^ expected, set())

    def test_docs_prints_every_page_that_the_package_names(self) -> None:
        installed = self.install()
        names = sorted(named_pages())
        self.assertIn("docs/guides/plugins.md", names)
        program = "import sys; from relay.cli.main import run; sys.exit(max(run(['docs', n]) for n in sys.argv[1:]))"
        command = [sys.executable, "-X", "utf8", "-c", f"import relay; print(relay.__file__); {program}", *names]

        result = subprocess.run(command, cwd=installed, capture_output=True, encoding="utf-8", timeout=300)

        self.assertEqual((result.returncode, result.stderr), (0, ""))
        location, _, printed = result.stdout.partition("\n")
        self.assertEqual(Path(location), installed / "relay" / "__init__.py")
        self.assertEqual([name for name in names if (ROOT / name).read_text("utf-8") not in printed], [])

    def test_installed_tests_run_or_skip_with_the_reason(self) -> None:
        installed = self.install()
        without_hypothesis = (
            "import sys; sys.modules['hypothesis'] = None; from twisted.scripts.trial import run; run()"
        )
        command = [sys.executable, "-c", without_hypothesis, "relay.test.unit.util", "relay.test.project"]

        result = subprocess.run(command, cwd=installed, capture_output=True, text=True, timeout=300)

        self.assertRegex(result.stdout, r"PASSED \(skips=\d+, successes=\d+\)")
        self.assertIn("needs relay's repository", result.stdout)
        self.assertIn("needs the Python package hypothesis", result.stdout)

    def test_uncompiled_installation_says_so(self) -> None:
        command = [sys.executable, "-m", "relay", "--version"]
        output = subprocess.check_output(command, cwd=self.install(), text=True, timeout=60)
        self.assertEqual(output, f"relay {project(ROOT)['version']} (not compiled)\n")

    def test_pages(self) -> None:
        """The browser's modules and the page come from the installed package, byte for byte as in the sources."""
        installed = self.install()
        node = NodeProcess()
        self.addCleanup(node.close)
        node.environment["PYTHONPATH"] = str(installed)
        where = subprocess.check_output(
            [sys.executable, "-c", "import relay; print(relay.__file__)"],
            cwd=node.folder,
            env=os.environ | node.environment,
            text=True,
        )
        self.assertEqual(Path(where.strip()), installed / "relay" / "__init__.py")
        node.start()
        for path, (file, content_type) in STATIC.items():
            with urllib.request.urlopen(node.page + path, timeout=10) as answer:
                self.assertEqual(answer.headers["content-type"], content_type)
                content = (ROOT / "relay" / file).read_bytes()
                if path.startswith(("console/", "relay")) and path.endswith(".js"):
                    content = shrink_script(content)
                elif path == "":
                    content = fill_landing_page(content, has_passwords=False)
                self.assertEqual(answer.read(), content, path)


@functools.cache
def type_errors() -> dict[str, list[tuple[str, int, str]]]:
    """Check the samples and ``USAGE`` against the installed wheel. Return the errors of each checker."""
    environment = scratch_directory()
    venv.create(environment, symlinks=True)
    python = environment / "bin" / "python"
    run("-m", "pip", "--python", str(python), "install", "--no-deps", "--no-compile", str(build_wheel()))
    # The environment lacks mypy-zope, and thus its stubs.
    requirements = [*project(ROOT)["dependencies"], *type_checkers.LIBRARIES_OF_SAMPLES]
    packages = next(environment.glob("lib/*/site-packages"))
    shutil.rmtree(packages / "twisted")  # It has only relay's twistd plugin, and is in the way of the link.
    link_dependencies(requirements, packages)
    (packages / "asyncpg-stubs").mkdir()
    (packages / "asyncpg-stubs" / "__init__.pyi").write_text(type_checkers.ASYNCPG_STUB)

    samples = scratch_directory()
    shutil.copy(type_checkers.USAGE, samples / "usage.py")
    shutil.copy(ROOT / "relay/cli/project_template/chat.py.txt", samples / "new_project.py")
    names = type_checkers.copy_samples(samples)
    assert {"usage.py", "new_project.py", "fleet.py", "app/worker.py"} < set(names) and any(
        "guides_plugins" in name for name in names
    )
    with ThreadPoolExecutor() as pool:
        mypy = pool.submit(type_checkers.mypy_errors, samples, names, python)
        pyright = pool.submit(type_checkers.pyright_errors, samples, names, python)
        return {"mypy": mypy.result(), "pyright": pyright.result()}


class TypeCheckingTests(SynchronousTestCase):
    """Plain mypy and pyright, in strict mode, on programs that use the installed wheel."""

    def setUp(self):
        require("npm")

    def test_samples_have_no_errors(self):
        for checker, errors in type_errors().items():
            self.assertEqual([error for error in errors if error[0] != "usage.py"], [], checker)

    def test_exactly_the_mistakes_are_reported(self):
        mistakes = type_checkers.marked_mistakes(type_checkers.USAGE)
        for checker, errors in type_errors().items():
            self.assertEqual({line for file, line, _ in errors if file == "usage.py"}, mistakes, (checker, errors))


class ZopePluginTests(SynchronousTestCase):
    def test_interfaces_are_zope_interfaces_for_mypy_zope(self):
        directory = scratch_directory()
        shutil.copy(type_checkers.ZOPE_USAGE, directory / "usage.py")
        (directory / "mypy.ini").write_text(f"[mypy]\nplugins = mypy_zope:plugin\nmypy_path = {ROOT}\n")

        errors = type_checkers.mypy_errors(directory, ["usage.py"], sys.executable, "mypy.ini")

        mistakes = type_checkers.marked_mistakes(type_checkers.ZOPE_USAGE)
        self.assertEqual({line for _, line, _ in errors}, mistakes, errors)


def install_in_environment(user=None):
    """Create a virtual environment that belongs to ``user``, and return its ``relay`` command."""
    directory = scratch_directory()
    # Any links on the way to this interpreter may lead through a directory that the user cannot enter.
    subprocess.run([os.path.realpath(sys.executable), "-m", "venv", "--without-pip", directory], check=True)
    options = ["--no-deps", "--no-compile", str(build_wheel())]
    run("-m", "pip", "--python", str(directory / "bin" / "python"), "install", *options)

    # The dependencies are copied, because the user may not be allowed to read the checkout.
    links = scratch_directory()
    link_dependencies(project(ROOT)["dependencies"], links)
    shutil.copytree(links, next(directory.glob("lib/*/site-packages")), dirs_exist_ok=True)
    if user is not None:
        subprocess.run(["chown", "-hR", user.pw_name, str(directory)], check=True)
    return directory / "bin" / "relay"


class NewProjectTests(SynchronousTestCase):
    """Runs the commands that ``relay new`` prints, from the installed wheel. Only the ports are changed."""

    def setUp(self):
        require("npm", "chromium")
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.tab = Tab()
        self.addCleanup(self.tab.close)
        programs = install_in_environment().parent
        # The dependencies were copied without their scripts.
        (programs / "twistd").write_text(f"#!{programs}/python\nfrom twisted.scripts.twistd import run\nrun()\n")
        (programs / "twistd").chmod(0o755)
        self.environment = inherited() | {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": ""}

    def shell(self, *commands):
        options = {"cwd": self.node.folder, "env": self.environment, "capture_output": True, "text": True}
        result = subprocess.run(["sh", "-ec", "\n".join(commands)], timeout=300, **options)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result

    def wait_for(self, css):
        # The page reloads itself after a login, which can interrupt a query.
        wait = WebDriverWait(self.tab.driver, 60, poll_frequency=0.05, ignored_exceptions=[WebDriverException])
        return wait.until(lambda _: self.tab.one(css), css)

    def submit(self, form, text):
        self.wait_for(f"#{form}:not([hidden])")
        self.tab.one(f"#{form} input").send_keys(f"{text}\n")

    def assert_shows(self, css, *expected):
        wait_until(lambda: self.tab.texts(css) == list(expected), lambda: repr(self.tab.texts("body")), timeout_s=60)

    def assert_accessible(self):
        for size, theme in ((DESKTOP, "light"), (PHONE, "dark")):
            self.tab.resize(*size)
            self.tab.prefer_theme(theme)
            self.assertEqual(violations(self.tab), [])
            self.assertFalse(self.tab.scrolls_sideways())

    def test_printed_commands_lead_to_passing_tests_and_two_users_chatting(self):
        """The steps share one test, because installing the wheel for each would be slow."""
        driver = self.tab.driver
        printed = self.shell("relay new 'my shop'").stdout.partition("Next, run:")[2]
        enter, start, link, create_link, test, install = re.findall(r"^  (.*)", printed, re.MULTILINE)
        file = self.node.folder / "my shop" / "relay.yaml"
        file.write_text(with_ports(file.read_text(), self.node))
        self.assertIn("Ran 4 tests", self.shell(enter, test).stderr)
        self.node.launch(["sh", "-c", f"{enter}; exec {start}"], self.node.ready, self.environment)

        # A wrong token is explained. The link then works in the same tab, and leaves no token in the address.
        driver.get(self.node.page)
        self.submit("login", link.partition("#token=")[2][:-4] + "AAAA")
        self.assertIn("signature", self.wait_for("[role=alert]:not(:empty)").text)
        self.assert_accessible()
        driver.get(link.replace("http://127.0.0.1:8080/", self.node.page))
        self.submit("say", "<b>hello</b>")
        self.assert_shows("#messages p", "<b>hello</b>")
        self.assertEqual(driver.current_url, self.node.page)
        anns_tab = driver.current_window_handle

        # A second user sees the history, and who is online.
        driver.switch_to.new_window("window")
        bobs_tab = driver.current_window_handle
        driver.get(self.shell(enter, create_link).stdout.strip())
        self.submit("say", "hi")
        self.assert_shows("#messages b", "ann", "bob")
        self.assert_shows("#online li", "ann", "bob")
        self.assert_accessible()

        # Only Autobahn's page needs npm, and it says so.
        driver.get(self.tab.one("nav a:not([aria-current])").get_property("href"))
        self.assert_shows("[role=status]", f"This page needs Autobahn. Run: {install}")
        self.shell(enter, install)
        driver.refresh()
        self.submit("say", "over WAMP")
        for tab in (anns_tab, bobs_tab):
            driver.switch_to.window(tab)
            self.assert_shows("#messages p", "<b>hello</b>", "hi", "over WAMP")
            self.assert_shows("#online li", "ann", "bob")
        self.assert_accessible()

        # Both pages survive a restart without a reload, and neither loses nor repeats what was typed meanwhile.
        self.assertEqual(self.node.stop(), 0)
        self.assertIn(f"your page    {self.node.page}", self.node.log)
        typed = []
        for user, tab in (("ann", anns_tab), ("bob", bobs_tab)):
            driver.switch_to.window(tab)
            self.assert_shows("[role=status]", "Reconnecting…")
            texts = [f"{user} waits", f"{user} still waits"]
            for text in texts:
                self.submit("say", text)
            self.assert_shows("#unsent q", *texts)
            typed += texts
        self.assert_accessible()
        start = "twistd --nodaemon relay --config=relay.yaml"
        self.node.launch(["sh", "-c", f"{enter}; exec {start}"], self.node.ready, self.environment)
        for user, tab in (("ann", anns_tab), ("bob", bobs_tab)):
            driver.switch_to.window(tab)
            self.assert_shows("[role=status]", f"Logged in as {user}")
            wait_until(lambda: not driver.execute_script(SEND_AGAIN), "the messages to be sent", timeout_s=60)
            self.submit("say", f"{user} is back")
            self.assert_shows("#messages li:last-child p", f"{user} is back")
            self.assert_shows("#online li", "ann", "bob")
        for tab in (anns_tab, bobs_tab):
            driver.switch_to.window(tab)
            self.assert_shows("#messages li:last-child p", "bob is back")
            self.assertEqual(sorted(text for text in self.tab.texts("#messages p") if "waits" in text), sorted(typed))
        self.assertEqual([complaint for complaint in self.tab.complaints() if "Uncaught" in complaint], [])


class DemoTests(SynchronousTestCase):
    """``relay demo`` from the installed wheel, for a user without privileges."""

    def setUp(self):
        require("procfs", "chromium", "unprivileged-python")
        self.user = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        self.demo = Demo([install_in_environment(self.user)], self.user)
        self.addCleanup(self.demo.close)
        self.tab = Tab()
        self.addCleanup(self.tab.close)

    def eventually(self, condition, what):
        """Wait for ``condition``. A request can fail at any time on a busy machine, where elections are frequent."""
        errors = [None]

        def attempt():
            try:
                return condition()
            except (RelayError, OSError, HTTPException) as error:
                errors.append(error)
                return False

        return wait_until(attempt, lambda: f"{what}; last error: {errors[-1]!r}", timeout_s=TIMEOUT_S, interval_s=0.2)

    def assert_page_shows(self, page, css, *expected):
        def texts():
            return sorted(text.strip() for text in self.tab.texts(css))

        self.tab.driver.execute_script("location.hash = arguments[0]", f"#/{page}")
        wait_until(lambda: texts() == sorted(expected), lambda: f"{expected}, not {texts()}", interval_s=0.1)

    def assert_everything_works(self):
        self.assert_page_shows("cluster", ".topology .role", "leader", "voter", "voter")
        self.assert_page_shows("cluster", ".topology .link.up", "", "", "")
        error = "NotFound: there is no customer 'anne'; the customers are: ann"
        self.assert_page_shows("queues/invoices", ".jobs .reason", error)
        self.assert_page_shows("network", "[data-part=conversations] tbody :is(th, .state)", "ann and bob", "direct")
        self.assert_page_shows("network", "[data-part=tunnels] :is(.state, [data-title=Owner])", "laptop", "up")

        def tunneled_page():
            with urllib.request.urlopen(self.demo.printed(r"curl (http://\S+/)\n")[1], timeout=10) as response:
                return response.read()

        self.eventually(lambda: b"other end of the tunnel" in tunneled_page(), "the page behind the tunnel")
        url, key = self.demo.console_link().split("/console#")
        with Backend(url, api_key=key) as backend:
            self.eventually(lambda: "celsius" in str(backend.request("call", name="greenhouse.latest")), "a reading")

    def test_tour(self):
        """The steps share one test, because starting a cluster for each would be slow."""
        demo = self.demo
        self.tab.driver.get(demo.console_link())
        self.tab.wait(lambda: self.tab.texts("h1") == ["Overview"], TIMEOUT_S)
        # The heading depends on whether the demo's faulty job has run yet.
        self.tab.wait(lambda: self.tab.texts(".attention ul") == [""], TIMEOUT_S)
        self.assert_everything_works()
        self.assertEqual(demo.bound_addresses(), {LOOPBACK_IN_PROC})
        self.assertNotIn(0, {process.stat().st_uid for process in demo.processes()})
        logs = [log.read_text() for log in demo.home.glob("*/n?.log")]
        self.assertEqual(["Address already in use" in log for log in logs], [False] * 3)

        before = set(demo.processes())
        demo.press_enter()
        killed = demo.printed(r"Killed node (\d)")[1]
        self.assertNotEqual(demo.printed(r"Node (\d) took over after")[1], killed)
        demo.printed(f"Node {killed} is back")
        self.assertEqual(len(before - set(demo.processes())), 1)
        acknowledged, received = demo.printed(r"Orders: ([1-9]\d*) acknowledged, (\d+) received").groups()
        self.assertEqual(received, acknowledged)
        self.assert_everything_works()

        self.assertEqual(demo.interrupt(), 0, demo.output)
        self.assertEqual((demo.processes(), list(demo.home.iterdir())), ([], []))
        demo.printed("Stopped the nodes")


@functools.cache
def build_client_wheel() -> Path:
    """Build the client's source distribution inside the main one, and a wheel from that without a compiler."""
    directory = scratch_directory()
    with tarfile.open(build_sdist()[0]) as archive:
        wanted = re.compile(r"[^/]+/(clients/python/|relay/(?!test/))")
        for member in archive:
            if member.isfile() and wanted.match(member.name):
                (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
                (directory / member.name).write_bytes(archive.extractfile(member).read())
    (project,) = directory.glob("*/clients/python")
    run("-c", "from setuptools import build_meta; build_meta.build_sdist('dist')", cwd=project)
    (sdist,) = project.glob("dist/*.tar.gz")
    options = ["--no-deps", "--no-build-isolation", "--no-cache-dir", f"--wheel-dir={directory}"]
    run("-m", "pip", "wheel", *options, str(sdist), CC="false")
    (wheel,) = directory.glob("*.whl")
    return wheel


CLIENT_PROGRAM = """
import asyncio, importlib.metadata, importlib.util, pkgutil, sys
import relay
from relay.backend import Backend
from relay.client import connect

assert not list(importlib.metadata.distributions(name="twisted")) and not importlib.util.find_spec("relay.node")
for module in pkgutil.walk_packages(relay.__path__, "relay."):
    try:
        importlib.import_module(module.name)
    except ModuleNotFoundError as error:
        optional = ("aiohttp", "aioquic", "aiortc", "celery", "channels", "opentelemetry", "pydantic_core")
        assert error.name in optional, (module.name, error)

async def main(http_url, api_key, secret, *urls):
    backend = Backend(http_url, api_key=api_key, secret=secret)
    for url in urls:
        async with await connect(url, token=backend.token("ann")) as client:
            news = await client.subscribe("news")
            backend.publish("news", {"over": url[:2]})
            print((await anext(news)).value)

asyncio.run(main(*sys.argv[1:]))
"""


class ClientDistributionTests(SynchronousTestCase):
    """``relay-messaging-client``, alone and next to the full distribution."""

    def environment(self) -> Path:
        """Create a virtual environment with the client and its dependencies, and return its interpreter."""
        directory = scratch_directory()
        venv.create(directory, symlinks=True)
        (site,) = directory.glob("lib/*/site-packages")
        link_dependencies(project(ROOT / "clients/python")["dependencies"], site)
        python = directory / "bin/python"
        self.pip(python, "install", "--no-deps", "--no-compile", str(build_client_wheel()))
        return python

    def pip(self, python: Path, *arguments: str) -> None:
        run("-m", "pip", "--python", str(python), "--disable-pip-version-check", *arguments, PYTHONPATH="")

    def output(self, python: Path, *arguments: str) -> str:
        done = subprocess.run([python, "-I", "-c", *arguments], capture_output=True, text=True, timeout=60)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def test_alone_and_with_the_server(self) -> None:
        """It works without Twisted. The full distribution takes precedence, and removing it leaves the client."""
        python = self.environment()
        where = "import relay.client.aio as aio; print(aio.__file__.partition('site-packages/')[2])"
        self.pip(python, "install", "--no-deps", "--no-compile", str(build_wheel()))
        self.assertEqual(self.output(python, where), "relay/client/aio.py\n")
        self.pip(python, "uninstall", "--yes", "relay-messaging")
        with RelayServer() as server:
            arguments = (server.http_url, server.api_key, server.secret, server.url, server.tcp_url)
            self.assertEqual(self.output(python, CLIENT_PROGRAM, *arguments), "{'over': 'ws'}\n{'over': 'tc'}\n")

    def test_shares_no_file_with_the_server(self) -> None:
        """Neither installing nor uninstalling one distribution can touch the other."""
        with zipfile.ZipFile(build_client_wheel()) as client, zipfile.ZipFile(build_wheel()) as server:
            self.assertEqual(set(client.namelist()) & set(server.namelist()), set())
        self.assertTrue(build_client_wheel().name.endswith("-py3-none-any.whl"))

    def test_has_every_module_that_it_imports(self) -> None:
        """This includes imports inside functions, which no other test may reach."""
        with zipfile.ZipFile(build_client_wheel()) as wheel:
            files = [name.partition("/")[2] for name in wheel.namelist() if name.endswith(".py")]
        shipped = {name.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for name in files}
        used = {each for name in shipped for each in imports(modules()[name]) if each in modules()}
        self.assertEqual(used - shipped, set())

    def test_metadata_matches_the_server(self) -> None:
        client, server = project(ROOT / "clients/python"), project(ROOT)
        for field in ("version", "requires-python", "license"):
            self.assertEqual(client[field], server[field])
        self.assertLessEqual(set(client["dependencies"]), set(server["dependencies"]))
        self.assertLessEqual(client["optional-dependencies"].items(), server["optional-dependencies"].items())


def read_metadata(wheel, name):
    with zipfile.ZipFile(wheel) as archive:
        [path] = [path for path in archive.namelist() if path.endswith(f".dist-info/{name}")]
        return archive.read(path).decode()


class IndexPageTests(SynchronousTestCase):
    """What a package index shows of each package."""

    def test_descriptions_have_an_example_and_no_relative_links(self):
        descriptions = {
            "twistd relay --config=relay.yaml": read_metadata(build_wheel(), "METADATA"),
            "from relay.client import connect": read_metadata(build_client_wheel(), "METADATA"),
            'from "relay-messaging"': (ROOT / "relay/client/browser/README.md").read_text("utf-8"),
        }
        for example, description in descriptions.items():
            self.assertIn(example, description)
            self.assertNotRegex(description, r"\]\((?!https://)")

    def test_each_package_has_the_licence(self):
        licence = (ROOT / "LICENSE").read_text("utf-8")
        for wheel in (build_wheel(), build_client_wheel()):
            self.assertEqual(read_metadata(wheel, "licenses/LICENSE"), licence)
        for directory in ("clients/go", "relay/client/browser"):
            self.assertEqual((ROOT / directory / "LICENSE").read_text("utf-8"), licence)


class VersionTests(SynchronousTestCase):
    def test_packages_and_changelog_have_the_same_version(self) -> None:
        version = project(ROOT)["version"]
        npm_version = re.sub(r"\.?(rc|dev)", r"-\1", version, count=1)
        self.assertIn(f'"version": "{npm_version}"', (ROOT / "relay/client/browser/package.json").read_text("utf-8"))
        self.assertIn(f'appVersion: "{version}"', (ROOT / "deploy/helm/relay/Chart.yaml").read_text("utf-8"))
        self.assertIn(f"\n## {version}\n", (ROOT / "CHANGELOG.md").read_text("utf-8"))


class OldPythonTests(SynchronousTestCase):
    def test_build_is_refused_with_the_step(self):
        require("checkout")
        code = "import runpy, setuptools, sys; sys.version_info = (3, 11, 2); runpy.run_path('setup.py')"
        result = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
        minimum = project(ROOT)["requires-python"].removeprefix(">=")
        self.assertEqual(result.returncode, 1)
        self.assertIn(f"relay needs Python {minimum} or newer, but this environment has 3.11.", result.stderr)
        self.assertIn("Changing the version of Python", result.stderr)


class InstallHintTests(SynchronousTestCase):
    """Until relay is published, its name on an index could belong to anyone."""

    def test_hint_names_the_libraries(self) -> None:
        for extra, libraries in project(ROOT)["optional-dependencies"].items():
            if extra != "test":
                command = shlex.split(extras.install_hint(extra).partition(": ")[2])
                self.assertEqual(command[:2], ["pip", "install"])
                self.assertEqual([*map(Requirement, command[2:])], [*map(Requirement, libraries)])

    def test_hint_without_metadata(self) -> None:
        self.patch(extras, "DISTRIBUTIONS", ("relay-is-not-installed",))
        self.assertIn("pip install '.[quic]' in relay's source directory", extras.install_hint("quic"))

    def test_no_installation_by_name(self) -> None:
        by_name = re.compile(r"""(?<!un)(install|add) ['"]?relay-messaging(?![^'"\n]* @ )""")
        files = [each.path for each in modules().values()]
        if "urls" not in project(ROOT):  # bin/set-address has not run.
            files += [ROOT / "README.md", ROOT / "docs/README.md", *(ROOT / "docs").glob("*/*.md")]
        self.assertEqual([str(file) for file in files if by_name.search(file.read_text())], [])
