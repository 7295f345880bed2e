"""The fixtures that the tests of the MySQL front end share with those of the SQL process."""

from tests.sql.conftest import disable_default_statement_timeout, ours, reference_server, service, theirs

__all__ = ["disable_default_statement_timeout", "ours", "reference_server", "service", "theirs"]
