"""The tasks that the benchmarks write, and their equivalent for systems that store plain values."""

import itertools
import json
import random
from collections.abc import Iterable, Iterator

from z4sql.proto import z4_pb2 as pb

UNIQUE_ID = "#" * 32
"""A placeholder that `repeat_with_fresh_ids` replaces. It is as long as the Python client's request IDs."""
_YEAR_2030_US = 1_893_456_000_000_000
_MONTH_US = 30 * 86_400_000_000


def build_tasks(namespace: str, count: int) -> Iterator[pb.CreateTaskRequest]:
    """Yield tasks with three metadata keys, 100 bytes of JSON that is 40% random, and scattered due times."""
    generator = random.Random(count)
    for _ in range(count):
        user = generator.randrange(200_000)
        token = generator.randbytes(20).hex()
        task = pb.CreateTaskRequest(
            namespace=namespace,
            metadata={
                "user_id": f"user{user}@example.com",
                "template": "welcome",
                "region": ("us-east-1", "eu-west-1", "ap-south-1")[user % 3],
            },
            payload=f'{{"order": "{user:08}", "locale": "en-US", "v": 1, "token": "{token}"}}'.encode(),
        )
        task.deliver_at.FromMicroseconds(_YEAR_2030_US + generator.randrange(_MONTH_US))
        yield task


_SAMPLE = next(build_tasks("", 1))
CONTENT = {"metadata": dict(_SAMPLE.metadata), "payload": _SAMPLE.payload}
"""The keyword arguments with which `Client.create` creates such a task."""


def encode_value(task: pb.CreateTaskRequest) -> bytes:
    """Return the metadata and payload of a task as one value, for etcd."""
    return json.dumps(dict(task.metadata)).encode() + task.payload


def repeat_with_fresh_ids(bodies: Iterable[bytes]) -> Iterator[bytes]:
    """Cycle through serialized requests, replacing `UNIQUE_ID` with a new random ID each time.

    A repeated request ID would be answered from the deduplication table, and a repeated key would overwrite a
    value. Both are cheaper than the write that is being measured.
    """
    placeholder = UNIQUE_ID.encode()
    prepared = list(bodies)
    return (
        body.replace(placeholder, b"%032x" % random.getrandbits(128)) for body in itertools.cycle(prepared)
    )


def split[Item](items: Iterable[Item], size: int) -> Iterator[list[Item]]:
    """Yield lists of `size` items. The last list may be shorter."""
    iterator = iter(items)
    while batch := list(itertools.islice(iterator, size)):
        yield batch
