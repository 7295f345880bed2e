// Bulk actions on tasks. The matching IDs are read and counted first, and only those tasks are changed.

import { showDialog, h, reasonField, table } from "./dom.js";
import { download } from "./download.js";
import { LONG_TIMEOUT_MS, call, fetchExport, literal, placeholders, queryRows } from "./api.js";
import { formatCount, parseTimestamp, plural } from "./times.js";

const MAX_IDS = 100_000;
const CHANGE_BATCH_SIZE = 500;
const TYPED_CONFIRMATION_THRESHOLD = 1000;
const MAX_NAMESPACES = 200;
const MAX_LISTED_VALUES = 10;
const REDRIVABLE_STATES = ["dead", "expired", "canceled"];
const PENDING_STATES = ["scheduled", "leased"];
export const BULK_ACTIONS = {
  run_now: {
    label: "Run now",
    submitLabel: "Run",
    done: "set to run",
    states: ["scheduled"],
    describe: async (names) => `These tasks become due immediately. ${await describeWorkers(names)}`,
  },
  redrive: {
    label: "Redrive",
    submitLabel: "Redrive",
    done: "redriven",
    states: REDRIVABLE_STATES,
    describe: async (names, tasks) => `${describeRedrive(tasks)} ${await describeWorkers(names)}`,
  },
  cancel: {
    label: "Cancel",
    submitLabel: "Cancel",
    done: "canceled",
    danger: true,
    states: PENDING_STATES,
    describe: () =>
      "These tasks will not be delivered again, but a running attempt may finish. To undo this, pause their namespaces and redrive them.",
  },
  purge: {
    label: "Purge",
    submitLabel: "Purge",
    done: "purged",
    danger: true,
    states: [...PENDING_STATES, "done", ...REDRIVABLE_STATES],
    describe: () => "These tasks are deleted permanently.",
  },
};

function describeRedrive(tasks) {
  const sentences = [];
  const waiting = ["canceled", "expired"].filter((name) => tasks.some(({ state }) => state === name));
  if (tasks.some(({ state }) => state === "dead")) sentences.push("Dead tasks become due immediately.");
  if (waiting.length) sentences.push(`The ${waiting.join(" and ")} tasks wait until they are due.`);
  sentences.push("Attempt counts are reset.");

  const { length } = tasks.filter(({ expire_at }) => expire_at && parseTimestamp(expire_at) <= Date.now());
  if (length) sentences.push(`The deadline of ${plural(length, "task")} has passed, and is removed.`);
  return sentences.join(" ");
}

// Return the unique keys of the tasks that a redrive has not changed, because another task holds their key.
async function findHeldKeys(batch) {
  const rows = await queryRows(
    `SELECT id, finished_at, unique_key FROM tasks WHERE namespace = ? AND id IN (${placeholders(batch)}) AND unique_key <> ''`,
    [batch[0].namespace, ...batch.map(({ id }) => id)],
    { timeout_ms: LONG_TIMEOUT_MS, consistency: "linearizable" },
  );
  const finishedAt = new Map(batch.map(({ id, finished_at }) => [id, finished_at]));
  return rows.filter(({ id, finished_at }) => finished_at === finishedAt.get(id)).map(({ unique_key }) => unique_key);
}

async function describeWorkers(names) {
  const batch = names.slice(0, MAX_NAMESPACES);
  const [{ n: count }] = await queryRows(
    `SELECT COUNT(DISTINCT name) AS n FROM consumers WHERE namespace IN (${placeholders(batch)})`,
    batch,
  ).catch(() => [{ n: null }]);

  if (count === null) return "";
  if (Number(count)) return `${plural(count, "worker")} connected.`;
  return "No workers are connected. The tasks will wait until one connects.";
}

// Return the conditions whose matched values the dialog lists. Without any, it lists the errors or the task names.
function listMatchers({ conditions }) {
  const matchers = conditions.filter(({ matched }) => matched);
  return matchers.length ? matchers : [{ matched: "COALESCE(NULLIF(last_error, ''), task_name)" }];
}

// Read the tasks that an action will change, and one more if they exceed the limit. See `runBulkAction` for `picks`.
async function findEligibleTasks(change, selection, { isAll, tasks: picked }) {
  // A redrive of all matches includes canceled or expired tasks only if the selection names their state.
  const namesState = selection.states.some((state) => REDRIVABLE_STATES.includes(state));
  const states = change === "redrive" && isAll && !namesState ? ["dead"] : BULK_ACTIONS[change].states;

  let filter = `state IN (${states.map(literal).join(", ")})`;
  if (picked.length) filter += ` AND id ${isAll ? "NOT IN" : "IN"} (${picked.map(({ id }) => literal(id)).join(", ")})`;

  const matched = listMatchers(selection).map(({ matched: expression }, index) => `${expression} AS matched_${index}`);
  const columns = `namespace, id, state, deliver_at, expire_at, finished_at, group_name, batch, after_batch, batch_result, scope, ${matched.join(", ")}`;
  const tasks = await selection.fetchAll(columns, MAX_IDS + 1, filter);
  if (tasks.length) return tasks;

  const hint =
    change === "redrive" && states.length === 1 ? " To redrive canceled or expired tasks, filter by that state." : "";
  throw new Error(`No matching task is ${states.join(" or ")}.${hint}`);
}

// Render the most common values by which the tasks have matched, so that the user can notice an unintended match.
function matchedValuesTable(selection, tasks) {
  const matchers = listMatchers(selection);
  const describe = (task) => {
    const values = matchers.flatMap(({ listMatches = (text) => [text] }, index) =>
      listMatches(task[`matched_${index}`]),
    );
    return [...new Set(values)].filter(Boolean).join(", ") || "(empty)";
  };

  const groups = [...Map.groupBy(tasks, describe)].sort(([, one], [, other]) => other.length - one.length);
  /** @type {(string | HTMLElement)[][]} */
  const rows = groups.slice(0, MAX_LISTED_VALUES).map(([text, members]) => [text, formatCount(members.length)]);
  const others = groups.slice(MAX_LISTED_VALUES);
  const otherTasks = others.reduce((sum, [, members]) => sum + members.length, 0);
  if (others.length) rows.push([h("i", {}, plural(others.length, "other value")), formatCount(otherTasks)]);
  return table(
    [
      ["Matched value or error", "wrapped"],
      ["Tasks", "num"],
    ],
    rows,
  );
}

// Split tasks into batches by namespace and state, so that the peer can skip tasks whose state has since changed.
function splitIntoBatches(tasks, limit) {
  const groups = Map.groupBy(tasks, ({ namespace, state }) => JSON.stringify([namespace, state]));
  const batches = [];
  for (const group of groups.values()) {
    for (let start = 0; start < group.length; start += limit) batches.push(group.slice(start, start + limit));
  }
  return batches;
}

// Put each callback after the members of its batch.
function orderCallbacksLast(tasks) {
  // A batch's name is unique only within its scope or namespace.
  const qualify = ({ scope, namespace }, batch) => batch && `${scope ?? namespace}\0${batch}`;
  const ownBatch = (task) => qualify(task, task.batch);
  const awaitedBatch = (task) => qualify(task, task.after_batch);

  // This is a topological sort (Kahn's algorithm). It starts with the tasks that wait for none of `tasks`.
  const callbacks = Map.groupBy(tasks, awaitedBatch);
  const batchedTasks = tasks.filter(({ batch }) => batch);
  const unplaced = Map.groupBy(batchedTasks, ownBatch);
  const ordered = new Set(tasks.filter((task) => !unplaced.has(awaitedBatch(task))));

  // The loop also visits the callbacks that it adds.
  for (const task of ordered) {
    const batch = ownBatch(task);
    const remaining = unplaced.get(batch);
    if (!remaining) continue;

    // Only the length of the list matters.
    remaining.pop();
    if (remaining.length === 0) {
      for (const callback of callbacks.get(batch) ?? []) ordered.add(callback);
    }
  }

  // Batches that wait for each other come last.
  return [...new Set([...ordered, ...tasks])];
}

// Split an action into calls. A cancellation or a purge must not unblock a task that it selects, so it follows the order
// of z4sql/client/bulk_changes.py: callbacks, each group from its end, the other tasks, and finally the leased ones.
export function planCalls(change, tasks) {
  if (change !== "cancel" && change !== "purge") return splitIntoBatches(tasks, CHANGE_BATCH_SIZE);

  const stageOf = (task) => {
    const { state, after_batch, batch_result, group_name } = task;
    if (state === "leased") return "leased";
    if (state !== "scheduled") return "other";
    if (after_batch && !batch_result) return "callback";
    if (group_name) return "group";
    return "other";
  };
  const stages = Map.groupBy(tasks, stageOf);
  const tasksIn = (stage) => stages.get(stage) ?? [];

  const callbacks = orderCallbacksLast(tasksIn("callback")).reverse();
  const position = ({ deliver_at, id }) => `${deliver_at} ${id.slice(-12)}`;
  const groupedLastFirst = tasksIn("group").sort((a, b) => (position(a) < position(b) ? 1 : -1));

  const rounds = [
    ...splitIntoRounds(callbacks, () => ""),
    ...splitIntoRounds(groupedLastFirst, ({ group_name }) => group_name),
    tasksIn("other"),
    tasksIn("leased"),
  ];
  return rounds.flatMap((round) => splitIntoBatches(round, CHANGE_BATCH_SIZE));
}

// Split tasks into rounds, in each of which the tasks with the same key have one namespace.
function splitIntoRounds(tasks, keyOf) {
  const rounds = [];
  for (const sequence of Map.groupBy(tasks, keyOf).values()) {
    // A call changes one namespace, so a change of namespace within a sequence starts the next round.
    let round = -1;
    for (const [index, task] of sequence.entries()) {
      if (task.namespace !== sequence[index - 1]?.namespace) round += 1;
      rounds[round] ??= [];
      rounds[round].push(task);
    }
  }
  return rounds;
}

// Return the tasks as `z4t export` would write them.
export function formatTasks(tasks) {
  const byNamespace = [...Map.groupBy(tasks, ({ namespace }) => namespace)];
  return fetchExport(Object.fromEntries(byNamespace.map(([name, group]) => [name, group.map(({ id }) => id).join()])));
}

async function exportTasks(tasks) {
  const name = `purged-${new Date().toISOString().slice(0, 19).replaceAll(":", "")}.jsonl`;
  download(name, await formatTasks(tasks), "application/jsonl");
  return name;
}

// Ask for confirmation and apply the action. Resolves to a summary message, or to null if the user dismissed the
// dialog. `picks` has the checked `tasks`, or if it `isAll`, the unchecked ones.
/** @param {{isAll: boolean, tasks: object[]}} picks */
export async function runBulkAction(change, selection, picks = { isAll: true, tasks: [] }) {
  const { submitLabel, done, danger, describe } = BULK_ACTIONS[change];
  const address = location.hash;
  const tasks = await findEligibleTasks(change, selection, picks);
  const eligible = tasks.slice(0, MAX_IDS);
  const states = BULK_ACTIONS[change].states.filter((name) => eligible.some(({ state }) => state === name));
  const names = [...new Set(eligible.map(({ namespace }) => namespace))];
  const effect = await describe(names, eligible);
  // During the requests, the user may have opened another view or dialog.
  if (location.hash !== address || document.querySelector("dialog[open]")) return null;

  let picked = "";
  if (!picks.isAll) picked = `, among the ${formatCount(picks.tasks.length)} that you have checked`;
  else if (picks.tasks.length) picked = `, except the ${formatCount(picks.tasks.length)} that you have unchecked`;

  const taskCount = plural(eligible.length, "task");
  const needsTypedConfirmation = change === "purge" && eligible.length > TYPED_CONFIRMATION_THRESHOLD;
  const progress = h("progress", { max: eligible.length, value: 0, hidden: true, "aria-label": "Progress" });
  const scope = names.length === 1 ? names[0] : plural(names.length, "namespace");

  // After a failed call, another submission continues with that call. Only the first export has all tasks.
  const calls = planCalls(change, eligible);
  const outcome = { changed: 0, skipped: 0, repeated: 0, unknown: 0, file: "" };
  const heldKeys = [];
  const summarize = () => {
    const { changed, skipped, repeated, unknown, file } = outcome;
    const remaining = eligible.length - changed - skipped - repeated - unknown;

    let summary = `${formatCount(changed)}${unknown || remaining ? ` of ${formatCount(eligible.length)}` : ""} ${done}`;
    if (heldKeys.length) {
      const examples = `${heldKeys.slice(0, 3).join(", ")}${heldKeys.length > 3 ? ", ..." : ""}`;
      summary += `, ${formatCount(heldKeys.length)} skipped because another task holds their unique key (${examples})`;
    }
    if (skipped > heldKeys.length) {
      const cause = change === "run_now" ? "their state changed or their deadline passed" : "their state changed";
      summary += `, ${formatCount(skipped - heldKeys.length)} skipped because ${cause}`;
    }
    if (repeated) summary += `, ${formatCount(repeated)} already ${done} or skipped`;
    if (unknown) summary += `, ${formatCount(unknown)} with an unknown outcome`;
    if (remaining) summary += `, ${formatCount(remaining)} not attempted`;
    return file ? `${summary}; exported to ${file}` : summary;
  };

  const send = async (batch, form) => {
    const [{ namespace, state }] = batch;
    const request = {
      namespace,
      change,
      taskIds: batch.map(({ id }) => id),
      states: [state],
      force: form.has("force"),
    };
    const wasSent = outcome.unknown > 0;
    outcome.unknown = batch.length;

    const changed = Number((await call("Collection/ChangeTasks", { ...request, reason: form.get("reason") })).changed);
    outcome.unknown = 0;
    outcome.changed += changed;
    outcome[wasSent ? "repeated" : "skipped"] += batch.length - changed;
    progress.value += batch.length;

    // The call has succeeded, so a failure to find the reason must not repeat it.
    if (change === "redrive" && !wasSent && changed < batch.length) {
      heldKeys.push(...(await findHeldKeys(batch).catch(() => [])));
    }
  };

  await showDialog({
    title: `${submitLabel} ${taskCount} in ${scope}?`,
    submitLabel: `${submitLabel} ${taskCount}`,
    danger,
    body: [
      h("p", {}, `${selection.words} This action applies to those that are ${states.join(" or ")}${picked}.`),
      matchedValuesTable(selection, eligible),
      tasks.length > MAX_IDS &&
        h(
          "p",
          { class: "warn" },
          `More tasks match. An action changes at most ${taskCount}, so repeat it for the rest.`,
        ),
      h("p", {}, `${effect} Tasks that match later, or that change state in the meantime, are skipped.`),
      change === "purge" &&
        h(
          "label",
          { class: "check" },
          h("input", { type: "checkbox", name: "save", checked: true }),
          h(
            "span",
            {},
            "Export the tasks to a file first. ",
            h("code", {}, "z4t produce"),
            " can recreate them from the file with new IDs. It rejects those that would behave differently, and finished ones unless you pass ",
            h("code", {}, "--allow-finished"),
            ".",
          ),
        ),
      needsTypedConfirmation &&
        h(
          "label",
          { class: "labeled-input" },
          `To confirm, type ${scope}`,
          h("input", { name: "typed", autocomplete: "off" }),
        ),
      reasonField(),
      progress,
    ],
    run: async (form, dialog) => {
      if (needsTypedConfirmation && form.get("typed").trim() !== scope) {
        throw new Error(`Type ${scope} to confirm the purge.`);
      }
      progress.hidden = false;

      if (form.has("save")) outcome.file ||= await exportTasks(eligible);

      try {
        while (calls.length && dialog.open) {
          await send(calls[0], form);
          calls.shift();
        }
      } catch (error) {
        error.message = `${summarize()}. ${error.message}`;
        throw error;
      }
    },
  });

  // The user may have closed the dialog after a failure.
  return progress.value || outcome.unknown ? summarize() : null;
}
