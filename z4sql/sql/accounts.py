"""Applies the access file to MySQL logins: passwords, throttling, connection limits and the audit log."""

import asyncio
from collections.abc import Callable
from secrets import token_bytes
from typing import Final

from z4sql.access.access_log import AccessLog
from z4sql.access.shares import is_within_share
from z4sql.access.throttle import FIRST_DELAY_S, LoginThrottle, Throttled
from z4sql.access.users import PasswordHashes, User
from z4sql.mysql.errors import SqlError, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.wire.login import PasswordProof


class AccessDenied(SqlError):
    """The login error (1045). Its message is the same for an unknown user and a wrong password."""

    code = ErrorCode.ACCESS_DENIED_ERROR
    text = "Access denied for user '{}'@'{}' (using password: {})"


Users = Callable[[str], User | None]
"""A function that returns the user with the given name, or None if there is no such user."""

_DUMMY_USER: Final = User("", frozenset(), passwords=(PasswordHashes(token_bytes(32), token_bytes(20)),))
"""A dummy user, so that a login with an unknown name takes the same steps as one with a wrong password."""


class LoginThrottled(SqlError):
    """The error for a login that was rejected, without a password check, after too many failures.

    It uses MySQL's error code for a temporarily locked account.
    """

    code = ErrorCode.USER_ACCESS_DENIED_FOR_USER_ACCOUNT_BLOCKED_BY_PASSWORD_LOCK
    text = "Access denied for user '{}'@'{}': too many failed logins from this address. Retry later"


class SqlAccounts:
    """The password checker of the SQL port, which also throttles failures and writes the audit log."""

    def __init__(self, users: Users, first_delay_s: float = FIRST_DELAY_S) -> None:
        """Create a password checker for `users`.

        `first_delay_s` is the delay, in seconds, that is imposed after a first failed login.
        """
        self._users = users
        self._throttle = LoginThrottle(first_delay_s)
        self._log = AccessLog("sql")

    async def verify(self, name: str, host: str, proof: PasswordProof) -> None:
        """Check that the user may log in, and that `proof` matches one of the user's passwords.

        Raises:
            AccessDenied: If the user is unknown or lacks the ``read`` role, or the password is wrong.
            LoginThrottled: If other attempts for this name and host keep failing.
        """
        try:
            await self._throttle.wait(name, host)
        except (Throttled, asyncio.CancelledError) as error:
            self._log.record_failure(name, host, "THROTTLED", is_known=self._users(name) is not None)
            if not isinstance(error, Throttled):
                raise
            raise LoginThrottled(name, host) from None

        user = self._users(name)
        is_known = user is not None
        if user is None or not user.passwords or not user.can_read:
            user = _DUMMY_USER

        # Check every password, even after a match and for the dummy user.
        matches = [proof.matches(password.sha2, password.native) for password in user.passwords]
        if user is _DUMMY_USER or not any(matches):
            self._throttle.record_failure(name, host, is_known=is_known)
            self._log.record_failure(name, host, "WRONG_PASSWORD", is_known=is_known)
            used_password = "YES" if proof.response else "NO"
            raise AccessDenied(name, host, used_password)

        self._log.record_login(name, host)

    def require_slot(self, name: str, held: int, free: int) -> None:
        """Raise error 1226 if the user has reached its own connection limit, or its share of the server's."""
        user = self._users(name)
        if user is not None and 0 < user.max_connections <= held:
            raise mysql_error(ErrorCode.USER_LIMIT_REACHED, name, user.max_connections)
        if not is_within_share(user, held, free):
            raise mysql_error(ErrorCode.USER_LIMIT_REACHED, name, held)

    def record_denial(self, name: str, host: str, command: str) -> None:
        self._log.record_denial(name, host, command)

    def flush(self) -> None:
        self._log.flush()
