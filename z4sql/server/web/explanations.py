"""Serves ``GET /v1/explain``, which the console and ``z4t task explain`` call."""

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from z4sql.access.users import EVERYTHING
from z4sql.proto import z4_pb2 as pb
from z4sql.server.diagnostics.wording import to_line
from z4sql.server.rpc.auth import EXPLAIN, Guard
from z4sql.server.services.explanations import Explainer
from z4sql.tasks.formats.model import id_key


async def serve_explanation(explainer: Explainer, guard: Guard | None, request: Request) -> Response:
    """Explain the task that the query parameters ``namespace`` and ``task_id`` identify.

    The JSON response has the sentences in ``lines``, a command to run in ``remedy``, and ``exists``. The
    task's last error message appears at the end of one of the lines, and also separately in ``error``.
    """
    namespace = request.query_params.get("namespace", "")
    task_id = request.query_params.get("task_id", "")

    admitted = guard and guard.admit_request(EXPLAIN, request)
    if admitted:
        admitted.check(pb.GetTaskRequest(namespace=namespace, task_id=task_id).SerializeToString())
    id_key(namespace, task_id)  # Raises an error if the namespace or the ID is malformed.

    grant = admitted.grant if admitted else EVERYTHING
    ((task, explanation),) = await explainer.explain([(namespace, task_id)], grant)
    content = {
        **explanation._asdict(),
        "exists": task is not None,
        "error": to_line(task.last_error) if task else "",
    }
    return JSONResponse(content, headers={"cache-control": "no-store"})
