"""Typed tasks that use files and threads which were created at import."""

import os
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from z4sql.app import App

app = App(os.environ["APP_NAME"])
Path("digits").write_text("0123456789")
digits = os.open("digits", os.O_RDONLY)
os.read(digits, 1)
database = sqlite3.connect("rows", isolation_level=None, check_same_thread=False)
database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE rows (number)")
executor = ThreadPoolExecutor(1)
executor.submit(int).result()


@app.task
def read() -> str:
    return os.read(digits, 1).decode()


@app.task(process=True)
def read_in_child() -> str:
    return read()


@app.task
def close() -> None:
    database.close()


@app.task(process=True, max_attempts=1)
def insert() -> None:
    database.execute("INSERT INTO rows VALUES (1)")


@app.task(process=True)
def submit() -> int:
    return executor.submit(int, "7").result()
