// The namespace list, and the detail view with a namespace's tasks, consumers and settings.

import { changesPanel } from "./changes.js";
import { taskHistogram, legend } from "./charts.js";
import { consumerStatus, consumersUnavailable } from "./cluster.js";
import {
  showDialog,
  actionButton,
  confirmChange,
  countCell,
  emptyState,
  h,
  readField,
  reasonField,
  sqlLink,
  stateIcon,
  panel,
  table,
  alertBadge,
  viewHeader,
} from "./dom.js";
import { encodeListItem, toErrors, toNames, toNamespace, toNamespaces, toTasks, toTasksBetween } from "./links.js";
import {
  LONG_TIMEOUT_MS,
  QUERY_TIMEOUT,
  call,
  decodeText,
  fetchOverview,
  isSqlDown,
  placeholders,
  queryRows,
  describeShown,
} from "./api.js";
import { schedulesPanel } from "./schedules.js";
import { escapeLike, exactTerm, selectOldFailedTasks } from "./search.js";
import { TASK_COLUMNS, fetchCounts, taskTable, unchartedNote } from "./tasks.js";
import {
  HOUR_MS,
  formatRelative,
  formatTime,
  formatCount,
  toSqlTimestamp,
  plural,
  parseTimestamp,
  formatDuration,
} from "./times.js";

const MAX_ROWS = 200;

// `alertKinds` and `consumers` are maps by namespace. `consumers` is null if its query failed.
function namespaceTable(namespaces, alertKinds, consumers) {
  const columns = [
    "Name",
    ["Scheduled", "num"],
    ["Leased", "num optional"],
    ["Done", "num optional"],
    ["Dead", "num"],
    ["Consumers", "num optional"],
    ["Retention", "num optional"],
  ];
  const cells = (item) => [
    h(
      "span",
      { class: "name-cell" },
      h("a", { href: toNamespace(item.name) }, item.name),
      item.is_paused
        ? h("span", { class: "tag paused" }, "paused")
        : alertKinds.has(item.name) && alertBadge(alertKinds.get(item.name)),
    ),
    countCell(item.tasks_scheduled),
    countCell(item.tasks_leased),
    countCell(item.tasks_done),
    Number(item.tasks_dead)
      ? h(
          "a",
          { href: toTasks({ ns: encodeListItem(item.name), from: "-7d", state: "dead" }), class: "bad" },
          formatCount(item.tasks_dead),
        )
      : countCell(0),
    consumers ? countCell(consumers.get(item.name) ?? 0) : h("span", { class: "muted" }, "unknown"),
    item.retention_seconds ? formatDuration(item.retention_seconds * 1000) : "none",
  ];
  return table(columns, namespaces.map(cells));
}

function explainEmptyList(name, onlyWithAlerts, total) {
  if (onlyWithAlerts) return "No namespace has alerts.";
  if (name) return `None of the ${formatCount(total)} namespaces contains ${name} in its name.`;
  return "A namespace is created with its first task.";
}

export async function namespaceListView({ query }) {
  const name = query.get("name") ?? "";
  const onlyWithAlerts = query.get("only") === "trouble";
  const { alerts, namespaces_total: all } = await fetchOverview();

  // A map keeps the last entry of a key, so the reversal gives each namespace the kind of its first alert.
  const alertEntries = alerts.flatMap(({ kind, namespaces }) => namespaces.map((namespace) => [namespace, kind]));
  const kinds = new Map(alertEntries.reverse());

  const nameParams = [`%${escapeLike(name)}%`];
  const withAlerts = [...kinds.keys()];
  // SQL has no empty list, so a condition that is never true replaces it.
  const hasAlertSql = withAlerts.length ? `name IN (${placeholders(withAlerts)})` : "paused AND NOT paused";
  const [results, connected] = await Promise.all([
    queryRows(
      `SELECT name, paused AS is_paused, retention_seconds, tasks_scheduled, tasks_leased, tasks_done, tasks_dead, COUNT(*) OVER () AS fitting FROM namespaces
        WHERE name LIKE ? ${onlyWithAlerts ? `AND ${hasAlertSql}` : ""}
        ORDER BY ${hasAlertSql} DESC, tasks_scheduled + tasks_leased + tasks_dead DESC, name LIMIT ${MAX_ROWS}`,
      [...nameParams, ...(onlyWithAlerts ? withAlerts : []), ...withAlerts],
    ),
    queryRows("SELECT namespace, COUNT(*) AS n FROM consumers GROUP BY namespace", [], { max_rows: 10_000 }).catch(
      () => null,
    ),
  ]);

  const matchCount = results[0]?.fitting ?? 0;
  const consumers = connected && new Map(connected.map(({ namespace, n }) => [namespace, n]));

  // The count of the tab "All" is unknown while both filters apply.
  let countOfAll = matchCount;
  if (onlyWithAlerts) countOfAll = name ? null : all;

  const choice = (text, requested, n) =>
    h(
      "button",
      {
        type: "button",
        "aria-pressed": String(onlyWithAlerts === Boolean(requested)),
        onclick: () => {
          location.hash = toNamespaces({ name, only: requested });
        },
      },
      text,
      n !== null && h("b", {}, formatCount(n)),
    );

  return {
    title: "Namespaces",
    refreshInterval_s: 5,
    nodes: [
      viewHeader([h("h1", {}, "Namespaces"), h("span", { class: "muted" }, formatCount(all))], sqlLink(results.sql)),
      h(
        "form",
        {
          class: "filter",
          onsubmit: (event) => {
            event.preventDefault();
            location.hash = toNamespaces({
              name: readField(event.target, "name"),
              only: query.get("only"),
            });
          },
        },
        h(
          "label",
          { class: "field grow" },
          "Name",
          h("input", { name: "name", value: name, placeholder: "contains..." }),
        ),
        h("button", { class: "button" }, "Search"),
      ),
      h(
        "section",
        { class: "panel" },
        h("div", { class: "tabs" }, choice("All", "", countOfAll), choice("With alerts", "trouble", withAlerts.length)),
        results.length
          ? namespaceTable(results, kinds, consumers)
          : emptyState("No namespaces found", explainEmptyList(name, onlyWithAlerts, all)),
        !onlyWithAlerts &&
          matchCount > MAX_ROWS &&
          h(
            "div",
            { class: "pager" },
            `Showing the largest ${MAX_ROWS} of ${formatCount(matchCount)}. Search by name to find others.`,
          ),
      ),
    ],
  };
}

// Each entry is [field, label, hint]. Optional settings have a fourth element, the value that removes the limit.
// The server parses the settings for which that value is a string. If it is false, the setting is a checkbox.
const SETTINGS = [
  ["maxAttempts", "Max attempts", "before a task is marked dead"],
  ["ackDeadlineSeconds", "Lease duration", "seconds; a consumer can override it"],
  ["attemptTimeoutMs", "Attempt timeout", "milliseconds; 0 means no timeout"],
  ["maxSnoozes", "Max snoozes", "before each snooze counts as an attempt"],
  ["minBackoffMs", "Min backoff", "milliseconds before the first retry"],
  ["backoffMultiplier", "Backoff multiplier", "applied after each retry"],
  ["maxBackoffMs", "Max backoff", "milliseconds"],
  ["retentionSeconds", "Retention", "seconds; 0 deletes finished tasks immediately"],
  ["deadRetentionSeconds", "Dead retention", "seconds; replaces the retention for dead tasks"],
  ["maxConcurrency", "Max concurrency", "running tasks; 0 pauses delivery", -1],
  ["rateLimitText", "Rate limit", "such as 100 per minute", ""],
  ["burst", "Burst", "tasks that may start together", 0],
  ["maxConcurrencyPerKey", "Max concurrency per key", "running tasks per limit key", -1],
  ["rateLimitPerKeyText", "Rate limit per key", "such as 100 per minute", ""],
  ["burstPerKey", "Burst per key", "tasks of a limit key that may start together", 0],
  ["onDead", "On dead", "each dead task creates a task in NAME.on_dead", false],
];

const settingValues = (fields, settings) =>
  Object.fromEntries(fields.map(([name, , , unsetValue]) => [name, settings[name] ?? unsetValue]));

// Only changed fields are sent. That preserves concurrent changes to the others, and also works during an upgrade.
const findChanges = (settings, values) => {
  const before = settingValues(SETTINGS, settings);
  return Object.fromEntries(Object.entries(values).filter(([field, value]) => value !== before[field]));
};

function formatLimits(maxConcurrency, rate, burst) {
  const limits = [];
  if (maxConcurrency) limits.push(`${formatCount(maxConcurrency)} concurrent`);
  else if (maxConcurrency !== undefined) limits.push("paused (concurrency 0)");
  if (rate) limits.push(rate);
  if (burst) limits.push(`burst ${formatCount(burst)}`);
  return limits.join(", ") || "none";
}

const readSettings = (form, fields) =>
  Object.fromEntries(
    fields.map(([field, , , unsetValue]) => {
      if (unsetValue === false) return [field, form.has(field)];

      const text = form.get(field).trim();
      if (text === "") return [field, unsetValue];

      const isParsedByServer = unsetValue === "";
      return [field, isParsedByServer ? text : Number(text)];
    }),
  );

// Resolve to the options of `@app.task` that starting workers apply to a namespace, or to any that matches a pattern.
// This is `read_declared` of z4sql/app/policies.py.
async function fetchDeclared(pattern) {
  const prefix = pattern.replace(/\*$/, "");
  const matches = (name) => name === pattern || (prefix !== pattern && name.startsWith(prefix));
  const sql = "SELECT DISTINCT SUBSTRING_INDEX(name, '.', 1) AS app FROM namespaces WHERE name LIKE ?";
  const declared = new Set();
  if (!/[.*]/.test(pattern)) return declared;

  const apps = prefix.includes(".")
    ? [{ app: prefix.split(".")[0] }]
    : await queryRows(sql, [`${escapeLike(prefix)}%.%`], { timeout_ms: LONG_TIMEOUT_MS });

  for (const { app } of apps) {
    const { keys } = await call("KeyValue/ListKeys", { prefix: `${app}.declarations/applied`, stale: true });
    const { options = {}, functions } = JSON.parse(decodeText(keys[0]?.value ?? "") || "{}");
    for (const name of Object.keys(options).filter(matches)) {
      for (const [option, [generation]] of Object.entries(options[name])) {
        if (functions[generation].includes(name)) declared.add(option);
      }
    }
  }
  return declared;
}

// Convert a field to its option of `@app.task`: "minBackoffMs" is "min_backoff", and "attemptTimeoutMs" is "timeout".
function toOption(field) {
  const snakeCase = field.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
  return snakeCase.replace(/^attempt_|_(ms|seconds|text)$/g, "");
}

function settingInput(field, value, unsetValue) {
  if (unsetValue === false) return h("input", { name: field, type: "checkbox", checked: value });

  const isRequired = unsetValue === undefined;
  const emptyMeaning = field.startsWith("burst") ? "none" : "no limit";
  return h("input", {
    name: field,
    type: unsetValue === "" ? "text" : "number",
    step: "any",
    required: isRequired,
    placeholder: !isRequired && emptyMeaning,
    value: value ?? (isRequired ? 0 : ""),
  });
}

const settingFields = (fields, values, declared = new Set()) =>
  h(
    "div",
    { class: "box settings" },
    fields.map(([field, title, unit, unsetValue]) =>
      h(
        "label",
        {},
        h("span", {}, title),
        settingInput(field, values[field], unsetValue),
        h("span", { class: "muted" }, unit),
        declared.has(toOption(field)) &&
          h("span", { class: "warn" }, `The code declares ${toOption(field)}, so the next deploy will undo a change.`),
      ),
    ),
  );

async function showSettingsDialog(name, settings) {
  const address = location.hash;
  const fields = await fetchDeclared(name).then(
    (declared) => settingFields(SETTINGS, settings, declared),
    ({ message }) => [
      h("p", {}, `Cannot check which settings the application's code declares: ${message}`),
      settingFields(SETTINGS, settings),
    ],
  );

  // During the request, the user may have opened another view or dialog.
  if (location.hash !== address || document.querySelector("dialog[open]")) return null;

  return showDialog({
    title: `Settings for ${name}`,
    submitLabel: "Save",
    body: [fields, reasonField()],
    run: (form) =>
      call("Admin/UpdateNamespace", {
        namespace: name,
        ...findChanges(settings, readSettings(form, SETTINGS)),
        reason: form.get("reason"),
      }),
  });
}

const LANES_QUERY =
  "SELECT kind, name, running, waiting, max_concurrency, rate_limit_text, burst, COUNT(*) OVER () AS row_count FROM lanes WHERE namespace = ? ORDER BY waiting DESC, running DESC, name LIMIT 10";
const KEY_LIMITS = [
  ["maxConcurrency", "Max concurrency", "running tasks; 0 pauses the key", -1],
  ["rateLimitText", "Rate limit", "such as 100 per minute", ""],
  ["burst", "Burst", "tasks that may start together", 0],
];

// Render the groups, whose tasks run sequentially, and the limit keys, whose tasks share concurrency and rate limits.
function lanesPanel(namespace, lanes, { hasRole, runAction }) {
  const set = (limitKey, requested) => call("Admin/SetLimit", { namespace, limitKey, ...requested });
  const change = (limitKey) => {
    let own = {};
    const edit = async () => {
      const { limits } = await call("Admin/ListLimits", { namespace, limitKey });
      const [current] = limits;
      if (current.overridesDefaults) own = current;

      return showDialog({
        title: `Limits for ${limitKey}`,
        submitLabel: "Save",
        body: [
          h("p", {}, "Leave a field empty to use the namespace's per-key limit."),
          settingFields(KEY_LIMITS, own),
          reasonField(),
        ],
        run: (form) => set(limitKey, { ...readSettings(form, KEY_LIMITS), reason: form.get("reason") }),
      });
    };

    return runAction(edit, "Saved", () => set(limitKey, settingValues(KEY_LIMITS, own)));
  };

  return panel(
    ["Groups and limit keys", sqlLink(lanes.sql, "quiet")],
    describeShown(lanes, "sorted by scheduled tasks"),
    table(
      [
        "Name",
        ["Leased", "num"],
        ["Scheduled", "num"],
        ["Limit", "optional"],
        ...(hasRole("operate") ? ["Actions"] : []),
      ],
      lanes.map(({ kind, name, running, waiting, max_concurrency: maxConcurrency, rate_limit_text: rate, burst }) => [
        h(
          "span",
          { class: "name-cell" },
          h(
            "a",
            { href: toTasks({ ns: encodeListItem(namespace), from: "-7d", to: "+7d", q: exactTerm(name) }) },
            name,
          ),
          maxConcurrency === 0
            ? h("span", { class: "warn" }, "paused")
            : h("span", { class: "muted optional" }, kind === "group" ? "group" : "limit key"),
        ),
        countCell(running),
        countCell(waiting),
        kind === "group" ? "sequential" : formatLimits(maxConcurrency ?? undefined, rate, burst),
        ...(hasRole("operate") ? [kind !== "group" && actionButton("Edit", () => change(name), "quiet")] : []),
      ]),
    ),
  );
}

// Fetch the batches of a namespace, and those of the scopes that contain it, such as shop.* and shop.eu.*.
function fetchBatches(name) {
  const owners = [name, ...Array.from(name.matchAll(/\./g), ({ index }) => `${name.slice(0, index)}.*`)];
  return queryRows(
    `SELECT *, COUNT(*) OVER () AS row_count FROM batches WHERE namespace IN (${placeholders(owners)}) ORDER BY unfinished > 0 DESC, changed_at DESC, name LIMIT 10`,
    owners,
  );
}

// Render the progress of the batches of a namespace and of its application.
function batchesPanel(batches) {
  return panel(
    ["Batches", sqlLink(batches.sql, "quiet")],
    describeShown(batches, "unfinished batches first"),
    table(
      ["Name", "Finished", ["Dead", "num"], ["Canceled or expired", "num optional"], ["Waiting callbacks", "num"]],
      batches.map(({ namespace, name, total, unfinished, dead, canceled, expired, waiting_callbacks: callbacks }) => [
        h(
          "span",
          { class: "name-cell" },
          h("a", { href: toTasks({ ns: encodeListItem(namespace), q: exactTerm(name) }), title: name }, name),
          namespace.endsWith("*") && h("span", { class: "tag", title: "The scope of the batch" }, namespace),
        ),
        `${formatCount(total - unfinished)} of ${formatCount(total)}`,
        countCell(dead),
        countCell(canceled + expired),
        countCell(callbacks),
      ]),
    ),
  );
}

const QUOTA_UNITS = { Tasks: "Tasks", Bytes: "Task bytes", Records: "Records", Keys: "Keys", KeyBytes: "Key bytes" };

// Render one row for each limit of the quotas that apply to a namespace.
function quotasPanel(quotas) {
  const rows = quotas.flatMap((quota) =>
    Object.entries(QUOTA_UNITS)
      .filter(([unit]) => quota[`max${unit}`] !== undefined)
      .map(([unit, label]) => {
        const used = Number(quota[`used${unit}`]);
        const limit = Number(quota[`max${unit}`]);
        const usage = `${formatCount(used)}${quota.measuring ? "+" : ""}`;
        return [quota.namespace, label, h("span", { class: used >= limit && "bad" }, usage), formatCount(limit)];
      }),
  );
  return panel("Quotas", "", table(["Quota", "Resource", ["Used", "num"], ["Limit", "num"]], rows));
}

// Resolve to the error if SQL is unavailable or a query times out, so that the rest of the view still renders.
const orUnavailable = (request) =>
  request.catch((error) => {
    if (error.code !== QUERY_TIMEOUT && !isSqlDown(error)) throw error;
    return error;
  });

const unavailable = ({ code, message }) =>
  emptyState("Unavailable", code === QUERY_TIMEOUT ? "The query timed out. Retrying automatically." : message);

// The epoch means "indefinitely". It must be sent to clear the end time of a previous pause.
const setPaused = (namespace, paused, { pausedUntil = new Date(0).toISOString(), reason = "" }) =>
  call("Admin/UpdateNamespace", { namespace, paused, reason, ...(paused && { pausedUntil }) });

export const pauseNamespace = (name, runAction) =>
  runAction(
    () =>
      confirmChange(
        `Pause ${name}?`,
        "Its tasks are not delivered until you resume it.",
        "Pause the namespace",
        (reason) => setPaused(name, true, { reason }),
      ),
    "Namespace paused: its tasks will not be delivered",
    () => setPaused(name, false, {}),
  );

// Render the number of tasks in each state. `counts` is undefined if SQL is unavailable.
function countsPanel(name, counts) {
  const statistic = (title, n, state) =>
    h(
      "div",
      { "data-key": title, class: state === "dead" && Number(n) > 0 && "alarm" },
      h("dt", {}, title),
      h(
        "dd",
        {},
        h(
          "a",
          { href: toTasks({ ns: encodeListItem(name), from: "-7d", to: "+7d", state }) },
          n === undefined ? "–" : formatCount(n),
        ),
      ),
    );

  return h(
    "dl",
    { class: "panel stats" },
    statistic("Waiting (scheduled)", counts?.tasks_scheduled, "scheduled"),
    statistic("Running (leased)", counts?.tasks_leased, "leased"),
    statistic("Done", counts?.tasks_done, "done"),
    statistic("Dead", counts?.tasks_dead, "dead"),
    statistic("Canceled", counts?.tasks_canceled, "canceled"),
  );
}

// `charted` is the result of `fetchCounts`, or its error.
function chartPanel(name, charted) {
  return h(
    "section",
    { class: "panel spaced" },
    h(
      "header",
      {},
      h("h2", {}, "Delivered and due"),
      charted.chart && h("span", { class: "muted" }, `tasks per ${formatDuration(charted.step_s * 1000)}`),
      h("span", { class: "grow" }),
      legend(),
    ),
    charted.chart
      ? taskHistogram(charted.chart, {
          onSelect: (a, b) => {
            location.hash = toTasksBetween(a, b, { ns: encodeListItem(name) });
          },
        })
      : unavailable(charted),
    unchartedNote(charted.uncharted),
  );
}

// `consumers` is the rows of the query, or its error.
function consumersPanel(consumers) {
  const heading = ["Consumers", sqlLink(consumers.sql, "quiet")];
  if (!Array.isArray(consumers)) return panel(heading, "", consumersUnavailable(consumers));

  const isTruncated = consumers[0]?.row_count > consumers.length;
  const note = isTruncated
    ? describeShown(consumers, "sorted by number of leases")
    : plural(consumers.length, "consumer");
  if (!consumers.length) {
    const text = "Tasks in this namespace wait until a consumer connects.";
    return panel(heading, note, emptyState("No consumers connected", text));
  }

  const rows = consumers.map((item) => [
    item.name,
    countCell(item.leases),
    countCell(item.credit),
    consumerStatus(item),
  ]);
  return panel(heading, note, table(["Name", ["Leases", "num"], ["Free slots", "num"], "Status"], rows));
}

function describeArchiveProgress({ archivedUntil }) {
  if (!archivedUntil) return "nothing archived yet";

  const until = parseTimestamp(archivedUntil);
  return `complete up to ${formatTime(until)} (${formatRelative(until)})`;
}

function settingsPanel(name, settings, { hasRole, runAction }) {
  const change = () =>
    runAction(
      () => showSettingsDialog(name, settings),
      "Saved",
      (saved) =>
        call("Admin/UpdateNamespace", { namespace: name, ...findChanges(saved, settingValues(SETTINGS, settings)) }),
    );
  const fact = (title, value) => [h("dt", {}, title), h("dd", {}, value)];

  return h(
    "section",
    { class: "panel" },
    h(
      "header",
      {},
      h("h2", {}, "Settings"),
      h("span", { class: "grow" }),
      hasRole("operate") && actionButton("Edit", change, "quiet"),
    ),
    h(
      "dl",
      { class: "facts" },
      fact("Lease", formatDuration(settings.ackDeadlineSeconds * 1000)),
      fact("Max attempts", settings.maxAttempts),
      fact("Attempt timeout", settings.attemptTimeoutMs ? formatDuration(settings.attemptTimeoutMs) : "none"),
      fact(
        "Backoff",
        `${formatDuration(settings.minBackoffMs)} to ${formatDuration(settings.maxBackoffMs)}, multiplier ${settings.backoffMultiplier}`,
      ),
      fact(
        "Retention",
        settings.retentionSeconds
          ? `${formatDuration(settings.retentionSeconds * 1000)} after a task finishes`
          : "none (finished tasks are deleted)",
      ),
      settings.archive && fact("Archive", [describeArchiveProgress(settings), `, in ${settings.archive}`]),
      fact("Limits", formatLimits(settings.maxConcurrency, settings.rateLimitText, settings.burst)),
      fact(
        "Per-key limits",
        formatLimits(settings.maxConcurrencyPerKey, settings.rateLimitPerKeyText, settings.burstPerKey),
      ),
    ),
  );
}

// `tasks` is the rows of the query, or its error.
function recentErrorsPanel(name, tasks) {
  let content;
  if (!Array.isArray(tasks)) content = unavailable(tasks);
  else if (tasks.length) content = taskTable(tasks);
  else content = h("div", { class: "empty" }, h("p", {}, stateIcon("done"), "No errors"));

  const groupLink = h("a", { href: toErrors({ ns: encodeListItem(name) }) }, "Group by cause");
  const heading = ["Recent errors", groupLink, sqlLink(tasks.sql, "quiet")];
  return panel(heading, "tasks due or attempted within 6 hours of now", content);
}

export async function namespaceView({ names: [name] }, context) {
  const { hasRole, runAction } = context;
  const now = Date.now();
  const from = now - 6 * HOUR_MS;
  const to = now + 6 * HOUR_MS;
  const rangeParams = [name, toSqlTimestamp(from), toSqlTimestamp(to)];
  const where = "namespace = ? AND deliver_at >= ? AND deliver_at < ?";
  const [oldTasks, oldParams] = selectOldFailedTasks(TASK_COLUMNS, [name], from);

  // The counts are read with `{ 0: ... }`, because an error cannot be unpacked like an array.
  const [settings, { 0: counts }, charted, consumers, latest, schedulePage, lanes, batches, quotaPage] =
    await Promise.all([
      call("Admin/GetNamespace", { namespace: name }),
      orUnavailable(queryRows("SELECT * FROM namespaces WHERE name = ?", [name])),
      orUnavailable(fetchCounts({ where, params: rangeParams, from, to })),
      queryRows(
        "SELECT name, credit, leases, draining, COUNT(*) OVER () AS row_count FROM consumers WHERE namespace = ? ORDER BY leases DESC LIMIT 50",
        [name],
      ).catch((error) => error),
      orUnavailable(
        queryRows(
          `(SELECT ${TASK_COLUMNS} FROM tasks WHERE ${where} AND last_error <> '' ORDER BY deliver_at DESC LIMIT 8) UNION ALL ${oldTasks} ORDER BY deliver_at DESC LIMIT 8`,
          [...rangeParams, ...oldParams],
        ),
      ),
      call("Schedules/ListSchedules", { namespace: name }),
      orUnavailable(queryRows(LANES_QUERY, [name])),
      orUnavailable(fetchBatches(name)),
      call("Admin/ListQuotas", { namespace: name }),
    ]);

  const isPaused = settings.paused && !(settings.pausedUntil && parseTimestamp(settings.pausedUntil) <= now);
  const resume = () =>
    runAction(
      () => setPaused(name, false, {}),
      "Resumed",
      () => setPaused(name, true, { pausedUntil: settings.pausedUntil }),
    );

  return {
    title: name,
    refreshInterval_s: 5,
    nodes: [
      h(
        "div",
        { class: "top" },
        h("div", { class: "crumbs" }, h("a", { href: toNamespaces() }, "Namespaces"), " / "),
        h("h1", {}, name),
        isPaused &&
          h(
            "span",
            { class: "tag paused" },
            settings.pausedUntil ? `paused until ${formatTime(parseTimestamp(settings.pausedUntil))}` : "paused",
          ),
        settings.maxConcurrency === 0 && h("span", { class: "tag paused" }, "paused by concurrency limit"),
        h("span", { class: "grow" }),
        h("span", { class: "live" }),
        hasRole("operate") &&
          (isPaused ? actionButton("Resume", resume) : actionButton("Pause", () => pauseNamespace(name, runAction))),
        h("a", { class: "button optional", href: toNames({ ns: encodeListItem(name) }) }, "Run times"),
        h("a", { class: "button", href: toTasks({ ns: encodeListItem(name) }) }, "View tasks"),
      ),
      countsPanel(name, counts),
      chartPanel(name, charted),
      h(
        "div",
        { class: "columns wide-left" },
        h(
          "div",
          { class: "stack" },
          consumersPanel(consumers),
          schedulePage.schedules.length > 0 && schedulesPanel(schedulePage, context),
          lanes.length > 0 && lanesPanel(name, lanes, context),
          batches.length > 0 && batchesPanel(batches),
          quotaPage.quotas.length > 0 && quotasPanel(quotaPage.quotas),
          changesPanel("Recent changes", ["namespace = ?"], [name], "No changes have been recorded."),
        ),
        settingsPanel(name, settings, context),
      ),
      h("div", { class: "spaced" }, recentErrorsPanel(name, latest)),
    ],
  };
}
