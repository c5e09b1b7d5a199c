"""Checks the protocol test vectors, as ``python -m relay.test.tools.check_vectors`` does."""

from __future__ import annotations

from twisted.trial.unittest import TestCase

from relay.test.support.requirements import require
from relay.test.tools import check_vectors, make_vectors


class VectorTests(TestCase):
    def test_all_vectors_in_python(self) -> None:
        """Each vector is decoded in both encodings: whole, split at every position, and byte by byte."""
        check = check_vectors.Check()
        for vector in check_vectors.load():
            check.vector(vector)
        self.assertEqual(check.wrong, [])
        self.assertGreaterEqual(check.totals["vectors"], 80)

    def test_the_json_form_in_the_browser_module(self) -> None:
        require("node")
        self.assertIn(" 0 wrong", check_vectors.browser())

    def test_the_file_is_what_its_script_writes(self) -> None:
        self.assertEqual(check_vectors.FILE.read_text(encoding="utf-8"), make_vectors.text())

    def test_names_are_given_once(self) -> None:
        names = [vector["name"] for vector in check_vectors.load()]
        self.assertEqual(len(names), len(set(names)))

    def test_a_wrong_vector_is_noticed(self) -> None:
        good = next(vector for vector in check_vectors.load() if vector["name"] == "publish-specification")
        for change in ({"message": good["message"] | {"seq": 8}}, {"error": "protocol"}, {"refused": True}):
            check = check_vectors.Check()
            check.vector(good | change)
            self.assertNotEqual(check.wrong, [])
        check = check_vectors.Check()
        check.vector(good | {"binary": good["binary"][:-2] + "00"})
        self.assertNotEqual(check.wrong, [])
