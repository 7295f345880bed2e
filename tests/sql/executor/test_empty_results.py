"""Tests the note about a namespace that does not exist."""

from contextlib import closing

from tests.mysql.front_driver import rows_of
from tests.sql.service import create_service
from tests.tasks.task_log import TaskLog, opened
from z4sql.access.users import Grant
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.tasks.formats.model import NewTask

SELECT = "SELECT id FROM tasks WHERE deliver_at > '2000-01-01' AND attempts = 0 AND namespace "


async def test_note_follows_the_literal_the_grant_and_the_setting_of_each_run(tmp_path):
    log, machine = TaskLog(), opened(tmp_path)
    log.create(machine, [NewTask(name) for name in ("reminders", "shop.mail", "shop.mails.eu")])
    service, _ = create_service(machine)

    async def find_notes(condition, *, is_cached=False, **settings):
        context = StatementContext(log.wall_us, **settings)
        sql = SELECT + condition
        if is_cached:
            result = await service.run_cached(service.find_cached(sql, frozenset()), context)
        else:
            result = await service.run(parse(sql), sql, context, cache=True)
        await rows_of(result)
        return [note.message for note in result.warnings.conditions]

    with closing(machine), closing(service):
        assert await find_notes("= 'reminder'") == [
            "Namespace 'reminder' does not exist. Did you mean 'reminders'?"
        ]
        for name, settings, expected in (
            ("reminders", {}, None),
            ("REMINDERS", {}, ". Did you mean 'reminders'?"),
            ("zzz", {}, ""),
            ("shop.mails", {}, ". Did you mean 'shop.mail'?"),
            ("shop.mails", {"grant": Grant(("shop.mails*",))}, ". Did you mean 'shop.mails.eu'?"),
            ("shop.mails", {"grant": Grant(("shop.mails",))}, ""),
            ("reminder", {"variable": lambda name: 0 if name == "sql_notes" else 1024}, None),
        ):
            notes = [] if expected is None else [f"Namespace '{name}' does not exist{expected}"]
            assert await find_notes(f"= '{name}'", is_cached=True, **settings) == notes

        for condition in (
            "LIKE 'reminder_x%'",
            "IN ('reminder', 'reminders')",
            "= 'reminders' AND priority = 7",
        ):
            assert await find_notes(condition) == []
