"""Tests for SHOW GRANTS: users can see their own grants, and administrators can see anyone's."""

from types import SimpleNamespace

import pytest

from tests.mysql.front_driver import NOW_US, FrontDriver
from z4sql.access.users import User, UserRole
from z4sql.mysql.errors import SqlError
from z4sql.mysql.statements.frontend import Front
from z4sql.sql.catalog.catalog import Z4Catalog

USERS = {
    "root": User("root", frozenset({UserRole.ADMIN})),
    "ann": User("ann", frozenset({UserRole.READ})),
    "bob": User("bob", frozenset({UserRole.PRODUCE})),
}
READS = ["GRANT USAGE ON *.* TO `{}`@`%`", "GRANT SELECT ON `z4`.* TO `{}`@`%`"]


def driver(user: str) -> FrontDriver:
    created = FrontDriver(user)
    created.front = Front(
        created.runner,
        Z4Catalog(),
        created.connections,
        lambda: NOW_US,
        users=SimpleNamespace(by_name=USERS.get),
    )
    return created


@pytest.mark.parametrize(
    ("caller", "sql", "user", "lines"),
    [
        ("ann", "SHOW GRANTS", "ann", 2),
        ("ann", "SHOW GRANTS FOR CURRENT_USER", "ann", 2),
        ("ann", "SHOW GRANTS FOR current_user()", "ann", 2),
        ("ann", "SHOW GRANTS FOR 'ann'@'localhost'", "ann", 2),
        ("bob", "SHOW GRANTS", "bob", 1),
        ("root", "SHOW GRANTS FOR 'ann'@'%'", "ann", 2),
        ("root", "SHOW GRANTS FOR `ann`", "ann", 2),
        ("root", "SHOW GRANTS FOR bob@localhost", "bob", 1),
    ],
)
async def test_show_grants_lists_the_privileges_of_the_account(
    caller: str, sql: str, user: str, lines: int
) -> None:
    rows = await driver(caller).rows(sql)
    assert rows == [(line.format(user),) for line in READS[:lines]]


@pytest.mark.parametrize(
    ("caller", "sql", "code"),
    [
        ("ann", "SHOW GRANTS FOR bob", 1142),
        ("ann", "SHOW GRANTS FOR nobody", 1142),
        ("root", "SHOW GRANTS FOR nobody", 1141),
        ("ann", "SHOW GRANTS FOR CURRENT_USER(", 1064),
        ("ann", "SHOW GRANTS FOR ann bob", 1064),
    ],
)
async def test_show_grants_rejects_unauthorized_or_invalid_requests(caller: str, sql: str, code: int) -> None:
    with pytest.raises(SqlError) as caught:
        await driver(caller).run(sql)
    assert caught.value.code == code
