// The panel that lists a task's parent and children.

import { placeholders, queryRows } from "./api.js";
import { deferred } from "./deferred.js";
import { h, panel, placeholder, sqlLink, unavailablePanel } from "./dom.js";
import { toTask, toTasks } from "./links.js";
import { MAX_NAMESPACES_PER_QUERY, exactTerm, fetchNamespaces, isId } from "./search.js";
import { TASK_COLUMNS, taskTable } from "./tasks.js";
import { formatCount } from "./times.js";

const TITLE = "Related tasks",
  MAX_ROWS = 20;

async function fetchRelated({ namespace, id, metadata }) {
  const { parent_id: parent = "", parent_namespace: parentNamespace = namespace, task_id: celeryId } = metadata ?? {},
    application = `${namespace.split(".")[0]}.`,
    all = (await fetchNamespaces()).map(({ name }) => name);
  // If one query cannot cover all namespaces, prefer those of the task's application.
  const names = [
    ...new Set([namespace, ...all.filter((name) => name === parentNamespace || name.startsWith(application)), ...all]),
  ].slice(0, MAX_NAMESPACES_PER_QUERY);
  const select = (relation, bounds, condition) =>
    `SELECT '${relation}' AS relation, ${TASK_COLUMNS} FROM tasks WHERE ${bounds} AND ${condition}`;
  const everywhere = `namespace IN (${placeholders(names)}) AND deliver_at >= '1970-01-01'`;
  const selects = [
    isId(parent) &&
      all.includes(parentNamespace) && [select("Parent", "namespace = ?", "id = ?"), [parentNamespace, parent]],
    // Some Celery retries are separate tasks, such as those that move to another queue.
    celeryId && [
      select("Same Celery task", everywhere, "metadata->>'$.task_id' = ? AND id <> ?"),
      [...names, celeryId, id],
    ],
    [
      select(
        "Child",
        everywhere,
        `metadata->>'$.parent_id' = ?${celeryId ? " AND NOT metadata->>'$.task_id' <=> ?" : ""}`,
      ),
      [...names, id, ...(celeryId ? [celeryId] : [])],
    ],
  ].filter(Boolean);
  const rows = await queryRows(
    `SELECT *, COUNT(*) OVER () AS row_count FROM (\n${selects.map(([text]) => text).join("\nUNION ALL\n")}\n) AS related ORDER BY relation = 'Child', deliver_at, id LIMIT ${MAX_ROWS}`,
    selects.flatMap(([, params]) => params),
    { timeout_ms: 10_000 },
  );
  return {
    rows,
    searched: names.length < all.length && `searched ${names.length} of ${formatCount(all.length)} namespaces`,
  };
}

// Render the panel. It is omitted if the task has no relatives.
export function relatedPanel(task) {
  const {
    parent_id: parent,
    parent_namespace: parentNamespace = task.namespace,
    root_id: root = task.id,
  } = task.metadata ?? {};
  const render = ({ rows, searched }) =>
    (rows.length > 0 || isId(parent ?? "")) &&
    panel(
      [
        TITLE,
        h("a", { href: toTasks({ q: exactTerm(root) }) }, "All descendants of the root"),
        sqlLink(rows.sql, "quiet"),
      ],
      [rows[0]?.row_count > rows.length && `${rows.length} of ${formatCount(rows[0].row_count)}`, searched]
        .filter(Boolean)
        .join(", "),
      rows.length > 0 && taskTable(rows),
      isId(parent ?? "") &&
        !rows.some(({ id }) => id === parent) &&
        placeholder(
          "The ",
          h("a", { href: toTask(parentNamespace, parent) }, "parent"),
          " no longer exists, or you may not read it.",
        ),
    );
  return deferred("related", { load: () => fetchRelated(task), render, renderError: unavailablePanel(TITLE) });
}
