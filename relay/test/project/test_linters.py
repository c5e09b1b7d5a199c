"""Runs the linters that are not Python packages, and so are not among the checks of ``bin/test``."""

import os
import re
import subprocess
import tomllib

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import ROOT
from relay.test.support.servers import npm
from relay.test.support.servers.conda import conda_prefix

ESLINT = {"eslint": "10.17.0", "@eslint/js": "10.0.1", "globals": "17.16.0"}
ACTIONLINT = "actionlint=1.7.12"
WORKFLOW = ROOT / ".github" / "workflows" / "ci.yml"


def run(*command, **options):
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, **options)


class EslintTests(SynchronousTestCase):
    def eslint(self, *arguments, source=""):
        modules = npm.packages(ESLINT)
        return run(modules / ".bin" / "eslint", *arguments, input=source, env=os.environ | {"NODE_PATH": str(modules)})

    def test_repository_has_no_findings(self):
        result = self.eslint("--max-warnings=0", ".")
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_new_file_beside_exempt_ones_is_checked(self):
        result = self.eslint("--stdin", "--stdin-filename=relay/client/browser/new.js", source="misspelled();")
        self.assertIn("no-undef", result.stdout)


class WorkflowTests(SynchronousTestCase):
    def runs(self):
        return yaml.safe_load(WORKFLOW.read_text("utf-8"))["jobs"]["test"]["strategy"]["matrix"]["include"]

    def test_actionlint_accepts_the_workflow(self):
        result = run(conda_prefix(ACTIONLINT) / "bin" / "actionlint", *WORKFLOW.parent.glob("*.yml"))
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_oldest_newest_and_shipped_python_are_tested(self):
        classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["classifiers"]
        supported = re.findall(r"Python :: (3\.\d+)", " ".join(classifiers))
        image = re.search(r"PYTHON_VERSION=(\S+)", (ROOT / "deploy" / "docker" / "Dockerfile").read_text("utf-8"))[1]
        self.assertEqual({run["python"] for run in self.runs()}, {supported[0], image, supported[-1]})

    def test_every_shard_runs_once(self):
        shards = [run["arguments"] for run in self.runs() if "--shard" in run["arguments"]]
        self.assertTrue(shards)
        self.assertEqual(shards, [f"--shard {number}/{len(shards)}" for number in range(1, len(shards) + 1)])

    def test_each_job_uses_its_own_python(self):
        steps = yaml.safe_load(WORKFLOW.read_text("utf-8"))["jobs"]["test"]["steps"]
        (step,) = (step for step in steps if step.get("run", "").startswith(".ci/run"))
        self.assertEqual(step["env"]["PYTHON"], "/usr/local/bin/python${{ matrix.python }}")

    def test_only_jobs_that_the_owner_has_enabled_get_credentials(self):
        workflow = yaml.safe_load(WORKFLOW.with_name("release.yml").read_text("utf-8"))
        jobs = workflow["jobs"]
        uploads = {name for name, job in jobs.items() if "permissions" in job or "{{ secrets." in str(job)}

        self.assertEqual(workflow["permissions"], {"contents": "read"})
        self.assertEqual(uploads, {"publish-python", "publish-npm", "publish-image", "publish-site"})
        for name in uploads:
            self.assertRegex(jobs[name]["if"], r"^vars\.\w+ (== 'true'|!= '')$")
            self.assertEqual(jobs[name]["needs"], "ready")
        self.assertEqual(jobs["ready"]["if"], "github.event_name == 'push'")
        self.assertEqual(set(jobs["ready"]["needs"]), jobs.keys() - uploads - {"ready"})
