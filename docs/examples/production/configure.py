"""Installs this example's relay.yaml with new secrets: ``python3 configure.py DIRECTORY``.

It writes ``relay.yaml`` and ``token-key``, which only their owner and group can read, and prints the two API keys.
"""

import hashlib
import os
import secrets
import sys
from pathlib import Path


def main(directory: Path) -> None:
    config, token_key = directory / "relay.yaml", directory / "token-key"
    for file in (config, token_key):
        if file.exists():
            sys.exit(f"{file} already exists; remove it first if you want to replace all the secrets")
    text = Path(__file__).with_name("relay.yaml").read_text().replace("/etc/relay", str(directory))
    keys = {name: f"relay_{secrets.token_urlsafe(32)}" for name in ("backend", "operator")}
    for name, key in keys.items():
        text = text.replace(f"{name.upper()}_KEY_HASH", f"sha256${hashlib.sha256(key.encode()).hexdigest()}")
    os.umask(0o027)
    directory.mkdir(parents=True, exist_ok=True)
    token_key.write_text(f"{secrets.token_hex(32)}\n")
    config.write_text(text)
    print(f"Wrote {config} and {token_key}. Save these API keys now; the file holds only their hashes.")
    for name, key in keys.items():
        print(f"  {name:<10}{key}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python3 configure.py DIRECTORY")
    main(Path(sys.argv[1]).resolve())
