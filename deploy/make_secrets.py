"""Creates the secrets for a container or the Helm chart: ``python3 make_secrets.py FILE``.

FILE gets one variable per line, as Docker, Compose and ``kubectl create secret --from-env-file`` expect. The two API
keys are printed, and only their hashes are stored. The script needs nothing but Python's standard library.
"""

import hashlib
import os
import secrets
import sys


def main(file: str) -> None:
    keys = {name: f"relay_{secrets.token_urlsafe(32)}" for name in ("backend", "operator")}
    variables = {name: secrets.token_hex(32) for name in ("TOKEN_KEY", "CLUSTER_SECRET", "REDIS_PASSWORD")}
    for index, key in enumerate(keys.values()):
        variables[f"RELAY_API__KEYS__{index}__HASH"] = f"sha256${hashlib.sha256(key.encode()).hexdigest()}"
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        sys.exit(f"{file} already exists; remove it first if you want to replace all the secrets")
    with open(descriptor, "w", encoding="ascii") as out:
        out.writelines(f"{name}={value}\n" for name, value in variables.items())
    print(f"Wrote {file}. Save these API keys now; the file holds only their hashes.")
    for name, key in keys.items():
        print(f"  {name:<10}{key}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python3 make_secrets.py FILE")
    main(sys.argv[1])
