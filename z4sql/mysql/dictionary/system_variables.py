"""System variables: names, defaults, types and scopes. MySQL manual: Server System Variable Reference."""

import tomllib
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from z4sql.mysql.errors import mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.values.types import Kind, SqlType

Value = str | int | float | None

SELECT_LIMIT_NONE = 2**64 - 1
_FILE: Final = Path(__file__).with_name("system_variables.toml")
_WITHOUT_VALUE: Final = frozenset({"proxy_user", "secure_file_priv"})
"""Variables whose default is NULL, which TOML cannot represent."""
_SIGNED: Final = frozenset(
    {
        "innodb_buffer_pool_size",
        "max_digest_length",
        "ngram_token_size",
        "optimizer_trace_limit",
        "optimizer_trace_offset",
        "ssl_session_cache_timeout",
    }
)
"""Integer variables that are signed. All other non-boolean integer variables are unsigned."""
_MAX_TEXT_CHARACTERS: Final = 1024


class VariableScope(Enum):
    """The scope of a system variable (session, global or both) and whether a session can set it.

    Each value is the name of a section in system_variables.toml.
    """

    BOTH = "both"
    BOTH_SET_GLOBALLY = "both_set_globally"
    GLOBAL = "global"
    GLOBAL_FIXED = "global_fixed"
    SESSION = "session"
    SESSION_FIXED = "session_fixed"

    @property
    def of_session(self) -> bool:
        """Whether the variable has a session value."""
        return self not in (VariableScope.GLOBAL, VariableScope.GLOBAL_FIXED)

    @property
    def of_server(self) -> bool:
        """Whether the variable has a global value."""
        return self not in (VariableScope.SESSION, VariableScope.SESSION_FIXED)


@dataclass(slots=True, frozen=True)
class Variable:
    """The definition of a system variable.

    If ``boolean`` is true, its values are 0 and 1, which are displayed as OFF and ON.
    """

    name: str
    default: Value
    scope: VariableScope
    boolean: bool = False

    @property
    def type(self) -> SqlType:
        """The type of the column that ``SELECT @@name`` returns."""
        match self.default:
            case int():
                unsigned = not self.boolean and self.name not in _SIGNED
                return SqlType(Kind.UINT if unsigned else Kind.INT)
            case float():
                return SqlType(Kind.DOUBLE)
            case _:
                return SqlType(Kind.STRING, _MAX_TEXT_CHARACTERS)

    def format_value(self, value: Value) -> str:
        """Format ``value`` as SHOW VARIABLES displays it."""
        if value is None:
            return ""
        if self.boolean:
            return "ON" if value else "OFF"
        return f"{value:.6f}" if isinstance(value, float) else str(value)

    def require_settable(self) -> None:
        """Check that a session can set this variable.

        Raises:
            SqlError: If the variable is global (1229), is read-only (1238), or has a read-only session value
                (1621).
        """
        match self.scope:
            case VariableScope.GLOBAL:
                raise mysql_error(ErrorCode.GLOBAL_VARIABLE, self.name)
            case VariableScope.GLOBAL_FIXED | VariableScope.SESSION_FIXED:
                raise mysql_error(ErrorCode.INCORRECT_GLOBAL_LOCAL_VAR, self.name, "read only")
            case VariableScope.BOTH_SET_GLOBALLY:
                raise mysql_error(ErrorCode.VARIABLE_IS_READONLY, self.name)
            case VariableScope.BOTH | VariableScope.SESSION:
                pass


_SECTIONS: Final = tomllib.loads(_FILE.read_text())


def _load_variables() -> dict[str, Variable]:
    variables = {}
    for scope in VariableScope:
        for name, value in _SECTIONS[scope.value].items():
            is_boolean = isinstance(value, bool)

            default: Value = value
            if name in _WITHOUT_VALUE:
                default = None
            elif is_boolean:
                default = int(value)

            variables[name] = Variable(name, default, scope, is_boolean)
    return variables


VARIABLES: dict[str, Variable] = _load_variables()
RANGES: dict[str, tuple[int, int]] = {
    name: (least, greatest) for name, (least, greatest) in _SECTIONS["ranges"].items()
}
"""The minimum and maximum value of numeric variables, keyed by variable name."""
WORDS: dict[str, list[str]] = _SECTIONS["words"]
"""The allowed values of enumerated variables, keyed by variable name and listed in numeric order."""

SYNONYMS = {
    "tx_isolation": "transaction_isolation",
    "tx_read_only": "transaction_read_only",
    "storage_engine": "default_storage_engine",
    "identity": "last_insert_id",
}
"""Maps legacy variable names to their current names."""


def system_variable(name: str) -> Variable:
    """Return the system variable ``name``, ignoring case and resolving synonyms.

    Raises:
        SqlError: If the variable is unknown (1193).
    """
    lowercase = name.lower()
    current_name = SYNONYMS.get(lowercase, lowercase)
    variable = VARIABLES.get(current_name)
    if variable is None:
        raise mysql_error(ErrorCode.UNKNOWN_SYSTEM_VARIABLE, name)
    return variable


def variable_in(scope: str, name: str) -> Variable:
    """Return the system variable that ``@@scope.name`` refers to.

    Args:
        scope: The scope in lowercase, or "" if none was given.
        name: The variable's name.

    Raises:
        SqlError: If the variable is unknown (1193) or exists only in the other scope (1238).
    """
    variable = system_variable(name)
    if scope in ("session", "local") and not variable.scope.of_session:
        raise mysql_error(ErrorCode.INCORRECT_GLOBAL_LOCAL_VAR, variable.name, "GLOBAL")
    if scope == "global" and not variable.scope.of_server:
        raise mysql_error(ErrorCode.INCORRECT_GLOBAL_LOCAL_VAR, variable.name, "SESSION")
    return variable
