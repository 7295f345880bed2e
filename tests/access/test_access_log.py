"""The access log stays bounded during a flood of failed logins."""

from structlog.testing import capture_logs

from z4sql.access.access_log import AccessLog
from z4sql.access.users import new_token


async def test_access_log_is_bounded_and_a_flood_hides_no_known_user() -> None:
    log = AccessLog("sql")
    with capture_logs() as events:
        for number in range(5_000):
            log.record_failure(f"invented{number}", "10.0.0.1", "WRONG_PASSWORD")
            log.record_denial("bob", "10.0.0.1", "Query", f"namespace{number}")
        log.record_failure("ann", "10.0.0.1", "WRONG_PASSWORD", is_known=True)
        log.flush()
    assert len(events) < 110 and sum(event["count"] for event in events) == 10_001
    assert "ann" in {event["user"] for event in events}


def test_no_part_of_a_token_is_logged_if_a_name_has_many_tokens() -> None:
    name = "".join(new_token() for _ in range(20))
    with capture_logs() as events:
        AccessLog("sql").record_failure(name, "10.0.0.1", "WRONG_PASSWORD")

    (event,) = events
    assert ("<token>" * 20).startswith(event["user"])
