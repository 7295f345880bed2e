"""Tests for the conditions that do and do not raise an alert."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from z4sql.diagnostics.alerts import ErrorGroup, PeerNow, Waiting, failing, late, of_peers

pytestmark = pytest.mark.fast

NOW = datetime(2026, 3, 12, 14, 32, tzinfo=UTC)
MINUTE = timedelta(minutes=1)


ERROR = "connection to smtp3.example.com:587 refused"


def group(
    tasks: int, dead: int = 0, died_of_late: int = 0, *namespaces: str, error: str = ERROR
) -> ErrorGroup:
    since = NOW - 24 * MINUTE
    return ErrorGroup(error, namespaces or ("mail",), tasks, dead, died_of_late, since, NOW)


def test_tasks_overdue_for_a_minute_raise_alert_with_cause() -> None:
    def said(age: timedelta, consumers: int | None, credit: int = 0) -> list[str]:
        return [one.text for one in late([Waiting("payouts", 37, NOW - age, consumers, credit)], NOW)]

    assert said(41 * MINUTE, 0) == ["has no consumer: 37 tasks are overdue, the oldest by 41 min"]
    assert "has no consumer with free capacity" in said(41 * MINUTE, 2)[0]
    assert "has a backlog" in said(41 * MINUTE, 2, credit=5)[0]
    assert "has overdue tasks" in said(41 * MINUTE, None)[0]
    assert said(MINUTE / 2, 0) == []
    (many,) = late([Waiting("payouts", 1_000, NOW - 41 * MINUTE, 0, 0, is_counted=False)], NOW)
    assert many.text.startswith("has no consumer: more than 1,000 tasks are overdue")


def test_error_alert_requires_ten_tasks_and_a_fifth_of_attempts() -> None:
    assert not failing([group(9)], {})
    (found,) = failing([group(1284)], {"mail": 6000})
    assert found.text == "has been failing since 2026-03-12T14:08:00Z: 1,284 tasks are waiting for a retry"
    assert found.search == {
        "ns": "mail",
        "from": "-6h",
        "to": "+6h",
        "state": "failing",
        "q": 'error:"connection to smtp"',
    }
    assert not failing([group(1284)], {"mail": 7000}), "most attempts succeed"
    (found,) = failing([group(20, 20, 12, "a,b", "c")], {})
    assert (found.kind, found.about) == ("dead", "a,b and 1 more")
    assert found.search is not None and found.search["ns"] == "a%2Cb,c"


def test_search_for_numeric_error_does_not_match_all_tasks() -> None:
    sought = {error: group(10, error=error).search["q"] for error in ("503", "1.5 s", "HTTP 503")}
    assert sought == {"503": 'error:"503"', "1.5 s": 'error:"1.5 s"', "HTTP 503": 'error:"HTTP"'}


def test_unreachable_or_at_risk_peers_raise_alerts() -> None:
    names = {"a", "b", "c"}

    def said(*peers: PeerNow) -> list[str]:
        return [one.text for one in of_peers(peers, names, NOW)]

    well = [PeerNow(name, None, 5 * 10**9, False, NOW + timedelta(days=90)) for name in "abc"]
    silent = PeerNow("c", NOW - MINUTE)
    assert said(*well) == []
    assert said(well[0], well[1], silent) == [
        "has been unreachable since 2026-03-12T14:31:00Z: one more failure would lose quorum"
    ]
    assert "quorum is lost" in said(well[0], PeerNow("b", NOW), silent)[0]
    assert said(PeerNow("a", None, 9 * 10**7, disk_low=True)) == [
        "has only 90 MB of free disk space: free up space, or purge finished tasks"
    ]
    assert said(PeerNow("a", clock_ahead=timedelta(hours=-2))) == [
        "has a clock 2 h behind cluster time: check NTP"
    ]
    assert said(PeerNow("a", clock_ahead=timedelta(milliseconds=-57))) == []
    assert "certificate that expires" in said(PeerNow("a", certificate_ends=NOW + timedelta(days=13)))[0]
