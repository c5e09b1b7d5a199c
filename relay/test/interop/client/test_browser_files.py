"""The JavaScript client works for sites that copy only some of its files, or serve them from nodes of two versions."""

import re
import shutil
import subprocess
import tempfile
from collections import Counter
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import JS
from relay.test.support.releases import sources_of
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import WAIT_S, running
from relay.test.support.servers.npm import CLIENT

VERSION_0_8 = "ad32bd94e"
VERSION_1_0_RC1 = "31ce14d84"
IMPORT = re.compile(r'^(?:import|export|\})[^;"]*? from "\./(.+?)";|import\("\./(.+?)"\)', re.MULTILINE)


def files_of(commit):
    require("checkout")
    return {path.name: path for path in (sources_of(commit) / "relay" / "client" / "browser").glob("*.js")}


def current_files(*names):
    return {name: CLIENT / name for name in names}


def entry_files(folder=CLIENT):
    return set(re.findall(r'"default": "\./(.+?)"', (folder / "package.json").read_text("utf-8")))


def reachable_files(entries):
    """Return the names of the entry files, and of everything that they import today."""
    found = set(entries)
    waiting = list(found)
    while waiting:
        source = (CLIENT / waiting.pop()).read_text("utf-8")
        imported = {static or dynamic for static, dynamic in IMPORT.findall(source)}
        waiting += imported - found
        found |= imported
    return found


class ImportTests(SynchronousTestCase):
    def test_no_entry_file_of_0_8_needs_a_file_that_it_lacked(self):
        old_files = files_of(VERSION_0_8)
        old_entries = entry_files(old_files["relay.js"].parent)
        self.assertIn("relay-react-jobs.js", old_entries)
        self.assertEqual(reachable_files(old_entries) - old_files.keys(), set())

    def test_no_entry_file_needs_a_part_of_relay_js(self):
        self.assertEqual([name for name in reachable_files(entry_files()) if name.startswith("relay-core-")], [])

    def test_each_error_class_exists_once_in_a_page(self):
        sources = "".join((CLIENT / name).read_text("utf-8") for name in reachable_files(entry_files()))
        counts = Counter(re.findall(r"class (\w+) extends \w*Error\b", sources))
        self.assertIn("RelayError", counts)
        self.assertEqual([name for name, count in counts.items() if count > 1], [])


class MixedVersionTests(SynchronousTestCase):
    def test_client_and_consumer_survive_a_lost_session_with_files_of_two_versions(self):
        old = files_of(VERSION_0_8)
        candidate = files_of(VERSION_1_0_RC1)
        current = current_files(*candidate)
        mixtures = {
            "new entry files beside 0.8": old | current_files("relay.js", "relay-queues.js"),
            "entry files of 0.8": current | {name: old[name] for name in ("relay.js", "relay-queues.js")},
            "new relay-queues.js beside rc1": candidate | current_files("relay-queues.js"),
            "relay.js of rc1": current | {"relay.js": candidate["relay.js"]},
            "relay-queues.js of rc1": current | {"relay-queues.js": candidate["relay-queues.js"]},
        }
        with running({"channels": [{"pattern": "kept.*", "history": {}}]}) as node:
            for label, files in mixtures.items():
                result = self.run_with(files, node.websocket)
                self.assertEqual(result.stdout, "ok\n", f"{label}: {result.stderr}")

    def test_relay_js_of_rc1_loads_if_any_one_module_is_current(self):
        """A module may import only those names that rc1's other modules export."""
        candidate = files_of(VERSION_1_0_RC1)
        modules = [name for name in candidate if name.startswith("relay-core-")]
        entries = [self.copy(candidate | current_files(name)) / "relay.js" for name in modules]
        program = "".join(f'import "{entry.as_uri()}";' for entry in entries)
        command = [require("node"), "--input-type=module", "--eval", program]
        result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
        self.assertEqual(result.returncode, 0, result.stderr)

    def copy(self, files):
        folder = Path(tempfile.mkdtemp(prefix="relay"))
        self.addCleanup(shutil.rmtree, folder)
        (folder / "package.json").write_text('{"type": "module"}')
        for name, path in files.items():
            shutil.copy(path, folder / name)
        return folder

    def run_with(self, files, url):
        folder = self.copy(files)
        command = [require("node"), "--experimental-websocket", JS / "mixed_files.mjs", folder.as_uri(), url]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
