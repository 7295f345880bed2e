"""MySQL's errors and warnings. MySQL manual: Server Error Message Reference."""

from enum import IntEnum, unique
from typing import Self


@unique
class ErrorCode(IntEnum):
    """An error number under MySQL's own name, without the prefix ``ER_``.

    Attributes:
        state: The five-character SQLSTATE.
        template: The usual message, with a placeholder for each argument. If a member declares none, the
            caller supplies the whole message.
    """

    state: str
    template: str

    def __new__(cls, number: int, state: str = "HY000", template: str = "{}") -> Self:
        member = int.__new__(cls, number)
        member._value_ = number
        member.state = state
        member.template = template
        return member

    YES = 1003, "HY000"
    GET_ERRNO = 1030, "HY000", "Got error from storage engine: {}"
    CON_COUNT_ERROR = 1040, "08004", "Too many {}"
    HANDSHAKE_ERROR = 1043, "08S01", "Bad handshake"
    DBACCESS_DENIED_ERROR = 1044, "42000", "Access denied for user '{}'@'%' to database 'mysql'"
    ACCESS_DENIED_ERROR = 1045, "28000", "Access denied for user '{}'@'{}'"
    NO_DB_ERROR = 1046, "3D000"
    UNKNOWN_COM_ERROR = 1047, "08S01", "Unknown command"
    BAD_DB_ERROR = 1049, "42000"
    BAD_TABLE_ERROR = 1051, "42S02", "Unknown table '{}'"
    NON_UNIQ_ERROR = 1052, "23000", "Column '{}' in {} is ambiguous"
    SERVER_SHUTDOWN = 1053, "08S01", "Server shutdown in progress"
    BAD_FIELD_ERROR = 1054, "42S22"
    WRONG_FIELD_WITH_GROUP = 1055, "42000"
    WRONG_GROUP_FIELD = 1056, "42000", "Can't group on '{}'"
    DUP_FIELDNAME = 1060, "42S21", "Duplicate column name '{}'"
    PARSE_ERROR = 1064, "42000"
    EMPTY_QUERY = 1065, "42000", "Query was empty"
    NONUNIQ_TABLE = 1066, "42000", "Not unique table/alias: '{}'"
    NO_SUCH_THREAD = 1094, "HY000", "Unknown thread id: {}"
    KILL_DENIED_ERROR = 1095, "HY000", "You are not owner of thread {}"
    NO_TABLES_USED = 1096, "HY000", "No tables used"
    TOO_BIG_SELECT = (
        1104,
        "42000",
        "The query exceeded the memory limit of {} MB, which it shares with all running queries; select "
        "fewer rows or columns, shorter values, or a shorter range",
    )
    UNKNOWN_ERROR = (
        1105,
        "HY000",
        "Parameter of prepared statement which is set through mysql_send_long_data() is longer than "
        "'max_allowed_packet' bytes",
    )
    UNKNOWN_TABLE = 1109, "42S02", "Unknown table '{}' in information_schema"
    INVALID_GROUP_FUNC_USE = 1111, "HY000", "Invalid use of group function"
    UNKNOWN_CHARACTER_SET = 1115, "42000", "Unknown character set: '{}'"
    TOO_MANY_TABLES = 1116, "HY000", "Too many tables; MySQL can only use {} tables in a join"
    TOO_MANY_FIELDS = 1117, "HY000", "Too many columns"
    CANT_CREATE_THREAD = 1135, "HY000", "Can't create a new thread; try again"
    WRONG_VALUE_COUNT_ON_ROW = 1136, "21S01", "Column count doesn't match value count at row {}"
    MIX_OF_GROUP_FUNC_AND_FIELDS = 1140, "42000"
    NONEXISTING_GRANT = 1141, "42000", "There is no such grant defined for user '{}' on host '%'"
    TABLEACCESS_DENIED_ERROR = 1142, "42000", "SELECT command denied to user '{}'@'{}' for table {}"
    NO_SUCH_TABLE = 1146, "42S02"
    NET_PACKET_TOO_LARGE = 1153, "08S01", "The statement exceeds the size limit of {} bytes"
    NET_PACKETS_OUT_OF_ORDER = 1156, "08S01", "Got packets out of order"
    TOO_MANY_ROWS = 1172, "42000", "Result consisted of more than one row"
    UNKNOWN_SYSTEM_VARIABLE = 1193, "HY000", "Unknown system variable '{}'"
    LOCK_WAIT_TIMEOUT = 1205, "HY000"
    WRONG_ARGUMENTS = 1210, "HY000", "Incorrect arguments to {}"
    WRONG_USAGE = 1221, "HY000", "Incorrect usage of ALL and DISTINCT"
    WRONG_NUMBER_OF_COLUMNS_IN_SELECT = (
        1222,
        "21000",
        "The used SELECT statements have a different number of columns",
    )
    USER_LIMIT_REACHED = (
        1226,
        "42000",
        "User '{}' has exceeded the 'max_user_connections' resource (current value: {})",
    )
    SPECIFIC_ACCESS_DENIED_ERROR = 1227, "42000"
    GLOBAL_VARIABLE = 1229, "HY000", "Variable '{}' is a GLOBAL variable and should be set with SET GLOBAL"
    WRONG_VALUE_FOR_VAR = 1231, "42000", "Variable '{}' can't be set to the value of '{}'"
    WRONG_TYPE_FOR_VAR = 1232, "42000", "Incorrect argument type to variable '{}'"
    NOT_SUPPORTED_YET = (
        1235,
        "42000",
        "This version of z4 doesn't support a user variable assignment {}. Assign with SET or with '@name "
        ":= expression' in the outermost select list, or {}",
    )
    INCORRECT_GLOBAL_LOCAL_VAR = 1238, "HY000", "Variable '{}' is a {} variable"
    OPERAND_COLUMNS = 1241, "21000", "Operand should contain {} column(s)"
    SUBQUERY_NO_1_ROW = 1242, "21000", "Subquery returns more than 1 row"
    UNKNOWN_STMT_HANDLER = 1243, "HY000", "Unknown prepared statement handler ({}) given to {}"
    ILLEGAL_REFERENCE = 1247, "42S22", "Reference '{}' not supported ({})"
    DERIVED_MUST_HAVE_ALIAS = 1248, "42000", "Every derived table must have its own alias"
    TABLENAME_NOT_ALLOWED_HERE = (
        1250,
        "42000",
        "Table '{}' from one of the SELECTs cannot be used in global ORDER clause",
    )
    COLLATION_CHARSET_MISMATCH = 1253, "42000", "COLLATION '{}' is not valid for CHARACTER SET '{}'"
    TOO_BIG_FOR_UNCOMPRESS = 1256, "HY000"
    ZLIB_Z_DATA_ERROR = 1259, "HY000"
    CUT_VALUE_GROUP_CONCAT = 1260, "HY000"
    WARN_DATA_OUT_OF_RANGE = 1264, "22003"
    WARN_DATA_TRUNCATED = 1265, "01000"
    UNKNOWN_COLLATION = 1273, "HY000", "Unknown collation: '{}'"
    UNKNOWN_STORAGE_ENGINE = 1286, "42000", "Unknown storage engine '{}'"
    FEATURE_DISABLED = (
        1289,
        "HY000",
        "The 'SHOW PROCEDURE|FUNCTION CODE' feature is disabled; you need MySQL built with '--with-debug' "
        "to have it working",
    )
    OPTION_PREVENTS_STATEMENT = 1290, "HY000"
    TRUNCATED_WRONG_VALUE = 1292, "22007", "Truncated incorrect {} value: '{}'"
    UNSUPPORTED_PS = 1295, "HY000", "This command is not supported in the prepared statement protocol yet"
    UNKNOWN_TIME_ZONE = 1298, "HY000", "Unknown or incorrect time zone: '{}'"
    INVALID_CHARACTER_STRING = 1300, "HY000", "Invalid utf8mb4 character string"
    WARN_ALLOWED_PACKET_OVERFLOWED = 1301, "HY000"
    SP_DOES_NOT_EXIST = 1305, "42000", "PROCEDURE {} does not exist"
    QUERY_INTERRUPTED = 1317, "70100"
    SP_UNDECLARED_VAR = 1327, "42000", "Undeclared variable: {}"
    SP_FETCH_NO_DATA = 1329, "02000"
    WRONG_OBJECT = 1347, "HY000", "'{}.{}' is not VIEW"
    VIEW_WRONG_LIST = (
        1353,
        "HY000",
        "In definition of view, derived table or common table expression, SELECT list and column names list"
        " have different column counts",
    )
    TRG_DOES_NOT_EXIST = 1360, "HY000", "Trigger does not exist"
    DIVISION_BY_ZERO = 1365, "22012"
    ILLEGAL_VALUE_FOR_TYPE = 1367, "22007", "Illegal double '{}' value found during parsing"
    PS_MANY_PARAM = 1390, "HY000", "Prepared statement contains too many placeholders"
    WRONG_VALUE_FOR_TYPE = 1411, "HY000"
    STMT_HAS_NO_OPEN_CURSOR = 1421, "HY000", "The statement ({}) has no open cursor."
    TOO_BIG_SCALE = 1425, "42000", "Too big scale {} specified for column '{}'. Maximum is {}."
    TOO_BIG_PRECISION = 1426, "42000", "Too-big precision {} specified for '{}'. Maximum is {}."
    M_BIGGER_THAN_D = (
        1427,
        "42000",
        "For float(M,D), double(M,D) or decimal(M,D), M must be >= D (column '').",
    )
    STACK_OVERRUN_NEED_MORE = (
        1436,
        "HY000",
        "The statement is nested too deeply for the engine; use shorter lists",
    )
    TOO_BIG_DISPLAYWIDTH = 1439, "HY000", "Display width out of range for a type (max = {})"
    DATETIME_FUNCTION_OVERFLOW = 1441, "22008"
    MAX_PREPARED_STMT_COUNT_REACHED = (
        1461,
        "42000",
        "Can't create more than max_prepared_stmt_count statements (current value: {})",
    )
    WRONG_VALUE = 1525, "HY000"
    EVENT_DOES_NOT_EXIST = 1539, "HY000", "Unknown event '{}'"
    WRONG_PARAMCOUNT_TO_NATIVE_FCT = (
        1582,
        "42000",
        "Incorrect parameter count in the call to native function '{}'",
    )
    WRONG_PARAMETERS_TO_NATIVE_FCT = 1583, "42000", "Incorrect parameters in the call to native function '{}'"
    VARIABLE_IS_READONLY = (
        1621,
        "HY000",
        "SESSION variable '{}' is read-only. Use SET GLOBAL to assign the value",
    )
    FUNC_INEXISTENT_NAME_COLLISION = (
        1630,
        "42000",
        "FUNCTION z4.{} does not exist. Check the 'Function Name Parsing and Resolution' section in the "
        "Reference Manual",
    )
    UNKNOWN_LOCALE = 1649, "HY000", "Unknown locale: '{}'"
    DATA_OUT_OF_RANGE = 1690, "22003", "A value is out of range in an expression"
    PARTITION_CLAUSE_ON_NONPARTITIONED = 1747, "HY000", "PARTITION () clause on non partitioned table"
    UNKNOWN_EXPLAIN_FORMAT = 1791, "HY000", "Unknown EXPLAIN format name: '{}'"
    MALFORMED_PACKET = 1835, "HY000"
    INVALID_ARGUMENT_FOR_LOGARITHM = 3020, "2201E"
    QUERY_TIMEOUT = 3024, "HY000"
    AGGREGATE_ORDER_FOR_UNION = (
        3028,
        "HY000",
        "Expression #{} of ORDER BY contains aggregate function and applies to a UNION, EXCEPT or INTERSECT",
    )
    AGGREGATE_ORDER_NON_AGG_QUERY = (
        3029,
        "HY000",
        "Expression #{} of ORDER BY contains aggregate function and applies to the result of a non-"
        "aggregated query",
    )
    INCORRECT_TYPE = 3064, "HY000", "Incorrect type for argument 1 in function {}."
    FIELD_IN_ORDER_NOT_SELECT = 3065, "HY000", "{}; this is incompatible with DISTINCT"
    AGGREGATE_IN_ORDER_NOT_SELECT = 3066, "HY000", "{}; this is incompatible with DISTINCT"
    INVALID_JSON_TEXT_IN_PARAM = 3141, "22032", "Invalid JSON text in an argument of a function"
    INVALID_JSON_PATH = (
        3143,
        "42000",
        "Invalid JSON path expression. The error is around character position {}.",
    )
    INVALID_JSON_CHARSET = (
        3144,
        "22032",
        "Cannot create a JSON value from a string with CHARACTER SET 'binary'.",
    )
    INVALID_TYPE_FOR_JSON = (
        3146,
        "22032",
        "Invalid data type for JSON data in argument {} to function {}; a JSON string or JSON type is "
        "required.",
    )
    INVALID_JSON_PATH_WILDCARD = (
        3149,
        "42000",
        "In this situation, path expressions may not contain the * and ** tokens or an array range.",
    )
    JSON_VACUOUS_PATH = 3153, "42000", "The path expression '$' is not allowed in this context."
    JSON_BAD_ONE_OR_ALL_ARG = (
        3154,
        "42000",
        "The oneOrAll argument to {} may take these values: 'one' or 'all'.",
    )
    INVALID_JSON_VALUE_FOR_CAST = 3156, "22018", "Invalid JSON value for CAST to {} from column {} at row 1"
    JSON_DOCUMENT_TOO_DEEP = 3157, "22032", "The JSON document exceeds the maximum depth."
    JSON_DOCUMENT_NULL_KEY = 3158, "22032", "JSON documents may not contain NULL member names."
    SECURE_TRANSPORT_REQUIRED = (
        3159,
        "HY000",
        "Connections using insecure transport are prohibited while --require_secure_transport=ON.",
    )
    INVALID_JSON_PATH_ARRAY_CELL = 3165, "42000", "A path expression is not a path to a cell in an array."
    SERVER_ISNT_AVAILABLE = 3168, "HY000", "Server isn't available"
    CAPACITY_EXCEEDED = (
        3170,
        "HY000",
        "The session's user variables exceed {} bytes; set unused ones to NULL before assigning @{}",
    )
    CTE_RECURSIVE_REQUIRES_UNION = (
        3573,
        "HY000",
        "Recursive Common Table Expression '{}' should contain a UNION",
    )
    CTE_RECURSIVE_REQUIRES_NONRECURSIVE_FIRST = (
        3574,
        "HY000",
        "Recursive Common Table Expression '{}' should have one or more non-recursive query blocks followed"
        " by one or more recursive ones",
    )
    CTE_RECURSIVE_FORBIDS_AGGREGATION = (
        3575,
        "HY000",
        "Recursive Common Table Expression '{}' can contain neither aggregation nor window functions in "
        "recursive query block",
    )
    CTE_RECURSIVE_REQUIRES_SINGLE_REFERENCE = (
        3577,
        "HY000",
        "In recursive query block of Recursive Common Table Expression '{}', the recursive table must be "
        "referenced only once, and not in any subquery",
    )
    WINDOW_NO_SUCH_WINDOW = 3579, "HY000", "Window name '{}' is not defined."
    WINDOW_CIRCULARITY_IN_WINDOW_GRAPH = (
        3580,
        "HY000",
        "There is a circularity in the window dependency graph.",
    )
    WINDOW_NO_CHILD_PARTITIONING = (
        3581,
        "HY000",
        "A window which depends on another cannot define partitioning.",
    )
    WINDOW_NO_INHERIT_FRAME = (
        3582,
        "HY000",
        "Window '{}' has a frame definition, so cannot be referenced by another window.",
    )
    WINDOW_NO_REDEFINE_ORDER_BY = (
        3583,
        "HY000",
        "Window '{}' cannot inherit '{}' since both contain an ORDER BY clause.",
    )
    WINDOW_FRAME_START_ILLEGAL = 3584, "HY000", "Window '{}': frame start cannot be UNBOUNDED FOLLOWING."
    WINDOW_FRAME_END_ILLEGAL = 3585, "HY000", "Window '{}': frame end cannot be UNBOUNDED PRECEDING."
    WINDOW_FRAME_ILLEGAL = (
        3586,
        "HY000",
        "Window '{}': frame start or end is negative, NULL or of non-integral type",
    )
    WINDOW_RANGE_FRAME_ORDER_TYPE = (
        3587,
        "HY000",
        "Window '{}' with RANGE N PRECEDING/FOLLOWING frame requires exactly one deterministic ORDER BY "
        "expression, of numeric or temporal type",
    )
    WINDOW_RANGE_FRAME_TEMPORAL_TYPE = (
        3588,
        "HY000",
        "Window '{}' with RANGE frame has ORDER BY expression of datetime type. Only INTERVAL bound value "
        "allowed.",
    )
    WINDOW_RANGE_FRAME_NUMERIC_TYPE = (
        3589,
        "HY000",
        "Window '{}' with RANGE frame has ORDER BY expression of numeric type, INTERVAL bound value not "
        "allowed.",
    )
    WINDOW_DUPLICATE_NAME = 3591, "HY000", "Window '{}' is defined twice."
    WINDOW_ILLEGAL_ORDER_BY = (
        3592,
        "HY000",
        "Window '{}': ORDER BY or PARTITION BY uses legacy position indication which is not supported, use "
        "expression.",
    )
    WINDOW_INVALID_WINDOW_FUNC_USE = (
        3593,
        "HY000",
        "You cannot use the window function '{}' in this context.'",
    )
    WINDOW_INVALID_WINDOW_FUNC_ALIAS_USE = (
        3594,
        "HY000",
        "You cannot use the alias '{}' of an expression containing a window function in this context.'",
    )
    WINDOW_NESTED_WINDOW_FUNC_USE_IN_WINDOW_SPEC = (
        3595,
        "HY000",
        "You cannot nest a window function in the specification of window '{}'.",
    )
    WINDOW_ROWS_INTERVAL_USE = 3596, "HY000", "Window '{}': INTERVAL can only be used with RANGE frames."
    FIELD_IN_GROUPING_NOT_GROUP_BY = 3602, "HY000", "Argument #{} of GROUPING function is not in GROUP BY"
    CTE_MAX_RECURSION_DEPTH = (
        3636,
        "HY000",
        "Recursive query aborted after {} iterations. Try increasing @@{} to a larger value.",
    )
    MISSING_JSON_TABLE_VALUE = 3665, "22035", "Missing value for JSON_TABLE column '{}'"
    WRONG_JSON_TABLE_VALUE = (
        3666,
        "2203F",
        "Can't store an array or an object in the scalar JSON_TABLE column '{}'",
    )
    TF_MUST_HAVE_ALIAS = 3667, "HY000", "Every table function must have an alias"
    JT_VALUE_OUT_OF_RANGE = 3669, "22003", "Value is out of range for JSON_TABLE's column '{}'"
    REGEXP_BUFFER_OVERFLOW = 3684, "HY000", "The result string is larger than the result buffer."
    REGEXP_ILLEGAL_ARGUMENT = 3685, "HY000", "Illegal argument to a regular expression."
    REGEXP_INDEX_OUTOFBOUNDS_ERROR = 3686, "HY000", "Index out of bounds in regular expression search."
    REGEXP_RULE_SYNTAX = 3688, "HY000", "Syntax error in regular expression on line {}, character {}."
    REGEXP_BAD_ESCAPE_SEQUENCE = 3689, "HY000", "Unrecognized escape sequence in regular expression."
    REGEXP_MISMATCHED_PAREN = 3691, "HY000", "Mismatched parenthesis in regular expression."
    REGEXP_BAD_INTERVAL = 3692, "HY000", "Incorrect description of a {{min,max}} interval."
    REGEXP_MAX_LT_MIN = 3693, "HY000", "The maximum is less than the minumum in a {{min,max}} interval."
    REGEXP_INVALID_BACK_REF = 3694, "HY000", "Invalid back-reference in regular expression."
    REGEXP_MISSING_CLOSE_BRACKET = (
        3696,
        "HY000",
        "The regular expression contains an unclosed bracket expression.",
    )
    REGEXP_INVALID_RANGE = (
        3697,
        "HY000",
        "The regular expression contains an [x-y] character range where x comes after y.",
    )
    REGEXP_STACK_OVERFLOW = 3698, "HY000", "The regular expression is nested too deeply."
    REGEXP_TIME_OUT = 3699, "HY000", "Timeout exceeded in regular expression match."
    REGEXP_PATTERN_TOO_BIG = (
        3700,
        "HY000",
        "The regular expression pattern exceeds limits on size or complexity.",
    )
    CANNOT_CONVERT_STRING = (
        3854,
        "HY000",
        "Cannot convert string x'{}' from binary to utf8mb4. To combine bytes, use CAST(text AS BINARY).",
    )
    REGEXP_INVALID_CAPTURE_GROUP_NAME = 3887, "HY000", "A capture group has an invalid name."
    TABLE_VALUE_CONSTRUCTOR_MUST_HAVE_COLUMNS = (
        3942,
        "HY000",
        "Each row of a VALUES clause must have at least one column, unless when used as source in an INSERT"
        " statement.",
    )
    MULTIPLE_INTO_CLAUSES = 3953, "HY000", "Multiple INTO clauses in one query block."
    MISPLACED_INTO = (
        3954,
        "HY000",
        "Misplaced INTO clause, INTO is not allowed inside subqueries, and must be placed at end of UNION "
        "clauses.",
    )
    USER_ACCESS_DENIED_FOR_USER_ACCOUNT_BLOCKED_BY_PASSWORD_LOCK = 3955, "HY000"
    MISSING_JSON_VALUE = 3966, "22035", "No value was found by 'json_value' on the specified path."
    MULTIPLE_JSON_VALUES = (
        3967,
        "22034",
        "More than one value was found by 'json_value' on the specified path.",
    )
    CHARACTER_SET_MISMATCH = (
        3995,
        "HY000",
        "Character set '{}' cannot be used in conjunction with '{}' in call to {}.",
    )
    REGEX_NUMBER_TOO_BIG = 4007, "HY000", "Decimal number in regular expression is too large."
    CLIENT_INTERACTION_TIMEOUT = (
        4031,
        "HY000",
        "The client was disconnected by the server because of inactivity. See wait_timeout and "
        "interactive_timeout for configuring this behavior.",
    )
