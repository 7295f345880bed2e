// The table in which every view lists tasks.

import { h, stateBadge, table, timeCell } from "./dom.js";
import { toTask } from "./links.js";
import { formatDuration, formatRelative, formatTime, parseTimestamp, plural, zoneName } from "./times.js";

// The columns that `taskTable` needs.
export const TASK_COLUMNS =
  "namespace, id, task_name, arguments, state, deliver_at, metadata, attempts, next_attempt_at, lease_owner, lease_until, last_error, is_failing, first_lateness_ms, duration_ms, group_name, limit_key, after_batch, progress, last_step";

// The metadata keys that z4's own libraries set. They do not help to distinguish the tasks in a list.
// Examples are task_id, parent_namespace, traceparent and every key that starts with z4_.
const AUTOMATIC_KEYS = /^(task|task_id|(root|parent|group)_(id|namespace)|retries|priority|trace(parent|state)|z4_.*)$/;

const displayState = ({ state, is_failing }) => (is_failing ? "failing" : state);

function describeLastEvent(task) {
  const now = Date.now();
  const next = parseTimestamp(task.next_attempt_at);
  if (task.isUnlisted) return "no longer in this list";

  switch (displayState(task)) {
    case "failing": {
      const error = task.last_error || "no error message";
      return `${error}; next retry ${next > now ? formatRelative(next) : "now"}`;
    }
    case "leased": {
      const lease = `leased by ${task.lease_owner} until ${formatTime(parseTimestamp(task.lease_until))}`;
      return task.progress ? `${task.progress}; ${lease}` : lease;
    }
    case "dead":
      return task.last_error || "no error message";
    case "expired":
      return "expired before it was completed";
    case "canceled":
      return task.attempts ? `canceled after ${plural(task.attempts, "attempt")}` : "canceled before it was delivered";
    case "done": {
      if (task.last_step) return `finished after the step ${task.last_step}`;
      const runTime = formatDuration(task.duration_ms ?? 0);
      if (task.attempts > 1) return `ran for ${runTime}, in attempt ${task.attempts}`;
      if (task.first_lateness_ms === null) return `ran for ${runTime}`;
      return `ran for ${runTime}, delivered ${formatDuration(task.first_lateness_ms)} after it was due`;
    }
    default: {
      const late = formatDuration(now - next);
      if (next > now) {
        return task.last_step ? `resumes ${formatRelative(next)}, after ${task.last_step}` : "not due yet";
      }
      // These tasks may be blocked by other tasks instead of lacking a worker. The task view shows the cause.
      if (task.after_batch) return `due for ${late}, after the batch ${task.after_batch}`;
      if (task.group_name) return `due for ${late}, in the group ${task.group_name}`;
      if (task.limit_key) return `due for ${late}, under the limit key ${task.limit_key}`;
      return `overdue by ${late}`;
    }
  }
}

// Render a task's name with its arguments, followed by the metadata that the application has set.
function callCell({ namespace, id, task_name: name, arguments: text, metadata }) {
  const pairs = Object.entries(JSON.parse(metadata ?? "{}")).filter(([key]) => !AUTOMATIC_KEYS.test(key));
  const details = [text, ...pairs.map(([key, value]) => `${key}:${value}`)].filter(Boolean).join("  ");

  return [
    h(
      "div",
      {},
      h("a", { href: toTask(namespace, id), title: name }, name),
      name !== namespace && h("span", { class: "muted optional" }, ` in ${namespace}`),
    ),
    h("div", { class: "mono", title: details }, details),
  ];
}

// Render a task table. Tasks that have a `relation` get a column for it. `firstColumn` is an optional extra column.
export function taskTable(tasks, firstColumn) {
  // Each column is [heading, CSS class, function that renders a task's cell].
  const columns = [
    firstColumn,
    tasks[0]?.relation && ["Relation", "", ({ relation }) => relation],
    ["State", "", (task) => stateBadge(displayState(task))],
    ["Task", "truncated", callCell],
    [`Due, ${zoneName()}`, "optional", (task) => timeCell(task.deliver_at)],
    ["Attempts", "num optional", (task) => task.attempts],
    [
      "Last event",
      "truncated optional",
      (task) => h("span", { title: task.last_error || undefined }, describeLastEvent(task)),
    ],
    ["ID", "optional", ({ id }) => h("span", { class: "mono muted", title: id }, `…${id.slice(-7)}`)],
  ].filter(Boolean);
  return table(
    columns,
    tasks.map((task) => columns.map(([, , render]) => render(task))),
    tasks.map(({ id }) => id),
  );
}
