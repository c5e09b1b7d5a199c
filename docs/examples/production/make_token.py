"""Signs a relay token with Python's standard library: ``python3 make_token.py KEY_FILE USER [HOURS]``."""

import base64
import hashlib
import hmac
import json
import sys
import time
from pathlib import Path


def part(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")


def token(key: bytes, user: str, hours: float = 1) -> str:
    claims = {"sub": user, "exp": int(time.time() + hours * 3600)}
    signed = b".".join(part(json.dumps(each).encode()) for each in ({"alg": "HS256", "typ": "JWT"}, claims))
    return (signed + b"." + part(hmac.digest(key, signed, hashlib.sha256))).decode()


if __name__ == "__main__":
    print(token(Path(sys.argv[1]).read_bytes().strip(), sys.argv[2], *map(float, sys.argv[3:])))
