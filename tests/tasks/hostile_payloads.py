"""Payloads that are as expensive as possible to index for their size."""

import bz2
import json
from base64 import b64encode


def build_hostile_payloads(size_bytes: int) -> dict[str, bytes]:
    """Return one payload of each kind, with roughly at most `size_bytes`."""
    envelope = {"content-type": "application/json", "properties": {}}
    bomb = b64encode(bz2.compress(b"[" + b"[]," * min(3 * size_bytes, 100_000) + b"0]")).decode()
    documents = {
        "containers": {"z4_tag": [[]] * (size_bytes // 3)},
        "terms": [*range(min(size_bytes // 4, 255))],
        "floats": [1e-300] * (size_bytes // 7),
        "integers": [10 ** min(size_bytes, 4_000)] * max(size_bytes // 4_002, 1),
        "marks": "a" + "\u0301\u0316" * (size_bytes // 4),
        "letters": "".join(chr(0x4E00 + at % 20_000) for at in range(size_bytes // 3)),
        "repr": envelope | {"body": None, "headers": {"task": "", "argsrepr": "1 " * (size_bytes // 2)}},
        "compressed": envelope
        | {"body_base64": bomb, "headers": {"compression": "application/x-bz2", "id": " " * size_bytes}},
    }
    encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
    nested = b"[" * (size_bytes // 2) + b"]" * (size_bytes // 2)
    return {"nested": nested} | {kind: encode(document).encode() for kind, document in documents.items()}
