"""One cause has one fingerprint, and different causes have different ones."""

import runpy
import traceback
from http import HTTPStatus
from pathlib import Path
from typing import Any

import httpx
import pytest

from z4sql.client import Dead
from z4sql.client.workers.concealment import conceal_error
from z4sql.client.workers.failures import report_failure
from z4sql.proto.failures import (
    ERROR_KINDS,
    FINGERPRINT,
    ErrorKind,
    FailureReport,
    ReasonKind,
    classify,
    complete_report,
)
from z4sql.proto.fields import MAX_TRACEBACK_BYTES
from z4sql.tasks.formats.events import KIND_MODULUS, EventKind

SOURCE = """
import json
def send(name, depth):
    if depth:
        return send(name, depth - 1)
    if name.startswith("?"):
        raise ValueError(f"{name} is unknown")
    if name.startswith("!"):
        raise ValueError(f"{name} is blocked")
    return json.loads(name)["key"]
def resend(name, depth):
    return send(name, depth)
"""
MESSAGES = [
    ("no user 17", "no user 123456", "no user 550e8400-e29b-41d4-a716-446655440000", "no user cus_abc"),
    ("cannot mail ada@example.com", "cannot mail bob.smith@mail.org", "cannot mail 'Eve Long'"),
    ("GET https://a.example/x?y failed", "GET http://10.0.0.1:80/ failed", "GET db.internal failed"),
    ("OSError: missing /tmp/a", "OSError: missing C:\\files\\b", "OSError: missing deadbeef\nline 2"),
    ("KeyError: missing /tmp/a",),
    ("customer Ada has no card", "customer Grace Hopper has no card", "customer Émile has no card"),
    ("customer Ada has no address",),
    ('rejected {"id": "a"}', 'rejected {"id": "b", "x": []}'),
    ("HTTP 404 from /a", "HTTP 404 from /b"),
    ("HTTP 503 from /a",),
    ("the attempt timed out after 5 s", "the attempt timed out after 0.25 s"),
    ("the lease expired before the task was acknowledged",),
    ("",),
]


def fail(path: Path, function: str, name: str, *, depth: int = 0, shift: int = 0) -> Exception:
    """Deploy `SOURCE` to `path` with `shift` additional lines, and return the error of a call."""
    path.mkdir(parents=True, exist_ok=True)
    (path / "mail.py").write_text(source := "\n" * shift + SOURCE)
    exec(compile(source, path / "mail.py", "exec"), module := dict[str, Any]())  # noqa: S102
    with pytest.raises((ValueError, KeyError, TypeError)) as raised:
        module[function](name, depth)
    return raised.value.with_traceback(raised.tb.tb_next)


def test_messages_are_grouped_without_their_variable_parts() -> None:
    groups = [{complete_report(text, FailureReport()).fingerprint for text in texts} for texts in MESSAGES]
    assert [texts for texts, group in zip(MESSAGES, groups, strict=True) if len(group) > 1] == []
    assert len(set.union(*groups)) == len(MESSAGES)


@pytest.mark.parametrize("folder", ["app", "lib/python3.11/site-packages/shop"])
def test_exceptions_are_grouped_by_type_and_place_across_deploys(tmp_path: Path, folder: str) -> None:
    def identify(error: Exception) -> str:
        """Return the worker's fingerprint, after checking that the leader derives the same one."""
        report, text = report_failure(error, None), "".join(traceback.format_exception(error))
        cause = error.__cause__ or error
        derived = complete_report(f"{type(cause).__name__}: {cause}", FailureReport(text))
        assert (derived.error_type, derived.fingerprint) == (report.error_type, report.fingerprint)
        return report.fingerprint

    old, new = tmp_path / "1" / folder, tmp_path / "2" / folder
    wrapped = Dead("gave up")
    wrapped.__cause__ = fail(old, "send", "?carol")
    same = [fail(old, "send", "?ada"), fail(new, "send", "?bob smith", depth=2, shift=7), wrapped]
    assert len(set(map(identify, same))) == 1
    others = [fail(old, "send", name) for name in ("!ada", "{", "{}", "[]")] + [fail(old, "resend", "?ada")]
    assert len(set(map(identify, same + others))) == 1 + len(others)


def identify_raised(error: Exception) -> str:
    try:
        raise error
    except Exception:
        return report_failure(error, None).fingerprint


@pytest.mark.parametrize(
    "form",
    [
        *("HTTP {0} for {2}", "HTTP Error {0}: {1}", "{0} Server Error: {1} for url: /{2}", "{0} {1}"),
        *("Client error '{0} {1}' for url '/{2}'", "{0}, message='{1}', url='/{2}'", "Error code: {0} - {2}"),
        *("Request failed with status code {0}", "order {2}: the gateway returned {0}", '{{"status": {0}}}'),
        *("An error occurred ({0}) when calling HeadObject", "status_code={0}", "HTTP/1.1 {0}"),
    ],
)
def test_http_status_in_a_message_separates_failures_of_one_statement(form: str) -> None:
    for identify in (identify_raised, lambda error: complete_report(str(error), FailureReport()).fingerprint):
        groups = [
            {identify(OSError(form.format(code, HTTPStatus(code).phrase, order))) for order in (7, 404, 500)}
            for code in (400, 401, 404, 429, 500, 502, 503)
        ]
        assert sum(map(len, groups)) == len(set.union(*groups)) == len(groups)


@pytest.mark.parametrize(
    "form", ["{}", "order {} not found", "returned {} rows", "http://a:{}/", "{}.50 EUR"]
)
def test_other_numbers_do_not_separate_failures(form: str) -> None:
    assert len({identify_raised(KeyError(form.format(number))) for number in (17, 404, 503)}) == 1


def test_http_status_of_a_cause_separates_failures_unless_they_are_concealed() -> None:
    errors = {code: OSError("cannot charge") for code in (401, 503)}
    for code, error in errors.items():
        request, response = httpx.Request("GET", "/"), httpx.Response(code)
        error.__cause__ = httpx.HTTPStatusError("rejected", request=request, response=response)
    assert len(set(map(identify_raised, errors.values()))) == 2
    assert len({report_failure(conceal_error(error), None).fingerprint for error in errors.values()}) == 1


def test_javascript_errors_are_grouped_by_function() -> None:
    def identify(name: str, function: str, line: int) -> str:
        error = f"TypeError: no route to {name}"
        stack = f"{error}\n    at {function} (file:///r{line}/mail.js:{line}:9)\n    at node:internal/x:1:1"
        return complete_report(error, FailureReport(stack)).fingerprint

    assert identify("ada", "send", 1) == identify("bob", "async send", 2) != identify("ada", "render", 1)


def test_custom_fingerprint_overrides_the_texts() -> None:
    (found,) = {complete_report(text, FailureReport(fingerprint="smtp")).fingerprint for text in "ab"}
    assert FINGERPRINT.fullmatch(found)


DEEP_SOURCE = """
import sqlalchemy
from sqlalchemy import orm
class Base(orm.DeclarativeBase): pass
class User(Base):
    __tablename__ = "users"
    id = orm.mapped_column(sqlalchemy.Integer, primary_key=True)
    name = orm.mapped_column(sqlalchemy.Text, unique=True)
def register():
    Base.metadata.create_all(engine := sqlalchemy.create_engine("sqlite://"))
    try:
        with orm.Session(engine) as session:
            session.add_all([User(name="ada"), User(name="ada")])
            session.commit()
    finally:
        engine.dispose()
def ping(depth): return pong(depth - 1) if depth else register()
def pong(depth): return ping(depth)
def catch():
    try: register()
    except Exception as error: return error
def plain(): register()
def recursion(): ping(200)
def cause(): raise KeyError("wrapped") from catch()
def context():
    try: register()
    finally: {}["missing"]
def chain():
    error = catch()
    for number in range(60):
        try: raise ValueError(number) from error
        except ValueError as wrapper: error = wrapper
    raise error
def group(): raise ExceptionGroup("several", [catch() for _ in range(20)])
def long_line(): raise ValueError("é" * 100_000) from catch()
def many_lines(): raise ValueError("line\\n" * 10_000) from catch()
def handle(name): globals()[name]()
"""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("folder", ["shop", "site-packages/shop"])
@pytest.mark.parametrize(
    "name", ["plain", "recursion", "cause", "context", "chain", "group", "long_line", "many_lines"]
)
def test_stored_traceback_includes_the_frames_of_the_application(
    tmp_path: Path, folder: str, name: str
) -> None:
    (path := tmp_path / folder / "users.py").parent.mkdir(parents=True)
    path.write_text(DEEP_SOURCE)
    with pytest.raises(Exception) as raised:  # noqa: PT011 - The class depends on `name`.
        runpy.run_path(str(path))["handle"](name)
    error = raised.value.with_traceback(raised.tb.tb_next)
    whole = "".join(traceback.format_exception(error))
    assert len(whole) > MAX_TRACEBACK_BYTES
    for report in (report_failure(error, None), FailureReport(whole).truncate()):
        assert len(report.traceback.encode()) <= MAX_TRACEBACK_BYTES and report.truncate() == report
        for part in (
            "in handle\n",
            f"in {name}\n",
            "session.commit()",
            "UNIQUE constraint",
            type(error).__name__,
        ):
            assert part in report.traceback


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("the task succeeded (the key-value store had no space for the result)", "celery_success_dropped"),
        ("WorkerLostError: Job 3 (the key-value store had no space for the result)", "celery_lost_dropped"),
        ("ValueError: x (the key-value store had no space for the result)", "celery_dropped"),
        ("TaskRevokedError: expired at 2030-01-01", "celery_expired"),
        ("TaskRevokedError: terminated", "celery_revoked"),
        ("the lease expired", "worker_lost"),
        ("automatic: Celery retry", "celery_retry"),
        ("automatic: Celery", "automatic"),
        ("revoked through Celery by web:1", "celery_revoke"),
        ("waiting for a compatible worker: unknown argument", "incompatible"),
        ("replaced 3 times", "replaced"),
        ("the task was deleted", "deleted"),
    ],
)
def test_text_of_release_0_5_0_is_classified_only_if_it_has_no_kind(text: str, kind: str) -> None:
    if kind in ERROR_KINDS:
        assert (classify(ErrorKind, text), classify(ErrorKind, text, "failed")) == (kind, "failed")
    else:
        assert (classify(ReasonKind, text), classify(ReasonKind, text, "other")) == (kind, "other")


def test_every_kind_fits_into_the_first_byte_of_an_event() -> None:
    assert max(len(ErrorKind), len(ReasonKind), max(EventKind)) < KIND_MODULUS
