// The panel that lists a task's parent and children.

import { placeholders, queryRows } from "./api.js";
import { deferred } from "./deferred.js";
import { h, panel, placeholder, sqlLink, unavailablePanel } from "./dom.js";
import { toTask, toTasks } from "./links.js";
import { MAX_NAMESPACES_PER_QUERY, exactTerm, fetchNamespaces, isId } from "./search.js";
import { TASK_COLUMNS, taskTable } from "./tasks.js";
import { formatCount } from "./times.js";

const TITLE = "Related tasks";
const MAX_ROWS = 20;

async function fetchRelated({ namespace, id, metadata }) {
  const { parent_id: parent = "", parent_namespace: parentNamespace = namespace, task_id: celeryId } = metadata ?? {};
  const application = `${namespace.split(".")[0]}.`;
  const all = (await fetchNamespaces()).map(({ name }) => name);

  // If one query cannot cover all namespaces, prefer those of the task's application.
  const preferred = all.filter((name) => name === parentNamespace || name.startsWith(application));
  const names = [...new Set([namespace, ...preferred, ...all])].slice(0, MAX_NAMESPACES_PER_QUERY);

  const selects = [];
  const params = [];
  const addSelect = (relation, bounds, condition, values) => {
    selects.push(`SELECT '${relation}' AS relation, ${TASK_COLUMNS} FROM tasks WHERE ${bounds} AND ${condition}`);
    params.push(...values);
  };
  const everywhere = `namespace IN (${placeholders(names)}) AND deliver_at >= '1970-01-01'`;
  const isChild = "metadata->>'$.parent_id' = ?";

  if (isId(parent) && all.includes(parentNamespace)) {
    addSelect("Parent", "namespace = ?", "id = ?", [parentNamespace, parent]);
  }
  if (celeryId) {
    // Some Celery retries are separate tasks, such as those that move to another queue.
    addSelect("Same Celery task", everywhere, "metadata->>'$.task_id' = ? AND id <> ?", [...names, celeryId, id]);
    addSelect("Child", everywhere, `${isChild} AND NOT metadata->>'$.task_id' <=> ?`, [...names, id, celeryId]);
  } else {
    addSelect("Child", everywhere, isChild, [...names, id]);
  }

  const rows = await queryRows(
    `SELECT *, COUNT(*) OVER () AS row_count FROM (\n${selects.join("\nUNION ALL\n")}\n) AS related ORDER BY relation = 'Child', deliver_at, id LIMIT ${MAX_ROWS}`,
    params,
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
  const hasParent = isId(parent ?? "");

  const render = ({ rows, searched }) => {
    if (!rows.length && !hasParent) return null;

    const notes = [];
    if (rows[0]?.row_count > rows.length) notes.push(`${rows.length} of ${formatCount(rows[0].row_count)}`);
    if (searched) notes.push(searched);

    const isParentMissing = hasParent && !rows.some(({ id }) => id === parent);
    return panel(
      [
        TITLE,
        h("a", { href: toTasks({ q: exactTerm(root) }) }, "All descendants of the root"),
        sqlLink(rows.sql, "quiet"),
      ],
      notes.join(", "),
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
