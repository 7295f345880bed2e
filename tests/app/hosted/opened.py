"""Typed tasks that use files and threads which were created at import."""

import fcntl
import logging
import multiprocessing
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
empty = sqlite3.connect("empty", isolation_level=None, check_same_thread=False)
empty.execute("ATTACH 'attached' AS attached")
empty.row_factory, empty.text_factory = lambda *_: None, bytes
uncommitted = sqlite3.connect("uncommitted", isolation_level=None, check_same_thread=False)
uncommitted.executescript("BEGIN EXCLUSIVE; CREATE TABLE a (a)")
executor = ThreadPoolExecutor(1)
executor.submit(int).result()
reader, writer = os.pipe()
scratch = os.open("scratch", os.O_RDWR | os.O_CREAT)
output = os.open("output", os.O_WRONLY | os.O_CREAT)
journal = os.open("journal", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
fcntl.flock(journal, fcntl.LOCK_EX)
handler, queue = logging.FileHandler("records", "w"), multiprocessing.SimpleQueue()
report = os.fdopen(os.dup(output), "w")
USES = {
    "write buffer": lambda: report.write("x"),
    "write pipe": lambda: os.write(writer, b"x"),
    "read pipe": lambda: os.read(reader, 1),
    "read file": lambda: os.read(scratch, 1),
    "write file": lambda: os.write(output, b"x"),
    "append": lambda: os.write(journal, b"x"),
    "lock": lambda: fcntl.flock(journal, fcntl.LOCK_EX | fcntl.LOCK_NB),
    "log": lambda: print("x", file=handler.stream, flush=True),
    "put": lambda: queue.put(1),
    "get": queue.get,
    "commit": uncommitted.commit,
    "create tables": lambda: empty.executescript("CREATE TABLE a (a); CREATE TABLE attached.b (b)"),
}


@app.task(max_attempts=1)
def use(kind: str) -> None:
    USES[kind]()


@app.task(process=True, max_attempts=1)
def use_in_child(kind: str) -> None:
    USES[kind]()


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
