"""The programs that a user would write without ``--where``, ``task update`` and ``--check``.

They are the baselines of `benchmarks.features.repairs`. Each imports only what it needs.
"""

import json
import os
import sys
from pathlib import Path

_CONCURRENCY = 128


def change_selected(namespace: str, change: str, state: str, condition: str) -> None:
    """Query the IDs of the matching tasks, and change them with one bulk call."""
    from http.client import HTTPConnection

    from z4sql.client import Client

    query = f"SELECT JSON_ARRAYAGG(id) FROM all_tasks WHERE namespace = ? AND {condition}"
    request = {"query": query, "params": [namespace], "consistency": "linearizable"}
    connection = HTTPConnection(os.environ["Z4_ENDPOINT"])
    connection.request("POST", "/v1/sql", json.dumps(request), {"content-type": "application/json"})
    ((task_ids,),) = json.load(connection.getresponse())["rows"]

    with Client() as client:
        print(client.change_tasks(namespace, change, task_ids=json.loads(task_ids), states=[state]))


def update_payloads(namespace: str, path: str) -> None:
    """Read the tasks, and store the payloads of a file with concurrent conditional changes."""
    import asyncio

    from z4sql.client import AsyncClient

    lines = map(json.loads, Path(path).read_text().splitlines())
    payloads = {line["id"]: line["payload"].encode() for line in lines}

    async def update(client, tasks):
        for task in tasks:
            await client.update(namespace, task.id, payload=payloads[task.id], etag=task.etag)

    async def update_all():
        async with AsyncClient(rpc_timeout=120) as client:
            tasks = iter([task async for task in client.list(namespace, with_payload=True)])
            await asyncio.gather(*(update(client, tasks) for _ in range(_CONCURRENCY)))

    asyncio.run(update_all())


def decode_export(namespace: str, path: str) -> None:
    """Export the tasks, and decode their arguments."""
    from benchmarks.features.shop import app
    from z4sql.cli import z4t

    assert z4t.main(["export", namespace, path]) == 0
    serializer = app._invokers[namespace].serializer
    for line in Path(path).read_text().splitlines():
        serializer.decode_arguments(json.loads(line)["payload"].encode())


if __name__ == "__main__":
    _, name, *arguments = sys.argv
    globals()[name](*arguments)
