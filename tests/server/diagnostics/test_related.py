"""Tests how an explanation names another task."""

from dataclasses import replace

import pytest

from tests.celery_payloads import celery_payload
from tests.cli.base.sample_task import TASK
from z4sql.arguments import format_arguments
from z4sql.server.diagnostics.related import name_task


@pytest.mark.parametrize("header", [b'"compression"', rb'"compressio\u006e"'])
def test_compressed_body_is_not_read_however_its_header_is_spelled(header: bytes) -> None:
    """Protocol 1 has no repr of the arguments in its headers, so only the body can reveal them."""
    payload = celery_payload("Ada", protocol=1, compression="zlib").replace(b'"compression"', header)
    assert format_arguments(payload) == "'Ada'"
    assert "Ada" not in name_task(replace(TASK, payload=payload), with_arguments=True)
    assert "('Ada')" in name_task(
        replace(TASK, payload=celery_payload("Ada", compression="zlib")), with_arguments=True
    )
