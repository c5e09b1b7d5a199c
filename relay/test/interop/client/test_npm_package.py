"""Tests for the JavaScript client as an npm package: packed, installed into a project, compiled and run."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
import tomllib
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.doc_samples import DOCS, SECRET, samples
from relay.test.support.paths import JS, ROOT
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import running
from relay.util.ports import free_port


class PackageTests(SynchronousTestCase):
    def project(self, versions=npm.REACT_PROJECT):
        """Create a project that has the packed client installed."""
        self.folder = Path(tempfile.mkdtemp(prefix="relay-npm-"))
        self.addCleanup(shutil.rmtree, self.folder)
        (self.folder / "package.json").write_text('{"type": "module"}')
        npm.install(self.folder, versions)

    def node(self, *arguments):
        result = subprocess.run(["node", *arguments], cwd=self.folder, capture_output=True, text=True, timeout=100)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def test_version_is_that_of_the_server(self):
        require("checkout")
        project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
        npm_version = re.sub(r"\.?(rc|dev)", r"-\1", project["version"], count=1)
        self.assertEqual(json.loads((npm.CLIENT / "package.json").read_text())["version"], npm_version)

    def test_parts_of_relay_js_are_left_out(self):
        self.project()
        parts = re.findall(r"^// === (\S+) ", (npm.CLIENT / "relay.js").read_text("utf-8"), re.MULTILINE)
        packed = {path.name for path in (self.folder / "node_modules" / "relay-messaging").glob("*.js")}
        self.assertEqual(packed, {path.name for path in npm.CLIENT.glob("*.js")}.difference(parts))

    def test_types_and_the_react_guide_compile_strictly(self):
        require("checkout")
        self.project()
        shutil.copy(JS / "package_types.ts", self.folder)
        [guide] = [sample for sample in samples(DOCS / "guides" / "react.md") if sample.language == "tsx"]
        (self.folder / "guide.tsx").write_text(guide.code)
        options = ["--strict", "--noEmit", "--skipDefaultLibCheck", "--target", "es2022", "--module", "nodenext"]
        self.node("node_modules/typescript/bin/tsc", *options, "--jsx", "react-jsx", "package_types.ts", "guide.tsx")

    def test_a_copy_of_the_channel_hooks_does_not_need_the_module_for_jobs(self):
        self.project()
        for name in ("relay-react.js", "relay.js", "relay-form.js"):
            shutil.copy(npm.CLIENT / name, self.folder)
        program = 'import { useHistory } from "./relay-react.js"; console.log(typeof useHistory);'
        self.assertEqual(self.node("--input-type=module", "--eval", program), "function\n")

    def test_hooks_work_under_strict_mode_in_node(self):
        """Private channels, shared subscriptions, paging, presence, ``bind`` and lost sessions, over ``ws``."""
        self.project()
        for name in ("react_hooks.mjs", "module_tools.mjs"):
            shutil.copy(JS / name, self.folder)
        config = {
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]},
            "channels": [{"pattern": "chat.**", "history": {}}],
            "timing": {"resume_window_s": 0.2},
        }
        with running(config) as node:
            self.assertEqual(self.node("react_hooks.mjs", node.websocket, SECRET), "ok\n")

    def test_jobs_and_histories_from_their_start_work_under_strict_mode(self):
        self.project()
        for name in ("react_streams.mjs", "module_tools.mjs"):
            shutil.copy(JS / name, self.folder)
        channels = [
            {"pattern": "long.*", "history": {"messages_max": 2000}},
            {"pattern": "short", "history": {"messages_max": 3}},
        ]
        with running({"channels": channels}) as node:
            self.node("react_streams.mjs", node.websocket)

    def test_hooks_come_back_from_activity_without_calling_old_data_current(self):
        self.project()
        for name in ("react_activity.mjs", "module_tools.mjs"):
            shutil.copy(JS / name, self.folder)
        channels = [{"pattern": "door", "retained": True}, {"pattern": "board", "history": {}}]
        with running({"channels": channels}) as node:
            self.node("react_activity.mjs", node.websocket)

    def test_live_queries(self):
        self.project()
        for name in ("live_queries.mjs", "module_tools.mjs"):
            shutil.copy(JS / name, self.folder)
        hook_port = free_port()
        config = {
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "leeway_s": 0}]},
            "http_hooks": [
                {"event": "subscribe", "names": ["board.approved"], "url": f"http://127.0.0.1:{hook_port}/"}
            ],
            "channels": [
                {"pattern": "board.*", "history": {}},
                {"pattern": "private.*", "history": {}},
                {"pattern": "short.*", "history": {"messages_max": 1}},
            ],
        }
        with running(config) as node:
            self.node("live_queries.mjs", node.websocket, SECRET, str(hook_port))

    def test_views_of_last_values(self):
        self.project(npm.REACT_PROJECT | npm.VUE)
        for name in ("views.mjs", "module_tools.mjs"):
            shutil.copy(JS / name, self.folder)
        config = {
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET}]},
            "channels": [{"pattern": "open.unruled.*"}, {"pattern": "open.**", "retained": True}],
            "limits": {"subscriptions_max": 3},
        }
        with running(config) as node:
            self.node("views.mjs", node.websocket, SECRET)
