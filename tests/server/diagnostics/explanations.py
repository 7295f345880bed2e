"""Reads the explanation of a task from a real peer."""

from tests.server.diagnostics.brevity import check_brevity
from tests.sql_queries import query_replica


def explain(port: int, namespace: str, task_id: str, user: str = "root", password: str = "") -> str:
    sql = "SELECT explanation FROM task_explanations WHERE namespace = %s AND task_id = %s ORDER BY line"
    rows = query_replica(port, sql, namespace, task_id, user=user, password=password)
    return check_brevity("\n".join(line for (line,) in rows))
