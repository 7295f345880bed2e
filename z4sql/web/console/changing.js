// Changes of many tasks: their ids are read and counted first, and then just those are changed.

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
    done: "run",
    states: ["scheduled"],
    says: async (names) => `They are due at once. ${await takers(names)}`,
  },
  redrive: {
    button: "Redrive",
    deed: "Redrive",
    done: "redriven",
    states: ENDED,
    says: async (names) => `They are due at once, with attempts from 0. ${await takers(names)}`,
  },
  cancel: {
    button: "Cancel",
    deed: "Cancel",
    done: "canceled",
    danger: true,
    states: OPEN,
    says: () => "They are not delivered any more. They can be redriven later, and are then due at once.",
  },
  purge: {
    button: "Purge",
    deed: "Purge",
    done: "purged",
    danger: true,
    states: [...OPEN, "done", ...ENDED],
    says: () => "They are gone for good.",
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
      ? `${plural(n, "consumer")} will take them.`
      : "No consumer is connected: they wait until one is.";
}

// All that a search finds in states that allow the change, as they are now.
export function found(searches, state, change) {
  const { states } = CHANGES[change];
  const further = [`${ofState(state)} AND state IN (${places(states)})`, states];
  return tasksOf(searches, "namespace, id, state, deliver_at", IDS_MAX, further);
}

// By namespace and state: a task that went another way since it was counted is left alone.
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

// As `z4t produce` reads them. Without their request ids, by which creating them again would be no more than a retry.
// What is over has given its unique key back: several may have had it.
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
      // What is not told any more is gone; large payloads come in several answers.
      left = page.length ? left.filter(({ id }) => !seen.has(id) && id > page.at(-1).id) : [];
    }
  }
  const name = `purged-${new Date().toISOString().slice(0, 19).replaceAll(":", "")}.jsonl`;
  download(name, `${lines.join("\n")}\n`, "application/jsonl");
  return name;
}

// Asks, changes, and resolves to what came of it, in words; to null when nothing was changed.
export async function changeMany(change, tasks) {
  const { deed, done, danger, states, says } = CHANGES[change],
    fitting = tasks.filter(({ state }) => states.includes(state));
  if (!fitting.length)
    throw new Error(`None of them can be ${done}: that needs tasks that are ${states.join(" or ")}.`);
  const names = [...new Set(fitting.map(({ namespace }) => namespace))],
    number = plural(fitting.length, "task"),
    typed = change === "purge" && fitting.length > TYPED_ABOVE;
  const progress = h("progress", { max: fitting.length, value: 0, hidden: true, "aria-label": "Progress" });
  const of = names.length === 1 ? names[0] : plural(names.length, "namespace");
  return asked({
    title: `${deed} ${number} of ${of}?`,
    deed: `${deed} ${number}`,
    danger,
    body: [
      h("p", {}, await says(names)),
      h(
        "p",
        {},
        "Just these are changed: what begins to match later is left alone, and so is what goes another way meanwhile.",
      ),
      tasks.length > fitting.length &&
        h("p", {}, `${count(tasks.length - fitting.length)} more are in a state that does not allow it.`),
      tasks.length >= IDS_MAX && h("p", {}, "There are more: ask again for the rest."),
      change === "purge" &&
        h(
          "label",
          { class: "check" },
          h("input", { type: "checkbox", name: "save", checked: true }),
          h(
            "span",
            {},
            "Save them to a file first. ",
            h("code", {}, "z4t produce"),
            " creates them again from it, under new ids; what was due is due at once",
          ),
        ),
      typed &&
        h("label", { class: "typed" }, `To confirm, type ${of}`, h("input", { name: "typed", autocomplete: "off" })),
      progress,
    ],
    run: async (form, dialog) => {
      if (typed && form.get("typed").trim() !== of) throw new Error(`Type ${of} to purge so many.`);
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
      return `${count(changed)} ${done}${left ? `, ${count(left)} had changed and were left alone` : ""}${stopped ? `, stopped before ${count(stopped)}` : ""}${file ? `; saved in ${file}` : ""}`;
    },
  });
}
