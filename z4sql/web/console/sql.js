// The SQL view, with an editor, results and the schema. A query in the URL runs only when the user clicks Run.

import { h, mark, panel, table } from "./dom.js";
import { csv, download } from "./files.js";
import { toSql } from "./links.js";
import { call, rows, sql as query, stopReading, textOf } from "./peer.js";
import { count, plural } from "./times.js";

const AROUND = "deliver_at BETWEEN NOW() - INTERVAL 1 DAY AND NOW() + INTERVAL 1 DAY";
const recipes = (name) => [
  [
    "Find a user's tasks",
    `SELECT id, state, deliver_at, attempts, last_error\nFROM tasks\nWHERE namespace = '${name}' AND ${AROUND}\n  AND metadata->>'$.user_id' = 'user@example.com'`,
  ],
  [
    "List overdue tasks",
    `SELECT id, deliver_at, TIMESTAMPDIFF(SECOND, deliver_at, NOW()) AS overdue_s\nFROM tasks\nWHERE namespace = '${name}' AND deliver_at BETWEEN NOW() - INTERVAL 1 DAY AND NOW() AND state = 'scheduled'\nORDER BY deliver_at LIMIT 50`,
  ],
  [
    "Count failures by error",
    `SELECT last_error, COUNT(*) AS tasks, MAX(last_attempt_at) AS last\nFROM tasks\nWHERE namespace = '${name}' AND ${AROUND}\n  AND last_error <> ''\nGROUP BY last_error ORDER BY tasks DESC`,
  ],
  [
    "Show lateness by hour",
    `SELECT DATE_FORMAT(deliver_at, '%H:00') AS hour, COUNT(*) AS tasks, ROUND(AVG(lateness_ms)) AS mean_ms, MAX(lateness_ms) AS worst_ms\nFROM tasks\nWHERE namespace = '${name}' AND ${AROUND}\n  AND attempts = 1 AND lateness_ms IS NOT NULL\nGROUP BY hour ORDER BY hour`,
  ],
  ["List connected consumers", "SELECT * FROM consumers ORDER BY namespace, name"],
];
// Display binary values as text if they are valid UTF-8, and as base64 otherwise.
const readable = (value, type) => (type === "binary" && value !== null ? (textOf(value) ?? value) : value);
const cell = (value, type) => (value === null ? h("span", { class: "muted" }, "NULL") : String(readable(value, type)));

// The editor's contents, preserved while the user visits other views.
let draft = null;
const NOTE = 1003;
// The maximum numbers of rows to display and to fetch. Copy and export include all fetched rows.
const SHOWN = 1000,
  READ_MAX = 10_000;

// List views first, because they can be queried without a namespace or time range.
const ORDER = { VIEW: 0, "BASE TABLE": 1 };

export async function sql({ query: given }, { session, copy }) {
  // Load the editor modules lazily, because they are large and only this view uses them.
  const [{ editor }, , { members }, columns, kinds, [first]] = await Promise.all([
    import("./editor.js"),
    import("./codemirror.js"),
    call("Admin/GetClusterInfo"),
    rows(
      "SELECT table_name AS t, column_name AS c, data_type AS d FROM information_schema.columns WHERE table_schema = 'z4' ORDER BY table_name, ordinal_position",
    ),
    rows("SELECT table_name AS t, table_type AS kind FROM information_schema.tables WHERE table_schema = 'z4'"),
    rows("SELECT name FROM namespaces WHERE NOT paused ORDER BY tasks_done DESC LIMIT 1"),
  ]);
  const address = members.find(({ id }) => id === session.peer)?.sqlAddress,
    tables = new Map();
  for (const { t, c, d } of columns) tables.set(t, [...(tables.get(t) ?? []), [c, d]]);
  const kindOf = new Map(kinds.map(({ t, kind }) => [t, ORDER[kind]])),
    ordered = [...tables].sort(([a], [b]) => kindOf.get(a) - kindOf.get(b));
  const name = (first?.name ?? "welcome_emails").replaceAll("'", "''"),
    made = recipes(name);
  const some = (table_, has) =>
    `SELECT * FROM ${table_}${kindOf.get(table_) && has.some(([column]) => column === "deliver_at") ? `\nWHERE namespace = '${name}' AND ${AROUND}` : ""} LIMIT 100`;
  const field = editor(given.get("q") ?? draft ?? made[3][1], {
    changed: (text) => {
      draft = text;
    },
    schema: Object.fromEntries([...tables].map(([name, each]) => [name, each.map(([column]) => column)])),
    run: () => run(field.text),
  });
  const result = h("div", { "aria-live": "polite" }),
    button = h("button", { type: "submit", class: "button main" }, "Run"),
    stop = h("button", { type: "button", class: "button", hidden: true, onclick: stopReading }, "Stop");
  const write = (value) => {
    field.text = value;
    field.focus();
  };

  const run = async (asked) => {
    history.replaceState(null, "", toSql(field.text));
    button.disabled = true;
    stop.hidden = false;
    try {
      result.replaceChildren(shown(await query(asked, [], { timeout_ms: 30_000, max_rows: READ_MAX })));
    } catch (error) {
      result.replaceChildren(
        h(
          "div",
          { class: "notice next" },
          mark("late"),
          h(
            "div",
            {},
            h("b", {}, error.code ? `Error ${error.code}: ` : ""),
            error.corrected ? error.message.split(". Suggested query: ")[0] : error.message,
            error.corrected && [
              ". ",
              h(
                "button",
                {
                  type: "button",
                  class: "button quiet",
                  onclick: () => {
                    field.text = error.corrected;
                    run(error.corrected);
                  },
                },
                "Run the corrected query",
              ),
              h("pre", {}, error.corrected),
            ],
          ),
        ),
      );
    } finally {
      button.disabled = false;
      stop.hidden = true;
    }
  };
  const shown = ({ columns: heads, rows: found, truncated, elapsed_ms: took, lag_ms: lag, warnings }) => {
    const numbers = heads.map(({ type }) => (["int", "uint", "decimal", "double"].includes(type) ? "num" : ""));
    const text = () =>
      csv(
        heads.map(({ name }) => name),
        found.map((row) => row.map((value, at) => readable(value, heads[at].type))),
      );
    return h(
      "section",
      { class: "panel next" },
      heads.length > 0 &&
        table(
          heads.map(({ name }, at) => [name, numbers[at]]),
          found
            .slice(0, SHOWN)
            .map((row) => row.map((value, at) => h("div", { class: "value" }, cell(value, heads[at].type)))),
        ),
      // Hide the note in which EXPLAIN repeats the statement.
      warnings
        .filter(({ code }) => code !== NOTE)
        .map(({ code, message }) => h("p", { class: "notice" }, `Warning ${code}: ${message}`)),
      h(
        "div",
        { class: "pager" },
        `${truncated ? "First " : ""}${plural(found.length, "row")}${found.length > SHOWN ? ` (${count(SHOWN)} shown)` : ""} in ${took} ms, replication lag up to ${lag} ms`,
        h("span", { class: "grow" }),
        found.length > 0 && [
          h("button", { type: "button", class: "button", onclick: () => copy(text()) }, "Copy"),
          h("button", { type: "button", class: "button", onclick: () => download("z4.csv", text()) }, "Save as CSV"),
        ],
      ),
    );
  };
  return {
    title: "SQL",
    every_s: 0,
    nodes: [
      h(
        "div",
        { class: "top" },
        h("h1", {}, "SQL"),
        h(
          "span",
          { class: "muted" },
          `read-only; also available to any MySQL client${address ? ` at ${address}` : ""}`,
        ),
        h("span", { class: "grow" }),
      ),
      h(
        "div",
        { class: "sql" },
        h(
          "div",
          {},
          h(
            "form",
            {
              class: "panel editor",
              onsubmit: (event) => {
                event.preventDefault();
                run(field.text);
              },
            },
            field.node,
            h(
              "div",
              { class: "bar" },
              button,
              stop,
              h("kbd", {}, "Ctrl Enter"),
              h("button", { type: "button", class: "button", onclick: () => run(`EXPLAIN ${field.text}`) }, "Explain"),
            ),
          ),
          result,
        ),
        h(
          "div",
          {},
          panel(
            "Example queries",
            "",
            h(
              "ul",
              { class: "tree" },
              made.map(([title, value]) =>
                h("li", {}, h("button", { type: "button", onclick: () => write(value) }, title)),
              ),
            ),
          ),
          h(
            "div",
            { class: "next" },
            panel(
              "Tables",
              "",
              h(
                "div",
                { class: "tree" },
                ordered.map(([table_, each]) =>
                  h(
                    "details",
                    {},
                    h("summary", {}, table_),
                    h(
                      "ul",
                      {},
                      h(
                        "li",
                        {},
                        h(
                          "button",
                          {
                            type: "button",
                            class: "button quiet",
                            onclick: () => {
                              write(some(table_, each));
                              run(field.text);
                            },
                          },
                          "Preview rows",
                        ),
                      ),
                      each.map(([column, type]) =>
                        h("li", {}, h("span", { class: "mono" }, column), h("span", { class: "muted" }, type)),
                      ),
                    ),
                  ),
                ),
              ),
            ),
          ),
        ),
      ),
    ],
  };
}
