// A set of tasks. Every list, count, chart, export, link and bulk action takes its SQL from a selection.

import { LONG_TIMEOUT_MS, literal, queryAll, queryRows } from "./api.js";
import { ARCHIVE_QUERY_OPTIONS, hasArchive } from "./archive.js";
import { decodeList, encodeListItem, toTasks } from "./links.js";
import { escapeLike, exactly, readTerm } from "./terms.js";
import { formatZoned, parseTimeInput, toSqlTimestamp } from "./times.js";

// The condition of each state. Overdue and failing tasks are also scheduled.
export const STATES = {
  scheduled: "state = 'scheduled'",
  overdue: "state = 'scheduled' AND next_attempt_at < NOW(6) - INTERVAL 1 SECOND",
  failing: "is_failing = 1",
  leased: "state = 'leased'",
  done: "state = 'done'",
  dead: "state = 'dead'",
  expired: "state = 'expired'",
  canceled: "state = 'canceled'",
};

// The server finds the few tasks of these states without a scan, if a query reads their view.
const STATE_VIEWS = { failing: "failing", leased: "running", dead: "dead" };

const timestamp = (ms) => literal(toSqlTimestamp(ms));
const equals = (name, column) => (text) => ({
  words: `${name} is exactly “${text}”`,
  where: `${column} = ${exactly(text)}`,
  matched: column,
});

// The conditions that only links set, by URL parameter. The form shows each one next to the terms.
const FILTERS = {
  cause: (text) => ({
    words: `the last failure has the cause ${text}`,
    where: `error_fingerprint = ${literal(text)}`,
    matched: "last_error",
  }),
  message: equals("the last error", "COALESCE(last_error, '')"),
  group: equals("the group", "group_name"),
  limit_key: equals("the limit key", "limit_key"),
  since: (text) => ({
    words: `unfinished, or finished since ${formatZoned(readTime(text))}`,
    where: `(finished_at IS NULL OR finished_at >= ${timestamp(readTime(text))})`,
  }),
  failing: () => ({ words: "waiting for a retry", where: STATES.failing }),
  unpaused: () => ({
    words: "the namespace is not paused",
    where: "namespace NOT IN (SELECT name FROM namespaces WHERE paused)",
  }),
};

export class InvalidSelection extends Error {}

function readTime(text) {
  const at = parseTimeInput(text);
  if (at === null) throw new InvalidSelection(`The link has the invalid time ${text}`);
  return at;
}

// Return the condition that `column` is one of `names`, in which a final `*` is a wildcard. No names select all.
export function matchNamespaces(column, names) {
  if (!names.length) return matchNamespaces(column, ["*"]);

  const exact = names.filter((name) => !name.endsWith("*"));
  const prefixes = names.filter((name) => name.endsWith("*")).map((name) => name.slice(0, -1));

  const alternatives = prefixes.map((prefix) => `${column} LIKE ${literal(`${escapeLike(prefix)}%`)}`);
  if (exact.length) alternatives.push(`${column} IN (${exact.map(literal).join(", ")})`);
  return `(${alternatives.join(" OR ")})`;
}

export class TaskSelection {
  // `params` are URL parameters: the lists `ns` and `state`, the times `from` and `to`, the terms `q`, and `FILTERS`.
  // One that is absent does not restrict the selection.
  constructor(params) {
    const terms = [...new Set([params.q ?? []].flat().map((text) => text.trim()))].filter(Boolean);
    const filters = Object.keys(FILTERS).filter((name) => params[name] !== undefined);
    this.namespaces = decodeList(params.ns ?? "");
    this.states = decodeList(params.state ?? "");
    this.from = params.from ? readTime(params.from) : null;
    this.to = params.to ? readTime(params.to) : null;
    this.params = {
      ns: this.namespaces.map(encodeListItem).join(",") || undefined,
      q: terms,
      state: params.state || undefined,
      from: params.from || undefined,
      to: params.to || undefined,
      ...Object.fromEntries(filters.map((name) => [name, params[name]])),
    };

    const unknown = this.states.find((name) => !Object.hasOwn(STATES, name));
    if (unknown) throw new InvalidSelection(`The link has the unknown state ${unknown}`);

    // The bounds also apply to the tables of failures and events.
    this.bounds = `${matchNamespaces("namespace", this.namespaces)} AND deliver_at >= ${timestamp(this.from ?? 0)}`;
    if (this.to !== null) this.bounds += ` AND deliver_at < ${timestamp(this.to)}`;

    // `removal` is the change of the parameters that removes a condition.
    this.conditions = [
      ...terms.map((text) => ({
        ...readTerm(text, this.bounds),
        removal: { q: terms.filter((other) => other !== text) },
      })),
      ...filters.map((name) => ({ ...FILTERS[name](params[name]), removal: { [name]: undefined } })),
    ];

    this.inStates = this.states.length ? `(${this.states.map((name) => STATES[name]).join(" OR ")})` : "TRUE";
    const parts = [this.bounds, ...this.conditions.map(({ where }) => where)];
    if (this.states.length) parts.push(this.inStates);
    this.table = STATE_VIEWS[params.state] ?? "tasks";
    this.where = parts.join("\n  AND ");
  }

  static fromQuery(query) {
    return new TaskSelection({ ...Object.fromEntries(query), q: query.getAll("q") });
  }

  static inNamespace(name, params = {}) {
    return new TaskSelection({ ns: encodeListItem(name), ...params });
  }

  with(changes) {
    return new TaskSelection({ ...this.params, ...changes });
  }

  withTerm(text) {
    return this.with({ q: [...this.params.q, text] });
  }

  // Select a fixed range of due times, in which null is an open end.
  between(from, to) {
    const format = (ms) => (ms === null ? undefined : new Date(ms).toISOString());
    return this.with({ from: format(from), to: format(to) });
  }

  // True if only namespaces and states restrict the selection.
  get hasWholeNamespaces() {
    return this.from === null && this.to === null && !this.conditions.length;
  }

  get href() {
    return toTasks(this.params);
  }

  // The parameters with absolute times, which select the same period tomorrow.
  get fixedParams() {
    return this.between(this.from, this.to).params;
  }

  // The whole selection as a sentence.
  get words() {
    const range = [];
    if (this.from !== null) range.push(`from ${formatZoned(this.from)}`);
    if (this.to !== null) range.push(`before ${formatZoned(this.to)}`);

    const parts = [
      `Tasks in ${this.namespaces.join(", ") || "all namespaces"}`,
      `due ${range.join(" and ") || "at any time"}`,
    ];
    if (this.states.length) parts.push(this.states.join(" or "));
    if (this.conditions.length) parts.push(`where ${this.conditions.map(({ words }) => words).join(", and ")}`);
    return `${parts.join(", ")}.`;
  }

  // Return a query on the selected tasks. `rest` continues the WHERE clause.
  toSql(columns, rest) {
    return `SELECT ${columns}\nFROM ${this.table}\nWHERE ${this.where}\n${rest}`;
  }

  select(columns, rest = "", options = {}) {
    return queryRows(this.toSql(columns, rest), [], options);
  }

  // Return at most `limit` current tasks that also satisfy `filter`. `columns` must include deliver_at and id.
  async fetchAll(columns, limit, filter = "TRUE") {
    const after = (last) => (last ? ` AND (deliver_at, id) > ('${last.deliver_at}', '${last.id}')` : "");
    const tasks = await queryAll(
      (last) =>
        `SELECT ${columns} FROM ${this.table} WHERE ${this.where} AND ${filter}${after(last)} ORDER BY deliver_at, id`,
      limit,
      { timeout_ms: LONG_TIMEOUT_MS, consistency: "linearizable" },
    );

    // A task that is rescheduled between two queries can be in both results.
    return [...new Map(tasks.map((task) => [task.id, task])).values()];
  }
}

// Return the namespace and ID of the task with this ID, if there is one. The archive is searched last.
export async function findTaskById(id) {
  const { where } = new TaskSelection({ q: `…${id.trim()}` });
  const [live] = await queryRows(`SELECT namespace, id FROM tasks WHERE ${where}`, [], { timeout_ms: LONG_TIMEOUT_MS });
  if (live || !(await hasArchive())) return live;

  const [archived] = await queryRows(
    `SELECT namespace, id FROM archived_tasks WHERE ${where} LIMIT 1`,
    [],
    ARCHIVE_QUERY_OPTIONS,
  );
  return archived;
}
