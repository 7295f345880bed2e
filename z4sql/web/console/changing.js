// Bulk actions on tasks. The matching IDs are read and counted first, and only those tasks are changed.

import { asked, h } from "./dom.js";
import { download } from "./files.js";
import { call, places, rows } from "./peer.js";
import { ofState, tasksOf } from "./searching.js";
import { count, plural, read } from "./times.js";

const IDS_MAX = 100_000,
  AT_ONCE = 500,
  SAVED_AT_ONCE = 200,
  TYPED_ABOVE = 1000,
  NAMED_MAX = 200;
const ENDED = ["dead", "expired", "canceled"],
  OPEN = ["scheduled", "leased"];
export const CHANGES = {
  run_now: {
    button: "Run now",
    deed: "Run",
    done: "set to run",
    states: ["scheduled"],
    says: async (names) => `These tasks become due immediately. ${await takers(names)}`,
  },
  redrive: {
    button: "Redrive",
    deed: "Redrive",
    done: "redriven",
    states: ENDED,
    says: async (names) =>
      `These tasks become due immediately, and their attempt counts are reset. ${await takers(names)}`,
  },
  cancel: {
    button: "Cancel",
    deed: "Cancel",
    done: "canceled",
    danger: true,
    states: OPEN,
    says: () => "These tasks will not be delivered. You can redrive them later, which makes them due immediately.",
  },
  purge: {
    button: "Purge",
    deed: "Purge",
    done: "purged",
    danger: true,
    states: [...OPEN, "done", ...ENDED],
    says: () => "These tasks are deleted permanently.",
  },
};

async function takers(names) {
  const some = names.slice(0, NAMED_MAX);
  const [{ n }] = await rows(
    `SELECT COUNT(DISTINCT name) AS n FROM consumers WHERE namespace IN (${places(some)})`,
    some,
  ).catch(() => [{ n: null }]);
  return n === null
    ? ""
    : Number(n)
      ? `${plural(n, "consumer")} connected.`
      : "No consumers are connected. The tasks will wait until one connects.";
}

// Return the tasks that match the searches and whose current state allows the action.
export function found(searches, state, change) {
  const { states } = CHANGES[change];
  const further = [`${ofState(state)} AND state IN (${places(states)})`, states];
  return tasksOf(searches, "namespace, id, state, deliver_at", IDS_MAX, further);
}

// Split tasks into batches by namespace and state, so that the peer can skip tasks whose state has since changed.
function groups(tasks, most) {
  const together = new Map();
  for (const task of tasks) {
    const name = JSON.stringify([task.namespace, task.state]);
    together.set(name, [...(together.get(name) ?? []), task]);
  }
  return [...together.values()].flatMap((some) =>
    Array.from({ length: Math.ceil(some.length / most) }, (_, at) => some.slice(at * most, (at + 1) * most)),
  );
}

// Download the tasks in the input format of `z4t produce`. Request IDs are omitted, because recreating the tasks would
// otherwise be treated as a retry. Unique keys of finished tasks are omitted, because several may share one.
async function save(tasks) {
  const lines = [];
  for (const some of groups(tasks, SAVED_AT_ONCE)) {
    let left = some;
    while (left.length) {
      const page = await rows(
        `SELECT id, deliver_at, expire_at, metadata, payload, priority, group_name, limit_key, unique_key FROM tasks WHERE namespace = ? AND id IN (${places(left)}) ORDER BY id`,
        [left[0].namespace, ...left.map(({ id }) => id)],
        { timeout_ms: 30_000 },
      );
      const seen = new Set(page.map(({ id }) => id));
      for (const { deliver_at, expire_at, metadata, payload, ...given } of page)
        lines.push(
          JSON.stringify({
            namespace: left[0].namespace,
            ...(given.priority && { priority: given.priority }),
            ...(given.group_name && { group: given.group_name }),
            ...(given.limit_key && { limit_key: given.limit_key }),
            ...(given.unique_key && OPEN.includes(left[0].state) && { unique_key: given.unique_key }),
            deliver_at: new Date(read(deliver_at)).toISOString(),
            ...(read(expire_at) > Date.now() && { expire_at: new Date(read(expire_at)).toISOString() }),
            metadata: JSON.parse(metadata ?? "{}"),
            payload_base64: payload,
          }),
        );
      // Tasks missing from the response have been deleted. Large payloads can require several requests.
      left = page.length ? left.filter(({ id }) => !seen.has(id) && id > page.at(-1).id) : [];
    }
  }
  const name = `purged-${new Date().toISOString().slice(0, 19).replaceAll(":", "")}.jsonl`;
  download(name, `${lines.join("\n")}\n`, "application/jsonl");
  return name;
}

// Ask for confirmation and apply the action. Resolves to a summary message, or to null if the user dismissed the
// dialog.
export async function changeMany(change, tasks) {
  const { deed, done, danger, states, says } = CHANGES[change],
    fitting = tasks.filter(({ state }) => states.includes(state));
  if (!fitting.length) throw new Error(`The selected tasks cannot be ${done}. Only ${states.join(" or ")} tasks can.`);
  const names = [...new Set(fitting.map(({ namespace }) => namespace))],
    number = plural(fitting.length, "task"),
    typed = change === "purge" && fitting.length > TYPED_ABOVE;
  const progress = h("progress", { max: fitting.length, value: 0, hidden: true, "aria-label": "Progress" });
  const of = names.length === 1 ? names[0] : plural(names.length, "namespace");
  return asked({
    title: `${deed} ${number} in ${of}?`,
    deed: `${deed} ${number}`,
    danger,
    body: [
      h("p", {}, await says(names)),
      h(
        "p",
        {},
        "Only these tasks are affected. Tasks that match the search later, or that change state in the meantime, are skipped.",
      ),
      tasks.length > fitting.length &&
        h(
          "p",
          {},
          `${count(tasks.length - fitting.length)} more will be skipped because their state does not allow this action.`,
        ),
      tasks.length >= IDS_MAX && h("p", {}, "More tasks may match. Repeat the action to process the rest."),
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
            " can recreate them from the file with new IDs. Tasks whose due time has passed become due immediately.",
          ),
        ),
      typed &&
        h("label", { class: "typed" }, `To confirm, type ${of}`, h("input", { name: "typed", autocomplete: "off" })),
      progress,
    ],
    run: async (form, dialog) => {
      if (typed && form.get("typed").trim() !== of) throw new Error(`Type ${of} to confirm the purge.`);
      progress.hidden = false;
      const file = form.get("save") && (await save(fitting));
      let changed = 0,
        seen = 0;
      for (const some of groups(fitting, AT_ONCE)) {
        if (!dialog.open) break;
        changed += Number(
          (
            await call("Collection/ChangeTasks", {
              namespace: some[0].namespace,
              change,
              taskIds: some.map(({ id }) => id),
              states: [some[0].state],
            })
          ).changed,
        );
        progress.value = seen += some.length;
      }
      const left = seen - changed,
        stopped = fitting.length - seen;
      return `${count(changed)} ${done}${left ? `, ${count(left)} skipped because their state changed` : ""}${stopped ? `, stopped with ${count(stopped)} remaining` : ""}${file ? `; exported to ${file}` : ""}`;
    },
  });
}
