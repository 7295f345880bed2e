"""Creates exactly one task for each row of a PostgreSQL outbox table (see outbox.sql).

    python examples/outbox/relay.py postgresql://localhost/shop 127.0.0.1:6355,127.0.0.1:6365

Run several relays for high availability. Each one locks different rows. A relay can be killed at any time:
its rows are processed again, and their keys prevent duplicate tasks.
"""

import json
import sys
import time
from datetime import timedelta

import psycopg

from z4sql.client import AccessDenied, Client, Conflict, InvalidArgument, NewTask, UnknownToken, Z4Error

BATCH_SIZE = 500
DEDUPLICATION_WINDOW = timedelta(days=30)
"""The longest relay outage after which a reprocessed row still creates no duplicate task."""
SELECT_BATCH = """
    SELECT number, key, namespace, coalesce(convert_to(payload_text, 'UTF8'), payload), metadata, deliver_at
    FROM z4_outbox WHERE error IS NULL ORDER BY number LIMIT %s FOR UPDATE SKIP LOCKED
"""


def relay(database: psycopg.Connection, client: Client) -> int:
    """Create tasks for one batch of rows, and return the number of rows processed.

    A row is deleted once its task exists. If the task is rejected permanently, the error is stored in the
    row.
    """
    with database.transaction():
        rows = database.execute(SELECT_BATCH, (BATCH_SIZE,)).fetchall()
        if not rows:
            return 0
        tasks = [
            NewTask(
                namespace,
                deliver_at,
                metadata={
                    name: value if isinstance(value, str) else json.dumps(value)
                    for name, value in metadata.items()
                },
                payload=payload,
                request_id=str(key),
                unique_key=f"outbox {key}",
                unique_for=DEDUPLICATION_WINDOW,
            )
            for _, key, namespace, payload, metadata, deliver_at in rows
        ]
        try:
            results = client.create_many(tasks)
        except UnknownToken:
            raise
        except AccessDenied as denied:  # The relay lacks permission for every namespace in the batch.
            results = [denied] * len(rows)
        created = [row[0] for row, result in zip(rows, results, strict=True) if isinstance(result, str)]
        database.execute("DELETE FROM z4_outbox WHERE number = ANY(%s)", (created,))
        for row, result in zip(rows, results, strict=True):
            if isinstance(result, Z4Error) and not isinstance(
                result, InvalidArgument | Conflict | AccessDenied
            ):
                raise result  # Roll back, so that the whole batch is retried after this transient error.
            if not isinstance(result, str):
                database.execute("UPDATE z4_outbox SET error = %s WHERE number = %s", (str(result), row[0]))
    return len(rows)


def main(address: str, endpoints: str) -> None:
    """Relay rows from the database at `address` to the comma-separated `endpoints`, retrying after errors."""
    with Client(endpoints.split(",")) as client:
        while True:
            try:
                with psycopg.connect(address, autocommit=True) as database:
                    database.execute("LISTEN z4_outbox")
                    while True:
                        while relay(database, client):
                            pass
                        for _ in database.notifies(timeout=5, stop_after=1):
                            pass
            except (psycopg.OperationalError, Z4Error) as error:
                print(f"retrying after an error: {error}", file=sys.stderr)
                time.sleep(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
