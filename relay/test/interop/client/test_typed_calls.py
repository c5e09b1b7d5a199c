"""Tests that ``openapi-typescript`` and the JavaScript client check a page's calls."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.rest.application_openapi import build_document
from relay.app import Method
from relay.app.routing import routes_of
from relay.test.support.doc_samples import DOCS, samples
from relay.test.support.paths import JS
from relay.test.support.requirements import require
from relay.test.support.samples.typed_shop import Counter
from relay.test.support.servers import npm

OPTIONS = ("--strict", "--noEmit", "--skipDefaultLibCheck", "--target", "es2022", "--module", "nodenext")
HEAD = """\
import { connect } from "relay-messaging";
import type { paths } from "./procedures.js";
const relay = await connect<paths>();
"""
WRONG_PAGES = {
    "name.ts": 'await relay.call("shop.plaice", { itemName: "tea" });',
    "argument.ts": 'await relay.call("shop.place", { itemName: "tea", count: "2" });',
    "missing_argument.ts": 'await relay.call("shop.place");',
    "misspelt_field.ts": 'await relay.call("shop.greet", { name: "Ann", lound: true });',
    "result.ts": '(await relay.call("shop.place", { itemName: "tea" })).cents.toUpperCase();',
}


class TypedCallTests(SynchronousTestCase):
    def setUp(self):
        require("npm", "checkout")
        self.folder = Path(tempfile.mkdtemp(prefix="relay-npm-"))
        self.addCleanup(shutil.rmtree, self.folder)
        (self.folder / "package.json").write_text('{"type": "module"}')
        self.guide = list(samples(DOCS / "guides" / "plugins.md"))
        guide_names = {"__name__": "guide"}
        exec(next(sample.code for sample in self.guide if "class Tickets" in sample.code), guide_names)
        routes = [*routes_of(Counter(), ""), *routes_of(guide_names["Tickets"](), "")]
        specs = [spec for spec in routes if spec.pull and not spec.unknown]
        document = build_document({name: Method(spec) for spec in specs for name in spec.names})
        (self.folder / "procedures.json").write_text(json.dumps(document))

    def node(self, *arguments):
        return subprocess.run(["node", *arguments], cwd=self.folder, capture_output=True, text=True, timeout=200)

    def test_correct_page_compiles_and_wrong_ones_do_not(self):
        npm.install(self.folder, npm.OPENAPI_TYPESCRIPT)
        generated = self.node("node_modules/.bin/openapi-typescript", "procedures.json", "-o", "procedures.d.ts")
        self.assertEqual(generated.returncode, 0, generated.stdout + generated.stderr)
        shutil.copy(JS / "typed_calls.ts", self.folder)
        (self.folder / "guide.ts").write_text(next(sample.code for sample in self.guide if sample.language == "ts"))
        for name, line in WRONG_PAGES.items():
            (self.folder / name).write_text(HEAD + line)

        pages = ["typed_calls.ts", "guide.ts", *WRONG_PAGES]
        output = self.node("node_modules/typescript/bin/tsc", *OPTIONS, *pages).stdout

        places = set(re.findall(r"^(\S+)\((\d+),\d+\): error", output, re.MULTILINE))
        self.assertEqual(places, {(name, "4") for name in WRONG_PAGES}, output)
