// "bin/test test_linters" installs the pinned version of ESLint and runs it.
const fs = require("node:fs");
const path = require("node:path");
const js = require("@eslint/js");
const globals = require("globals");

const exempt = fs
  .readFileSync(path.join(__dirname, ".ci/eslint-exempt.txt"), "utf8")
  .split(/\r?\n/)
  .filter((line) => line && !line.startsWith("#"));

module.exports = [
  { ignores: [...exempt, "**/.*/", "**/build/", "**/dist/", "**/site-packages/", "_trial_temp*/"] },
  js.configs.recommended,
  {
    files: ["**/*.{js,mjs,cjs,jsx}"],
    languageOptions: {
      globals: { ...globals.browser, ...globals.node },
      parserOptions: { ecmaFeatures: { jsx: true } },
    },
  },
];
