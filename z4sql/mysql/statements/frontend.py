"""The SQL front end, which handles session statements itself and passes queries to a `QueryRunner`."""

import re
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import assert_never

import pyarrow as pa
from sqlglot import exp
from sqlglot.tokenizer_core import TokenType as T

from z4sql.mysql.context import (
    EVERYTHING,
    NO_REPLICA,
    Grant,
    ReplicaPosition,
    ResourceLimits,
    StatementContext,
)
from z4sql.mysql.dictionary.catalog import HelpTopic, ServerCatalog
from z4sql.mysql.dictionary.system_variables import Value
from z4sql.mysql.errors import SqlError, SqlSyntaxError, UnknownDatabase, UnknownTable, mysql_error
from z4sql.mysql.errors.codes import ErrorCode
from z4sql.mysql.lowering.user_variables import assigned_columns, split_initial
from z4sql.mysql.parser.grammar import INTO, nesting_error, parse_query
from z4sql.mysql.parser.tokens import Cursor, Statement, Verb, classify_statement, read_statement
from z4sql.mysql.result import (
    ObservedBatches,
    Ok,
    Result,
    ResultSet,
    encode_for_client,
)
from z4sql.mysql.statements.explain import PlanFormat, format_plan, read_explain, rewritten_query_note
from z4sql.mysql.statements.fixed_results import result_set, table_columns, text_columns
from z4sql.mysql.statements.metering import Meter
from z4sql.mysql.statements.prepared import (
    Parameter,
    PreparedStatement,
    as_prepared,
    bind_defaults,
    placeholders,
    read_deallocate,
    read_execute,
    read_prepare,
)
from z4sql.mysql.statements.process_list import ProcessList
from z4sql.mysql.statements.runner import CacheMiss, QueryRunner, run_off_loop_if_long
from z4sql.mysql.statements.session import (
    NO_ACCOUNTS,
    NO_DIAGNOSTICS,
    Diagnostics,
    Session,
    UserDirectory,
    reads_diagnostics,
)
from z4sql.mysql.statements.set import set_statement, split_set_statement
from z4sql.mysql.statements.show import Show, find_condition
from z4sql.mysql.statements.system_rows import ServerState, static_rows
from z4sql.mysql.statements.user_variables import assign_row, cell_value
from z4sql.mysql.values.types import ResultColumn, Scalar

_TIME_HINT = re.compile(r"MAX_EXECUTION_TIME\s*\(\s*(\d{1,10})\s*\)", re.IGNORECASE)
_NOT_PREPARABLE = frozenset(
    {
        ErrorCode.PARSE_ERROR,
        ErrorCode.NO_SUCH_TABLE,
        ErrorCode.BAD_FIELD_ERROR,
        ErrorCode.BAD_DB_ERROR,
        ErrorCode.NO_DB_ERROR,
        ErrorCode.OPTION_PREVENTS_STATEMENT,
        ErrorCode.NOT_SUPPORTED_YET,
        ErrorCode.UNSUPPORTED_PS,
        ErrorCode.SP_DOES_NOT_EXIST,
        ErrorCode.TOO_MANY_TABLES,
        ErrorCode.TOO_MANY_FIELDS,
        ErrorCode.STACK_OVERRUN_NEED_MORE,
        ErrorCode.CAPACITY_EXCEEDED,
    }
)
"""The error codes that are reported at prepare time, because no parameter values can fix them."""


class Front:
    """The SQL front end, which manages sessions and executes their statements.

    Canceling the task that awaits `execute` cancels the query.

    Args:
        runner: The service that executes queries.
        connections: The server's open connections. Administrators can list and kill any user's connections.
        now_us: A function that returns the current UTC time in microseconds.
        limits: The server's resource limits for queries.
        users: The user accounts and their current permissions. By default, every user has read access.
        position: The object that reports the SQL replica's last applied log index and its replication lag.
        facts: Values of system variables that are specific to this server, such as its port.
    """

    def __init__(
        self,
        runner: QueryRunner,
        catalog: ServerCatalog,
        connections: ProcessList,
        now_us: Callable[[], int],
        *,
        limits: ResourceLimits | None = None,
        users: UserDirectory = NO_ACCOUNTS,
        position: ReplicaPosition = NO_REPLICA,
        facts: Mapping[str, Value] | None = None,
    ) -> None:
        self._runner = runner
        self._catalog = catalog
        self._connections = connections
        self._now_us = now_us
        self._limits = limits if limits is not None else ResourceLimits()
        self._users = users
        self._position = position
        self._facts = facts
        self.meter = Meter()
        self._started_us = now_us()
        self._statements = 0

    def open_session(
        self, connection_id: int, user: str, host: str, database: str | None, attributes: dict[str, str]
    ) -> Session:
        """Create the session for a new connection.

        Raises:
            UnknownDatabase: If `database` does not exist (1049).
        """
        known = self._known_database(database) if database else None
        return Session(connection_id, user, host, known, attributes, limits=self._limits, facts=self._facts)

    def reset_session(self, session: Session) -> None:
        session.reset()

    def close_session(self, session: Session) -> None:
        session.reset()

    def use_database(self, session: Session, name: str) -> None:
        """Set the session's default database.

        Raises:
            UnknownDatabase: If the database does not exist (1049).
        """
        session.database = self._known_database(name)

    async def execute(self, session: Session, sql: str) -> Result:
        """Execute one SQL statement and return its result.

        Raises:
            SqlError: If the statement is invalid, is not permitted or fails.
        """
        execution = self._execute_text(session, sql)
        return await self.meter.counted(sql, self._finish_statement(session, execution))

    async def prepare(self, session: Session, sql: str) -> PreparedStatement:
        """Parse and validate `sql`, and return it as a prepared statement.

        Its `columns` are empty if they cannot be determined without the parameter values.

        Raises:
            SqlError: If the statement has an error that no parameter values can fix.
        """
        session.started_s = time.monotonic()
        with _record_errors(session):
            return await self._prepare(session, sql)

    async def execute_prepared(
        self, session: Session, statement: PreparedStatement, parameters: Sequence[Parameter]
    ) -> Result:
        """Execute a statement returned by `prepare`, with one value in `parameters` per placeholder.

        Raises:
            SqlError: If the parameters are invalid or the statement fails.
        """
        execution = self._bind_and_execute(session, statement, parameters)
        return await self.meter.counted(statement.sql, self._finish_statement(session, execution))

    async def _finish_statement(self, session: Session, execution: Awaitable[Result]) -> Result:
        """Await a statement's result, update the session, and convert it to the client's character set."""
        self._statements += 1
        session.started_s = time.monotonic()
        with _record_errors(session):
            result = await execution
            session.row_count = 0 if isinstance(result, Ok) else -1
            encode_for_client(result, session.variable("character_set_results"))
            return result

    def field_list(self, session: Session, table: str) -> tuple[ResultColumn, ...]:
        """Return the columns of `table` in the session's default database, for COM_FIELD_LIST.

        Raises:
            UnknownTable: If the table does not exist (1146).
        """
        database = session.database or self._catalog.database
        found = self._catalog.table(database, table)
        if found is None:
            raise UnknownTable(f"Table '{database}.{table}' doesn't exist")
        return table_columns(found)

    def statistics(self, session: Session) -> str:
        """Return the response to COM_STATISTICS, with the counters that SHOW STATUS reports to `session`."""
        status = dict(self.server_state(session).status(of_session=False))
        uptime_s = int(status["Uptime"])
        statements = int(status["Questions"])
        rate = statements / max(1, uptime_s)
        return (
            f"Uptime: {uptime_s}  Threads: {status['Threads_connected']}  Questions: {statements}  "
            f"Slow queries: 0  Opens: 0  Flush tables: 0  Open tables: 0  Queries per second avg: {rate:.3f}"
        )

    async def _execute_text(self, session: Session, sql: str) -> Result:
        cached_result = await self._serve_cached(session, sql)
        if cached_result is not None:
            return cached_result

        source = await self._read(session, sql)
        return await self._execute(session, source)

    async def _read(self, session: Session, sql: str) -> Statement:
        try:
            return await read(sql, session)
        except SqlError:
            session.diagnostics = NO_DIAGNOSTICS
            raise

    async def _execute(self, session: Session, source: Statement) -> Result:
        # A statement clears the diagnostics of its predecessor. One that reads them, such as SHOW WARNINGS,
        # clears them only if it fails.
        reads_warnings = reads_diagnostics(session.named_statements.meant(source))
        if not reads_warnings:
            session.diagnostics = NO_DIAGNOSTICS

        try:
            return await self._dispatch(session, source)
        except SqlError:
            if reads_warnings:
                session.diagnostics = NO_DIAGNOSTICS
            raise
        except RecursionError:
            raise nesting_error() from None

    async def _prepare(self, session: Session, sql: str) -> PreparedStatement:
        source = await read(sql, session)
        columns = await self._describe(session, source, placeholders(source))
        return PreparedStatement.of(sql, source, columns)

    async def _bind_and_execute(
        self, session: Session, statement: PreparedStatement, parameters: Sequence[Parameter]
    ) -> Result:
        """Execute a prepared statement as text. Its columns keep the names that they got at prepare time."""
        text = statement.text(parameters)
        if not text:
            return Ok()  # The statement consists only of a comment.

        result = await self._execute_text(session, text)
        if isinstance(result, ResultSet) and statement.names:
            result.columns = as_prepared(result.columns, statement.names)
        return result

    async def _prepare_named(self, session: Session, source: Statement) -> None:
        """Execute a PREPARE statement. See "PREPARE Statement" in the MySQL manual.

        An existing statement with the same name is deallocated even if preparing the new one fails.
        """
        name, text = read_prepare(source, session.user_variables)
        statements = session.named_statements
        statements.deallocate(name)
        statements.require_capacity(text)

        statement = await self._prepare(session, text)
        statements.add(name, statement)

    async def _dispatch(self, session: Session, source: Statement) -> Result:
        verb = classify_statement(source)
        match verb:
            case Verb.QUERY:
                return await self._select(session, source)
            case Verb.EXPLAIN:
                return await self._explain(session, source)
            case Verb.SHOW:
                listing = self._show(session, source).show()
                return await self._run_listing(session, source, listing)
            case Verb.CHECK:
                return self._show(session, source).check()
            case Verb.SET if source.word(1) == "STATEMENT":
                return await self._set_for_statement(session, source)
            case Verb.SET:
                warning_count = await self._set(session, source)
                return Ok(warning_count)
            case Verb.USE:
                self.use_database(session, parse_use(source))
            case Verb.KILL:
                await self._kill(session, source)
            case Verb.DO:
                expressions = Cursor(source, 1).rest()
                await self._run_and_discard(session, "SELECT " + expressions)
                return Ok(session.diagnostics.count)
            case Verb.HELP:
                return help_statement(source, self._catalog)
            case Verb.PREPARE:
                await self._prepare_named(session, source)
            case Verb.EXECUTE:
                name, values = read_execute(source, session.user_variables)
                statement = session.named_statements.get(name, "EXECUTE")
                return await self._bind_and_execute(session, statement, values)
            case Verb.DEALLOCATE:
                name = read_deallocate(source)
                # This raises if the name is unknown.
                session.named_statements.get(name, "DEALLOCATE PREPARE")
                session.named_statements.deallocate(name)
            case Verb.NO_OPERATION | Verb.NOTHING:
                pass
            case _:
                assert_never(verb)
        return Ok()

    async def _select(self, session: Session, source: Statement) -> Result:
        """Run a query and return its rows, or store its row in the variables of its INTO clause."""
        query = await self._parse_query(session, source)
        result = await self._query(session, source, query)
        variables = query.meta.get(INTO)
        if variables is None:
            return result

        await assign_row(session.user_variables, variables, result)
        session.diagnostics = Diagnostics.of(result.warnings)
        return Ok(session.diagnostics.count)

    async def _serve_cached(self, session: Session, text: str) -> ResultSet | None:
        """Run a repeated query from the statement cache, without parsing it.

        The cache also matches a query that differs only in its values. Return None if `text` must be parsed.
        """
        cached = self._runner.find_cached(text, session.reading_modes)
        if cached is None:
            return None

        # The context captures the previous statement's warning count, so create it before clearing that.
        context = self._context(session)
        session.diagnostics = NO_DIAGNOSTICS
        result = await self._runner.run_cached(cached, context)
        if isinstance(result, CacheMiss):
            return None

        result.batches = self._track_result(session, result)
        return result

    async def _query(
        self, session: Session, source: Statement, parsed: exp.Expression | None = None
    ) -> ResultSet:
        """Run a query on any kind of table. SHOW, SET, DO and KILL also run their internal queries here."""
        parsed = parsed or await self._parse_query(session, source)
        query, initializers = split_initial(parsed)
        for select in initializers:
            await self._run_and_discard(session, select)
        query, window = without_limit(query, source)

        context = self._context(session, source.hints)
        server_state = self.server_state(session)
        system_rows = partial(static_rows, view=server_state, catalog=self._catalog)

        # `_serve_cached` skips this method and `_select`, so a query that needs their steps is not cached.
        is_cacheable = (
            query is parsed and not source.hints and ":=" not in source.text and INTO not in parsed.meta
        )
        result = await self._runner.run(query, source.text, context, system_rows, cache=is_cacheable)

        # A column such as `@a := id` leaves the value of the last row in its variable.
        assignments = assigned_columns(query, len(result.columns))

        def assign_variables(last_batch: pa.RecordBatch) -> None:
            for index, name in assignments:
                session.user_variables[name] = cell_value(last_batch.column(index), result.columns[index])

        on_last_batch = assign_variables if assignments else None
        result.batches = self._track_result(session, result, window, on_last_batch)
        return result

    async def _run_listing(self, session: Session, source: Statement, listing: str | ResultSet) -> ResultSet:
        """Return the result of SHOW or DESCRIBE, given either a SELECT to run or a finished result.

        Raises:
            SqlSyntaxError: If the client's WHERE condition has a syntax error (1064).
        """
        if isinstance(listing, ResultSet):
            return listing

        try:
            query = await read(listing, session)
            return await self._query(session, query)
        except SqlSyntaxError:
            # The client never saw the generated SELECT, so report the position in its own statement.
            raise source.problem(find_condition(source)) from None

    async def _values(self, session: Session, expressions: Sequence[str]) -> list[Scalar]:
        """Evaluate SQL expressions with a single SELECT, and return their values.

        Raises:
            SqlError: If the SELECT fails.
        """
        saved_found_rows = session.found_rows
        select_list = ", ".join(f"({expression})" for expression in expressions)
        source = await read(f"SELECT {select_list} LIMIT 1", session)
        result = await self._query(session, source)

        values: list[Scalar] = []
        async for batch in result.batches:
            values = [
                cell_value(cells, column) for cells, column in zip(batch.columns, result.columns, strict=True)
            ]

        # An internal query must not change FOUND_ROWS().
        session.found_rows = saved_found_rows
        return values

    def _track_result(
        self,
        session: Session,
        result: ResultSet,
        window: tuple[int, int] | None = None,
        on_last_batch: Callable[[pa.RecordBatch], None] | None = None,
    ) -> ObservedBatches:
        """Wrap the batches of `result` to update the session's row count and warnings at the end.

        Args:
            window: For SQL_CALC_FOUND_ROWS, the half-open range of rows to return. All rows are still
                counted.
            on_last_batch: A callback that receives the last non-empty batch after all batches have been read.
        """
        total_rows = 0
        last_batch: pa.RecordBatch | None = None

        def on_batch(batch: pa.RecordBatch) -> pa.RecordBatch:
            nonlocal total_rows, last_batch
            rows_before = total_rows
            total_rows += batch.num_rows

            if window is not None:
                # Convert the window to positions in this batch. The slice is empty if they do not overlap.
                window_start, window_end = window
                start = min(max(window_start - rows_before, 0), batch.num_rows)
                end = min(max(window_end - rows_before, 0), batch.num_rows)
                batch = batch.slice(start, end - start)

            if on_last_batch is not None and batch.num_rows:
                last_batch = batch
            return batch

        def on_end(error: BaseException | None) -> None:
            # A cancellation or an internal error leaves the session unchanged.
            if error is not None and not isinstance(error, SqlError):
                return

            if error is None and on_last_batch is not None and last_batch is not None:
                on_last_batch(last_batch)

            session.found_rows = total_rows
            if result.warnings.count:
                session.diagnostics = Diagnostics.of(result.warnings)
            if error is not None:
                session.diagnostics = session.diagnostics.with_error(error)

        return ObservedBatches(result.batches, on_batch, on_end)

    async def _run_and_discard(self, session: Session, query: str) -> None:
        """Run `query` to its end for its side effects, and discard its rows."""
        source = await read(query, session)
        result = await self._query(session, source)
        async for _ in result.batches:
            continue

    async def _set(self, session: Session, source: Statement) -> int:
        """Execute a SET statement and return the number of warnings."""
        warnings = await set_statement(source, session, partial(self._values, session))
        session.diagnostics = session.diagnostics.with_conditions(warnings)
        return session.diagnostics.count

    async def _set_for_statement(self, session: Session, source: Statement) -> Result:
        """Execute ``SET STATEMENT ... FOR ...``, which sets variables for a single statement.

        See "SET STATEMENT" in the MariaDB manual.
        """
        settings, statement = split_set_statement(source)
        saved = session.saved()
        try:
            await self._set(session, settings)
            result = await self._execute(session, statement)

            # The rows are sent after the variables have been restored.
            if isinstance(result, ResultSet):
                result.write_timeout_s = session.write_timeout_s
            return result
        finally:
            session.restore(saved)

    async def _explain(self, session: Session, source: Statement) -> ResultSet:
        explain = read_explain(source)
        if explain is None:
            listing = self._show(session, source).describe()
            return await self._run_listing(session, source, listing)

        query = await self._parse_query(session, explain.query)
        await self._query_columns(session, explain.query)  # This raises if the query is invalid.
        context = self._context(session, explain.query.hints)
        steps = await self._runner.explain(query, explain.query.text, context, explain.analyze)

        plan_output = format_plan(steps, explain.format, self._catalog.scan_key)
        if explain.format is not PlanFormat.TREE:
            plan_output.warnings.precede([rewritten_query_note(query)])
            session.diagnostics = Diagnostics.of(plan_output.warnings)
        return plan_output

    async def _kill(self, session: Session, source: Statement) -> None:
        """Execute a KILL statement. See "KILL Statement" in the MySQL manual.

        Raises:
            SqlError: If the connection does not exist (1094), or belongs to another user and the session's
                user is not an administrator (1095).
        """
        cursor = Cursor(source, 1)
        query_only = cursor.accept_any("QUERY", "CONNECTION") == "QUERY"
        (value,) = await self._values(session, [cursor.rest()])
        by_user = None if self._is_administrator(session) else session.user

        if isinstance(value, str) and re.fullmatch(r" *[0-9]{1,20} *", value):
            value = int(value)  # DBeaver binds the ID as a string.
        connection_id = value if isinstance(value, int) else 0  # No connection has the ID 0.
        self._connections.kill(connection_id, query_only=query_only, by_user=by_user)

    async def _describe(
        self, session: Session, source: Statement, offsets: tuple[int, ...]
    ) -> tuple[ResultColumn, ...]:
        """Return the result columns of a statement that is being prepared.

        Return an empty tuple if the columns cannot be determined without the parameter values.

        Raises:
            SqlError: If the statement has an error that no parameter values can fix.
        """
        classify_statement(source)  # This raises if the statement is not supported.
        bound = source
        if source.tokens:
            bound = read_statement(bind_defaults(source), source.modes)

        try:
            return await self._columns(session, bound)
        except SqlError as error:
            # A construct may be unsupported with the default values, but supported with the actual ones.
            may_depend_on_values = bool(offsets) and error.code == ErrorCode.NOT_SUPPORTED_YET
            if error.code in _NOT_PREPARABLE and not may_depend_on_values:
                raise
        except RecursionError:
            raise nesting_error() from None
        return ()

    async def _columns(self, session: Session, source: Statement) -> tuple[ResultColumn, ...]:
        """Return the result columns of a statement that has no placeholders, without executing it."""
        match classify_statement(source):
            case Verb.QUERY:
                return await self._query_columns(session, source)
            case Verb.SHOW:
                return await self._listed_columns(session, self._show(session, source).show())
            case Verb.CHECK:
                return self._show(session, source).check().columns
            case Verb.HELP:
                return help_statement(source, self._catalog).columns
            case Verb.SET if source.word(1) == "STATEMENT":
                _, statement = split_set_statement(source)
                return await self._columns(session, statement)
            case Verb.EXPLAIN:
                explain = read_explain(source)
                if explain is not None:
                    return format_plan([], explain.format, self._catalog.scan_key).columns
                return await self._listed_columns(session, self._show(session, source).describe())
            case Verb.PREPARE | Verb.EXECUTE | Verb.DEALLOCATE:
                raise mysql_error(ErrorCode.UNSUPPORTED_PS)
            case _:
                return ()

    async def _listed_columns(self, session: Session, listing: str | ResultSet) -> tuple[ResultColumn, ...]:
        if isinstance(listing, ResultSet):
            return listing.columns
        query = await read(listing, session)
        return await self._query_columns(session, query)

    async def _query_columns(self, session: Session, source: Statement) -> tuple[ResultColumn, ...]:
        parsed = await self._parse_query(session, source)
        query, _ = split_initial(parsed)
        context = self._context(session, source.hints)
        return await self._runner.describe(query, source.text, context)

    async def _parse_query(self, session: Session, source: Statement) -> exp.Expression:
        """Parse and validate a query, and return its syntax tree.

        Raises:
            SqlSyntaxError: If the query has a syntax error or an unbound placeholder (1064).
        """
        for at, token in enumerate(source.tokens):
            if token.token_type is T.PLACEHOLDER:
                raise source.problem(at)
        return await run_off_loop_if_long(source.text, session, parse_query, source)

    def _context(self, session: Session, hints: Sequence[str] = ()) -> StatementContext:
        # If several comments have a MAX_EXECUTION_TIME hint, the last one applies.
        hinted_ms = 0
        for hint in hints:
            found = _TIME_HINT.search(hint)
            if found is not None:
                hinted_ms = int(found[1])

        context = session.context(self._now_us(), hinted_time_ms=hinted_ms, grant=self._grant(session))
        return replace(context, position=self._position)

    def _is_administrator(self, session: Session) -> bool:
        user = self._users.by_name(session.user)
        return user is not None and user.is_admin

    def _grant(self, session: Session) -> Grant:
        """Return the rows that the session's user is currently permitted to read.

        Raises:
            SqlError: If the user was deleted or lost read permission after logging in (1045).
        """
        user = self._users.by_name(session.user)
        if user is None or not user.can_read:
            raise mysql_error(ErrorCode.ACCESS_DENIED_ERROR, session.user, session.host)
        return EVERYTHING if user.is_admin else user.grant

    def _show(self, session: Session, source: Statement) -> Show:
        return Show(source, session, self._catalog, self._users)

    def server_state(self, session: Session) -> ServerState:
        """Return the server state that `session` is permitted to see, for generating system table rows."""
        user = self._users.by_name(session.user)
        reads_all_rows = user is not None and (user.is_admin or user.grant.everything)
        return ServerState(
            session,
            self._connections,
            self._catalog.database,
            everything=self._is_administrator(session),
            uptime_s=self._uptime_s(),
            statements=self._statements,
            is_restricted=not reads_all_rows,
        )

    def _uptime_s(self) -> int:
        return max(0, self._now_us() - self._started_us) // 1_000_000

    def _known_database(self, name: str) -> str:
        if name.lower() not in self._catalog.databases():
            raise UnknownDatabase(f"Unknown database '{name}'")
        return name.lower()


async def read(sql: str, session: Session) -> Statement:
    """Tokenize the statement `sql` according to the session's `sql_mode`.

    Raises:
        SqlError: If the text is not a valid statement. See `read_statement`.
    """
    return await run_off_loop_if_long(sql, session, read_statement, sql, session.reading_modes)


@contextmanager
def _record_errors(session: Session) -> Iterator[None]:
    """Record any `SqlError` raised in the `with` block for SHOW WARNINGS, and re-raise it."""
    try:
        yield
    except SqlError as error:
        session.diagnostics = session.diagnostics.with_error(error)
        session.row_count = -1
        raise


# Helpers for SQL_CALC_FOUND_ROWS, HELP and USE.


def without_limit(query: exp.Expression, source: Statement) -> tuple[exp.Expression, tuple[int, int] | None]:
    """Remove LIMIT and OFFSET from a SQL_CALC_FOUND_ROWS query, so that all its rows can be counted.

    Returns:
        The query to run and the half-open range of rows to send to the client. Any other query is returned
        unchanged, with None as the range.
    """
    limit = query.args.get("limit")
    if limit is None:
        return query, None

    # The option is among the modifiers that directly follow SELECT.
    if not any(source.word(at) == "SQL_CALC_FOUND_ROWS" for at in range(1, 8)):
        return query, None

    offset = query.args.get("offset")
    start = 0 if offset is None else int(offset.expression.name)
    end = start + int(limit.expression.name)

    query = query.copy()
    query.set("limit", None)
    query.set("offset", None)
    return query, (start, end)


def help_statement(source: Statement, catalog: ServerCatalog) -> ResultSet:
    """Return the topic that a HELP statement matches, or a list of names unless there is exactly one.

    See "HELP Statement" in the MySQL manual.
    """
    cursor = Cursor(source, 1)
    wanted = cursor.name() if source.word(1) else cursor.string()
    cursor.end()

    topics = catalog.find_help_topics(wanted)
    if len(topics) == 1:
        return result_set(text_columns(*HelpTopic._fields), topics)
    return result_set(text_columns("name", "is_it_category"), [(topic.name, "N") for topic in topics])


def parse_use(source: Statement) -> str:
    """Parse a USE statement and return the database name."""
    cursor = Cursor(source, 1)
    name = cursor.name()
    cursor.end()
    return name
