"""Typed and Django tasks that use connections which were opened at import."""

import os
import socket

import sqlalchemy

from z4sql.app import App

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

app = App(os.environ["APP_NAME"])
engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"])
with engine.connect() as first:
    first.execute(sqlalchemy.text("SELECT 1"))
echo = socket.create_connection(("127.0.0.1", int(os.environ["ECHO_PORT"])))


def perform(kind: str, text: str) -> list[str | int]:
    """Return `text` as a server has echoed it, an identifier of the connection, and the process ID."""
    if kind == "socket":
        echo.sendall(text.encode())
        return [echo.recv(100).decode(), echo.getsockname()[1], os.getpid()]
    with engine.connect() as connection:
        statement = sqlalchemy.text("SELECT CAST(:text AS text), pg_backend_pid(), pg_sleep(0.05)")
        return [*connection.execute(statement, {"text": text}).one()[:2], os.getpid()]


app.task(name="child", process=True, max_attempts=1)(perform)
if "DJANGO_SETTINGS_MODULE" in os.environ:
    django_task = task(perform)
