// The task search view, with counts by state, a chart and bulk actions.

import { CHANGES, changeMany, found as allFound } from "./changing.js";
import { barsOf, horizon } from "./charts.js";
import { changing, empty, h, mark, state, table } from "./dom.js";
import { csv, download } from "./files.js";
import { fromQuery, inQuery, toNamespaces, toSql, toTask, toTasks, toTasksBetween } from "./links.js";
import { Stopped, TOOK_TOO_LONG, rows } from "./peer.js";
import { STATES, escaped, namespaces, ofState, searches, spelled, tasksOf } from "./searching.js";
import { away, both, bound, clock, count, forSql, full, kept, plural, read, span, written, zone } from "./times.js";

const PAGE = 50,
  CHARTED_MAX = 50,
  LOOKING_S = 30,
  EXPORTED_MAX = 10_000,
  OFFERED_MAX = 5000;
const STEPS_S = [1, 5, 10, 30, 60, 300, 600, 1800, 3600, 10_800, 21_600, 86_400, 604_800];
const COLUMNS =
  "namespace, id, state, deliver_at, metadata, attempts, next_attempt_at, lease_owner, lease_until, last_error, finished_at, lateness_ms, group_name, limit_key";

export const stateOf = ({ state: name, attempts }) => (name === "scheduled" && attempts > 0 ? "failing" : name);

export function happened(task) {
  const now = Date.now(),
    next = read(task.next_attempt_at);
  switch (stateOf(task)) {
    case "failing":
      return `${task.last_error || "the consumer did not respond"}; next retry ${next > now ? away(next) : "now"}`;
    case "leased":
      return `leased by ${task.lease_owner} until ${clock(read(task.lease_until))}`;
    case "dead":
      return task.last_error || "no error message";
    case "expired":
      return "expired before it was completed";
    case "canceled":
      return task.attempts ? `canceled after ${plural(task.attempts, "attempt")}` : "canceled before it was delivered";
    case "done":
      return task.attempts > 1
        ? `done on attempt ${task.attempts}`
        : `delivered ${span(task.lateness_ms ?? 0)} after it was due`;
    default: {
      const late = span(now - next);
      if (next > now) return "not due yet";
      // These tasks may be blocked by other tasks instead of lacking a consumer. The task view shows the cause.
      if (task.group_name) return `due for ${late}, in the group ${task.group_name}`;
      if (task.limit_key) return `due for ${late}, under the limit key ${task.limit_key}`;
      return `overdue by ${late}`;
    }
  }
}

// Return the metadata keys, ordered by how many tasks have them and then by their number of distinct values.
function keysOf(found) {
  const seen = new Map();
  for (const { pairs } of found)
    for (const [name, value] of Object.entries(pairs)) seen.set(name, [...(seen.get(name) ?? []), value]);
  return [...seen]
    .sort(([, a], [, b]) => b.length - a.length || new Set(b).size - new Set(a).size)
    .map(([name]) => name);
}
// Render the headings of the metadata columns. `onSelect` receives the keys that the user chooses.
const keyHeads = (keys, all, choose) =>
  keys.map((name, at) => [
    choose && all.length > 1
      ? h(
          "select",
          {
            "aria-label": "Metadata key to display",
            onchange: ({ target: { value } }) =>
              choose(keys.map((each, other) => (other === at ? value : each === value ? name : each))),
          },
          [...new Set([name, ...all])].map((each) => h("option", { value: each, selected: each === name }, each)),
        )
      : name,
    "less key-value",
  ]);

export async function listed(search, query, limit = PAGE, options = {}) {
  const now = Date.now(),
    before = query.get("before")?.split("~"),
    down = query.get("state") !== "scheduled" && search.from < now,
    order = down ? "DESC" : "";
  const page = async (place) => {
    const further = place ? ` AND (deliver_at, id) ${down ? "<" : ">"} (?, ?)` : "";
    const text = `SELECT ${COLUMNS} FROM ${search.table} WHERE ${search.where}${ofState(query.get("state"))}${further} ORDER BY deliver_at ${order}, id ${order} LIMIT ${limit + 1}`;
    const params = [...search.params, ...(place ?? [])];
    return { text, params, found: await rows(text, params, options) };
  };
  // If there are several pages, start with the most recently due task instead of the one furthest in the future.
  const fromNow = !before && !query.get("state") && down && search.to > now;
  const [all, past] = await Promise.all([page(before), fromNow && page([forSql(now), ""])]);
  return past?.found?.length && all.found.length > limit && read(all.found[0].deliver_at) > now
    ? { ...past, ahead: true }
    : all;
}

// The URL for which the user requested the longer count timeout.
let patient = null;
const counted = (search, step_s) =>
  rows(
    `SELECT UNIX_TIMESTAMP(deliver_at) DIV ${step_s} AS slot, state, attempts > 0 AS tried, COUNT(*) AS n FROM tasks WHERE ${search.where} GROUP BY slot, state, tried`,
    search.params,
    patient === location.hash ? { timeout_ms: 30_000, max_age_ms: 60_000 } : {},
  );

// Render a task table. `selectable` adds checkboxes. `keys` are the metadata columns, which `onSelect` can change.
export function taskTable(found, { withNamespace = true, keysMax = 2, picking = false, keys: chosen, choose } = {}) {
  const tasks = found.map((task) => ({ ...task, pairs: task.metadata ? JSON.parse(task.metadata) : {} })),
    all = keysOf(tasks),
    keys = chosen ?? all.slice(0, keysMax);
  return table(
    [
      ...(picking ? [[h("input", { type: "checkbox", "aria-label": "Select this page" }), "pick"]] : []),
      "State",
      `Due, ${zone()}`,
      ...(withNamespace ? [["Namespace", "less"]] : []),
      ...keyHeads(keys, all, choose),
      ["Max attempts", "num less"],
      ["Last event", "cut"],
      ["ID", "less"],
    ],
    tasks.map((task, at) => [
      ...(picking ? [h("input", { type: "checkbox", value: at, "aria-label": `Select ${task.id}` })] : []),
      state(stateOf(task)),
      h(
        "a",
        { href: toTask(task.namespace, task.id), title: both(read(task.deliver_at)), class: "nowrap" },
        clock(read(task.deliver_at)),
        " ",
        h("span", { class: "muted less" }, away(read(task.deliver_at))),
      ),
      ...(withNamespace ? [task.namespace] : []),
      ...keys.map((name) => task.pairs[name] ?? ""),
      task.attempts,
      h("span", { title: task.last_error || undefined }, happened(task)),
      h("a", { class: "mono nowrap", href: toTask(task.namespace, task.id), title: task.id }, `…${task.id.slice(-7)}`),
    ]),
  );
}

// Add the bulk action bar to a task table. Refreshing pauses while tasks are selected. `all` fetches every match.
function pickable(shown, found, total, { act, all }) {
  const boxes = [...shown.querySelectorAll("tbody input")],
    whole = shown.querySelector("thead input"),
    bar = h("div", { class: "picked", hidden: true });
  let everything = false;
  const clear = () => {
    boxes.concat(whole).forEach((box) => {
      box.checked = false;
    });
    everything = false;
    changed();
  };
  const changed = () => {
    const picked = boxes.filter((box) => box.checked).map((box) => found[box.value]);
    boxes.forEach((box) => box.closest("tr").setAttribute("aria-selected", String(box.checked)));
    bar.hidden = !picked.length;
    const states = new Set(picked.map((task) => task.state)),
      fits = (change) => everything || change.states.some((each) => states.has(each));
    bar.replaceChildren(
      h(
        "b",
        {},
        everything
          ? `All ${total === undefined ? "" : `${count(total)} `}matching tasks selected`
          : `${picked.length} selected`,
      ),
      ...Object.entries(CHANGES)
        .filter(([, change]) => fits(change))
        .map(([name, { button, danger }]) =>
          changing(
            button,
            () =>
              act(
                async () => {
                  const said = await changeMany(name, everything ? await all(name) : picked);
                  said && clear();
                  return said;
                },
                (said) => said,
              ),
            danger ? "danger" : "",
          ),
        ),
      h("button", { type: "button", class: "button quiet", onclick: clear }, "Clear"),
      h("span", { class: "grow" }),
      everything
        ? ""
        : h(
            "button",
            {
              type: "button",
              class: "button quiet",
              onclick: () => {
                everything = true;
                boxes.forEach((box) => {
                  box.checked = true;
                });
                changed();
              },
            },
            total === undefined ? "Select all matching tasks" : `Select all ${count(total)} matching tasks`,
          ),
    );
  };
  whole.addEventListener("change", () => {
    boxes.forEach((box) => {
      box.checked = whole.checked;
    });
    everything = false;
    changed();
  });
  boxes.forEach((box) =>
    box.addEventListener("change", () => {
      everything = false;
      changed();
    }),
  );
  return [bar, shown];
}

// The first row of the displayed list. A refresh starts from it, so that new tasks do not shift the visible rows.
let top = null;
const newerThan = async ([at, id], ahead, search, state) => {
  const [{ n }] = await rows(
    `SELECT COUNT(*) AS n FROM tasks WHERE ${search.where}${ofState(state)} AND (deliver_at, id) > (?, ?)${ahead ? " AND deliver_at < ?" : ""}`,
    [...search.params, at, id, ...(ahead ? [forSql(Date.now())] : [])],
  );
  return n;
};

export async function tasks({ query }, { may, act, anew, again, tell }) {
  // Ignore invalid time bounds.
  for (const name of ["from", "to"]) if (bound(query.get(name)) === null) query.delete(name);
  const { from, to, names, parts } = await searches(query),
    isWhole = parts[0]?.table === "tasks";
  const given = { ...Object.fromEntries(query), q: query.getAll("q").filter((text) => text.trim()) },
    { before: _, ...whole } = given;
  const go = (changes) => {
    location.hash = toTasks({ ...whole, ...changes });
  };
  const step_s = STEPS_S.find((each) => (to - from) / 1000 / each <= 60) ?? 2_592_000;
  // A search across namespaces stops once it has a full page. The chart is shown only if a single query can count it.
  const list = { found: [], text: "", params: [] };
  const counting =
    isWhole && parts.length === 1 && (names.length <= CHARTED_MAX || given.q.length || patient === location.hash)
      ? counted(parts[0], step_s).catch(() => null)
      : null;
  const steady = !anew && top?.address === location.hash ? top : null;
  // The suffix "z" sorts after the ID itself, which makes the cursor inclusive.
  const asked = new URLSearchParams(query);
  if (steady) asked.set("before", `${steady.first[0]}~${steady.first[1]}z`);
  const newer = steady && isWhole ? newerThan(steady.first, steady.ahead, parts[0], given.state).catch(() => 0) : 0;
  let looked = 0;
  // A search that the user started gets a long timeout. Automatic refreshes use the short default.
  const patience = anew ? { timeout_ms: LOOKING_S * 1000 } : {};
  for (const part of parts) {
    let next;
    try {
      next = await listed(part, asked, PAGE, patience);
    } catch (error) {
      // If the user stops the search, show the results found so far.
      if (!(error instanceof Stopped && list.found.length)) {
        if (anew && error.code === TOOK_TOO_LONG)
          error.message = `The search timed out after ${LOOKING_S} s. Specify a namespace or a shorter time range.`;
        throw error;
      }
      list.stopped = true;
      break;
    }
    looked += part.names.length;
    if (parts.length > 1) tell(`Searched ${count(looked)} of ${plural(names.length, "namespace")}`);
    Object.assign(list, { text: list.text || next.text, params: list.text ? list.params : next.params });
    list.found.push(...next.found);
    list.ahead ||= next.ahead;
    if (list.found.length > PAGE || next.ahead) {
      list.stopped = looked < names.length;
      break;
    }
  }
  if (steady) list.ahead = steady.ahead;
  const similar = list.found.length ? null : await similarTo(given.ns);
  const counts = await counting,
    more = list.found.length > PAGE,
    found = list.found.slice(0, PAGE),
    fresh = await newer;
  if (!steady)
    top =
      isWhole && parts.length === 1 && found.length && !given.before && given.state !== "scheduled"
        ? { address: location.hash, first: [found[0].deliver_at, found[0].id], ahead: list.ahead }
        : null;
  const of = (name) =>
    counts
      ?.filter((row) => stateOf({ state: row.state, attempts: Number(row.tried) }) === name)
      .reduce((all, { n }) => all + n, 0);
  const tab = (name, text, n) =>
    (n || name === (given.state ?? "") || !counts || !name) &&
    h(
      "button",
      { type: "button", "aria-pressed": String(name === (given.state ?? "")), onclick: () => go({ state: name }) },
      name && mark(name === "overdue" ? "late" : name),
      text,
      counts && n !== undefined && h("b", {}, count(n)),
    );
  const submitted = (event) => {
    event.preventDefault();
    const form = new FormData(event.target),
      time = (name) => form.get(name).trim() && kept(form.get(name));
    go({
      ns: form.get("ns").trim(),
      from: time("from"),
      to: time("to"),
      q: [...given.q, form.get("q").trim()],
    });
  };
  const timeField = (title, name, value) =>
    h(
      "label",
      { class: "field" },
      title,
      h("input", {
        name,
        value: written(value),
        size: Math.max(8, written(value).length),
        oninput: ({ target }) =>
          target.setCustomValidity(
            target.value.trim() && bound(target.value) === null
              ? `Invalid time (examples: -4h, +1h, ${full(Date.now()).slice(0, 16)})`
              : "",
          ),
      }),
    );
  const wide = given.q.length && !given.ns,
    many = may("operate"),
    chosen = given.state === undefined ? undefined : of(given.state);
  const total =
    counts === null
      ? undefined
      : given.state
        ? given.state === "overdue"
          ? undefined
          : chosen
        : counts.reduce((all, { n }) => all + n, 0);
  const shown =
    found.length > 0 &&
    taskTable(found, {
      withNamespace: names.length !== 1,
      picking: many,
      keys: given.keys ? fromQuery(given.keys) : undefined,
      choose: (keys) => go({ keys: keys.map(inQuery).join(",") }),
    });
  const save = async () => {
    const columns = [
        "namespace",
        "id",
        "state",
        "deliver_at",
        "metadata",
        "attempts",
        "next_attempt_at",
        "last_error",
        "finished_at",
        "lateness_ms",
      ],
      { parts: all } = await searches(query, { all: true }),
      taken = await tasksOf(all, columns.join(", "), EXPORTED_MAX, [ofState(given.state)]);
    download(
      "tasks.csv",
      csv(
        columns,
        taken.map((each) => columns.map((name) => each[name])),
      ),
    );
    return `${taken.length === EXPORTED_MAX ? "First " : ""}${plural(taken.length, "task")} exported to tasks.csv`;
  };
  const last = found.at(-1);
  return {
    title: [given.ns, given.state, ...given.q].filter(Boolean).join(", ") || "Tasks",
    every_s: 10,
    share: toTasks({ ...given, from: new Date(from).toISOString(), to: new Date(to).toISOString() }),
    nodes: [
      h(
        "div",
        { class: "top" },
        h("h1", {}, "Tasks"),
        h("span", { class: "grow" }),
        h("span", { class: "live" }),
        list.text && h("a", { class: "button less", href: toSql(spelled(list.text, list.params)) }, "Open as SQL"),
        found.length > 0 &&
          h("button", { type: "button", class: "button less", onclick: () => act(save, (said) => said) }, "Export"),
      ),
      h(
        "form",
        { class: "filter", onsubmit: submitted },
        h(
          "label",
          { class: "field" },
          "Namespace",
          h("input", {
            name: "ns",
            value: given.ns ?? "",
            placeholder: "all",
            size: 16,
            list: "namespaces",
            onfocus: offered,
          }),
          h("datalist", { id: "namespaces" }),
        ),
        timeField("Due from", "from", given.from ?? (wide ? "-7d" : "-4h")),
        timeField("to", "to", given.to ?? (wide ? "+7d" : "+1h")),
        h(
          "div",
          { class: "field grow" },
          given.q.map((text, at) =>
            h(
              "span",
              { class: "token" },
              text,
              h(
                "button",
                {
                  type: "button",
                  "aria-label": `Remove ${text}`,
                  onclick: () => go({ q: given.q.filter((_each, other) => other !== at) }),
                },
                "×",
              ),
            ),
          ),
          h("input", {
            name: "q",
            "aria-label": "Search",
            placeholder: "user_id:user@example.com, error:refused, a value",
          }),
        ),
        h("button", { class: "button" }, "Search"),
      ),
      h(
        "section",
        { class: "panel" },
        h(
          "div",
          { class: "tabs" },
          tab(
            "",
            "All",
            counts?.reduce((all, { n }) => all + n, 0),
          ),
          given.state === "overdue" && tab("overdue", "overdue"),
          STATES.map((name) => tab(name, name, of(name))),
        ),
        counts?.length
          ? horizon(barsOf(counts, from, to, step_s), {
              height: 120,
              choose: (a, b) => {
                location.hash = toTasksBetween(a, b, whole);
              },
            })
          : counts === null && isWhole && parts.length === 1 && found.length
            ? h(
                "p",
                { class: "uncounted" },
                "Counting the tasks timed out after 2 s. ",
                h(
                  "button",
                  {
                    type: "button",
                    class: "button quiet",
                    onclick: () => {
                      patient = location.hash;
                      again();
                    },
                  },
                  "Retry with a 30 s timeout",
                ),
              )
            : h("div", { class: "gap" }),
        fresh > 0 &&
          h(
            "div",
            { class: "fresh" },
            h("button", { type: "button", class: "button quiet", onclick: again }, `${count(fresh)} new`),
          ),
        shown
          ? many
            ? pickable(shown, found, total, {
                act,
                all: async (change) => allFound((await searches(query, { all: true })).parts, given.state, change),
              })
            : shown
          : nothing(given, names, from, to, whole, similar),
        found.length > 0 &&
          h(
            "div",
            { class: "pager" },
            `${more && parts.length > 1 ? "First " : ""}${plural(found.length, "task")}, ${clock(read(found[0].deliver_at))} to ${clock(read(last.deliver_at))}`,
            !isWhole && ", from the tasks due closest to now",
            list.stopped && `, in ${count(looked)} of ${plural(names.length, "namespace")}`,
            h("span", { class: "grow" }),
            list.ahead && h("a", { class: "button", href: toTasks({ ...whole, state: "scheduled" }) }, "Not yet due"),
            given.before && h("a", { class: "button", href: toTasks(whole) }, "First page"),
            more &&
              parts.length === 1 &&
              h(
                "a",
                { class: "button", href: toTasks({ ...given, before: `${last.deliver_at}~${last.id}` }) },
                "Next page",
              ),
          ),
      ),
    ],
  };
}

// Load the namespace suggestions when the field receives focus.
async function offered({ target }) {
  const names = await namespaces().catch(() => []);
  target.list?.replaceChildren(...names.slice(0, OFFERED_MAX).map(({ name }) => h("option", { value: inQuery(name) })));
}

// Return namespaces with similar names, or null if the given namespace exists.
async function similarTo(given) {
  if (!given || /[,*]/.test(given)) return null;
  const [name] = fromQuery(given);
  const found = await rows("SELECT name FROM namespaces WHERE name LIKE ? ORDER BY name = ? DESC, name LIMIT 5", [
    `%${escaped(name)}%`,
    name,
  ]).catch(() => [{ name }]);
  return found[0]?.name === name ? null : found.map(({ name: each }) => each);
}

function nothing(given, names, from, to, whole, similar) {
  if (similar)
    return empty(
      `Namespace ${given.ns} not found`,
      similar.length ? "Did you mean " : "See ",
      similar.map((name) => [h("a", { href: toTasks({ ...whole, ns: inQuery(name) }) }, name), ", "]),
      similar.length > 0 && "or another of ",
      h("a", { href: toNamespaces() }, "the existing namespaces"),
      similar.length ? "?" : ".",
    );
  const where = given.ns ? given.ns : `${plural(names.length, "namespace")}`,
    wider = { ...whole, from: new Date(from - 7 * 864e5).toISOString(), to: new Date(to + 7 * 864e5).toISOString() };
  const [typed, ...others] = given.q,
    part = typed && !others.length && /^[^":*][^:*]{2,}$/.test(typed) && `*${typed}*`;
  return empty(
    "No matching tasks",
    `Searched ${where} for tasks due from ${full(from)} to ${full(to)}. `,
    part && [h("a", { href: toTasks({ ...whole, q: part }) }, `Search for values that contain ${typed}`), ", "],
    h(
      "a",
      { href: toTasks(wider) },
      part ? "widen the time range by a week in each direction" : "Widen the time range by a week in each direction",
    ),
    (typed || given.state) && [
      ", or ",
      h("a", { href: toTasks({ ns: given.ns, from: given.from, to: given.to }) }, "show all tasks in this time range"),
    ],
    ".",
  );
}
