"""A peer for the client compatibility matrix, with TLS, a password user and sample tasks."""

import ssl
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pymysql

from tests.waiting import HANG_TIMEOUT_S
from z4sql.access.certificates import create_certificates
from z4sql.access.users import format_password_hashes, new_token, password_hashes, token_hash
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports
from z4sql.client import Client, NewTask, Tls

USER, PASSWORD = "reader", "se'cr\\et é"
USERS = ["newuser@example.com", 'it\'s \\ "quoted"', "zoë ☃"]
EVERY_BYTE = bytes(range(256))
SENT_AT = datetime(2022, 4, 16, 12, 0, 0, 123456, tzinfo=UTC)
MANY = 10_000
_BATCH = 5_000


@dataclass(frozen=True)
class MatrixPeer:
    """The SQL port, CA file and credentials that a client needs to connect to the peer."""

    sql_port: int
    ca_file: str
    user: str = USER
    password: str = PASSWORD


def _tasks() -> Iterator[NewTask]:
    for minute, user in enumerate(USERS):
        yield NewTask(
            "welcome_emails",
            deliver_at=SENT_AT + timedelta(minutes=minute),
            metadata={"user_id": user},
            payload=EVERY_BYTE,
        )
    start = datetime(2023, 1, 1, tzinfo=UTC)
    for number in range(MANY):
        yield NewTask("many", deliver_at=start + timedelta(seconds=number), metadata={"n": str(number)})


@contextmanager
def matrix_peer(directory: Path) -> Iterator[MatrixPeer]:
    """Run a peer with the sample tasks. It accepts both TLS and plaintext, so both can be tested."""
    certificates, access, token = directory / "certificates", directory / "access.toml", new_token()
    create_certificates(certificates, ["peer1"], ["localhost", "127.0.0.1"])
    access.write_text(f"""
peer_token = "{"p" * 40}"
[users.admin]
roles = ["admin"]
tokens = ["{token_hash(token).hex()}"]
[users.{USER}]
roles = ["read"]
namespaces = ["*"]
passwords = ["{format_password_hashes(password_hashes(PASSWORD))}"]
""")
    with LocalCluster(directory, free_ports(1)) as cluster:
        (peer,) = cluster.peers
        peer.environment = {
            "Z4_ACCESS_FILE": str(access),
            "Z4_TLS_CERT_FILE": str(certificates / "peer1.crt"),
            "Z4_TLS_KEY_FILE": str(certificates / "peer1.key"),
            "Z4_TLS_CA_FILE": str(certificates / "ca.crt"),
            "Z4_SQL_REQUIRE_SECURE_TRANSPORT": "false",
        }
        peer.start()
        cluster.wait_sql(peer)
        ca_file = str(certificates / "ca.crt")
        with Client(
            peer.service_address, rpc_timeout=HANG_TIMEOUT_S, token=token, tls=Tls(ca_file=ca_file)
        ) as client:
            tasks = list(_tasks())
            for start in range(0, len(tasks), _BATCH):
                client.create_many(tasks[start : start + _BATCH])
        served = MatrixPeer(peer.ports.sql, ca_file)
        _wait_for_copy(served)
        yield served


def _wait_for_copy(served: MatrixPeer) -> None:
    """Wait until the SQL process has all acknowledged tasks, so later statements need not wait."""
    with (
        pymysql.connect(
            host="127.0.0.1",
            port=served.sql_port,
            user=USER,
            password=PASSWORD.encode(),
            database="z4",
            ssl=ssl.create_default_context(cafile=served.ca_file),
        ) as connection,
        connection.cursor() as cursor,
    ):
        cursor.execute("SELECT COUNT(*) FROM tasks WHERE namespace = 'many' AND deliver_at > '2022-01-01'")
        assert cursor.fetchone() == (MANY,)


def main() -> None:
    """Run a peer for manual client testing until stdin is closed.

    Usage: ``python -m tests.sql.clients.matrix_peer DIRECTORY``
    """
    with matrix_peer(Path(sys.argv[1])) as served:
        print(asdict(served), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main()
