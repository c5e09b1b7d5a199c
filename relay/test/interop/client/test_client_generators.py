"""Passes the description of many types through openapi-typescript and openapi-python-client."""

import functools
import json
import shutil
import subprocess
import tempfile
import tomllib
from pathlib import Path

import openapi_spec_validator
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.generated_types import FEATURES, IMPORTS, TypedValue
from relay.test.support.paths import DATA
from relay.test.support.requirements import require
from relay.test.support.samples.unusual_types import UNUSUAL_TYPES
from relay.test.support.servers import npm, python_tools
from relay.test.support.typed_replies import TypedApplication, request_of

SAMPLE = tomllib.loads((DATA / "sample_types.toml").read_text("utf-8"))["types"]
TSC_OPTIONS = ("--strict", "--noEmit", "--skipDefaultLibCheck", "--target", "es2022", "--module", "nodenext")
PAGE_HEAD = """\
import type { ProcedureArgument, ProcedureResult } from "relay-messaging";
import type { paths } from "./procedures.js";
"""


@functools.cache
def types_and_values():
    modules = [TypedValue(IMPORTS + entry["source"], frozenset()).load() for entry in SAMPLE]
    return [(module.Annotation, module.value) for module in modules] + [(each, None) for each in UNUSUAL_TYPES]


def create_application():
    application = TypedApplication()
    for index, (annotation, value) in enumerate(types_and_values()):
        application.add_result(f"give_{index}", annotation, value)
        application.add_argument(f"take_{index}", annotation)
    return application


class GeneratorTests(SynchronousTestCase):
    def setUp(self):
        self.folder = Path(tempfile.mkdtemp(prefix="relay-generators-"))
        self.addCleanup(shutil.rmtree, self.folder)

    def run_program(self, *command):
        result = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=400)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def generate_python(self, name, document):
        """Return the operations for which the generated client reads a result, and the generator's output."""
        (self.folder / f"{name}.json").write_text(json.dumps(document))
        (self.folder / "config.json").write_text('{"post_hooks": []}')
        python = python_tools.program(python_tools.OPENAPI_PYTHON_CLIENT).with_name("python")
        options = ("--path", f"{name}.json", "--output-path", name, "--meta", "none", "--config", "config.json")
        output = self.run_program(python, "-m", "openapi_python_client", "generate", *options)
        modules = (self.folder / name / "api").glob("*/*.py")
        return {path.stem for path in modules if "status_code == 200" in path.read_text("utf-8")}, output

    def test_sample_has_every_feature(self):
        self.assertEqual(len(SAMPLE), 50)
        self.assertEqual({feature for entry in SAMPLE for feature in entry["features"]}, FEATURES)

    def test_real_replies_and_the_examples_compile(self):
        require("npm", "checkout")
        application = create_application()
        document = application.describe()
        openapi_spec_validator.validate(document)

        lines = [PAGE_HEAD]
        for index in range(len(SAMPLE)):
            result_type = f'ProcedureResult<paths, "give_{index}">'
            reply = application.call(f"give_{index}").replies[0][0].decode()
            lines.append(f"const reply{index}: {result_type} = {reply};")
            lines.append(f"// @ts-expect-error\nconst wrong{index}: {result_type} = [[[[[[false]]]]]];")
        for name in application.application.providers():
            example = json.dumps(request_of(document, name)["example"])
            lines.append(f'const {name}: ProcedureArgument<paths, "{name}"> = {example};')
        (self.folder / "page.ts").write_text("\n".join(lines), "utf-8")
        (self.folder / "procedures.json").write_text(json.dumps(document))
        (self.folder / "package.json").write_text('{"type": "module"}')

        npm.install(self.folder, npm.OPENAPI_TYPESCRIPT)
        self.run_program("node", "node_modules/.bin/openapi-typescript", "procedures.json", "-o", "procedures.d.ts")
        self.run_program("node", "node_modules/typescript/bin/tsc", *TSC_OPTIONS, "page.ts")

    def test_python_client_keeps_every_operation_and_response(self):
        application = create_application()
        kept, output = self.generate_python("client", application.describe())
        self.assertEqual(kept, set(application.application.providers()), output)
        self.assertNotIn("Warning", output)
