// Looks up tasks in the SQL table `archived_tasks`, which exists only if the peer is configured with an archive.

import { LONG_TIMEOUT_MS, queryRows } from "./api.js";

// Reading files, possibly from an object store, takes much longer than reading live tasks.
export const ARCHIVE_QUERY_OPTIONS = { timeout_ms: LONG_TIMEOUT_MS };
export const ARCHIVED_TASK_QUERY =
  "SELECT task_name, arguments, archived_tasks.* FROM archived_tasks WHERE namespace = ? AND id = ? ORDER BY finished_at DESC LIMIT 1";

export const hasArchive = async () => (await queryRows("SHOW TABLES LIKE 'archived\\_tasks'")).length > 0;

// Convert columns to the fields of a JSON message, which are in camel case and never null.
const toFields = (columns) =>
  Object.fromEntries(
    Object.entries(columns)
      .filter(([, value]) => value !== null)
      .map(([name, value]) => [name.replace(/_(.)/g, (_, letter) => letter.toUpperCase()), value]),
  );

// Return the latest archived copy of a task in the format of `Collection/GetTask`, or null if there is none.
export async function fetchArchivedTask(namespace, id) {
  if (!(await hasArchive().catch(() => false))) return null;

  const [row] = await queryRows(ARCHIVED_TASK_QUERY, [namespace, id.toUpperCase()], ARCHIVE_QUERY_OPTIONS);
  if (!row) return null;

  const { metadata, batch_result, failures, steps, group_name, ...columns } = row;
  const parsed = {
    metadata: JSON.parse(metadata) ?? {},
    batchResult: JSON.parse(batch_result),
    failures: JSON.parse(failures)?.map(toFields),
    steps: JSON.parse(steps)?.map(toFields),
  };
  return Object.assign(toFields({ ...columns, group: group_name }), parsed, { isArchived: true });
}
