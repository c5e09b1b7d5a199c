# Enable with "pre-commit install". The hooks use the pinned tools in .venv, which bin/test creates.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
      - id: eslint
        name: ESLint
        entry: bin/test test_linters.EslintTests
        language: system
        files: \.(js|mjs|cjs|jsx)$
        pass_filenames: false
