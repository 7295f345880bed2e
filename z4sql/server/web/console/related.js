// The panel that lists a task's parent and children.

import { describeShown, literal, queryRows } from "./api.js";
import { deferred } from "./deferred.js";
import { h, panel, placeholder, sqlLink, unavailablePanel } from "./dom.js";
import { toTask, toTasks } from "./links.js";
import { TASK_COLUMNS, taskTable } from "./task_table.js";
import { isId, metadataTerm } from "./terms.js";

const TITLE = "Related tasks";
const MAX_ROWS = 20;

function fetchRelated({ namespace, id, metadata }) {
  const { parent_id: parent = "", parent_namespace: parentNamespace = namespace, task_id: celeryId } = metadata ?? {};
  const select = (relation, where) => `SELECT '${relation}' AS relation, ${TASK_COLUMNS} FROM all_tasks WHERE ${where}`;
  const isChild = `metadata->>'$.parent_id' = '${id}'`;

  const selects = [];
  // Unlike a comparison with =, this is no error if the user may not read the parent's namespace.
  if (isId(parent))
    selects.push(select("Parent", `id = ${literal(parent)} AND CONCAT(namespace) = ${literal(parentNamespace)}`));
  if (celeryId) {
    // Some Celery retries are separate tasks, such as those that move to another queue.
    selects.push(select("Same Celery task", `metadata->>'$.task_id' = ${literal(celeryId)} AND id <> '${id}'`));
    selects.push(select("Child", `${isChild} AND NOT metadata->>'$.task_id' <=> ${literal(celeryId)}`));
  } else {
    selects.push(select("Child", isChild));
  }

  return queryRows(
    `SELECT *, COUNT(*) OVER () AS row_count FROM (\n${selects.join("\nUNION ALL\n")}\n) AS related ORDER BY relation = 'Child', deliver_at, id LIMIT ${MAX_ROWS}`,
    [],
    { timeout_ms: 10_000 },
  );
}

// Render the panel. It is omitted if the task has no relatives.
export function relatedPanel(task) {
  const {
    parent_id: parent,
    parent_namespace: parentNamespace = task.namespace,
    root_id: root = task.id,
  } = task.metadata ?? {};
  const hasParent = isId(parent ?? "");

  const render = (rows) => {
    if (!rows.length && !hasParent) return null;

    const isParentMissing = hasParent && !rows.some(({ id }) => id === parent);
    return panel(
      [
        TITLE,
        h("a", { href: toTasks({ q: metadataTerm("root_id", root) }) }, "All descendants of the root"),
        sqlLink(rows.sql, "quiet"),
      ],
      describeShown(rows, "oldest first"),
      rows.length > 0 && taskTable(rows),
      isParentMissing &&
        placeholder(
          "The ",
          h("a", { href: toTask(parentNamespace, parent) }, "parent"),
          " no longer exists, or you may not read it.",
        ),
    );
  };
  return deferred("related", { load: () => fetchRelated(task), render, renderError: unavailablePanel(TITLE) });
}
