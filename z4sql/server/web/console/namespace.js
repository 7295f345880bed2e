// The page of one namespace or pattern, with its tasks, workers, limits and settings.

import { QUERY_TIMEOUT, call, describeShown, isGranted, isSqlDown, literal, placeholders, queryRows } from "./api.js";
import { changesPanel } from "./changes.js";
import { legend } from "./charts.js";
import { countLink, countsChart, fetchChart, fetchCounts, fetchStoredCounts } from "./counts.js";
import {
  actionButton,
  countCell,
  emptyState,
  fact,
  h,
  link,
  panel,
  pausedTag,
  placeholder,
  sqlLink,
  statistic,
  table,
  viewHeader,
} from "./dom.js";
import { toErrors, toNamespace, toNamespaces } from "./links.js";
import { fetchSchedules, schedulesPanel } from "./schedules.js";
import { TaskSelection } from "./selection.js";
import { editKeyLimits, editSettings, fetchNamespace, setPaused } from "./settings.js";
import { TASK_COLUMNS, taskTable } from "./task_table.js";
import { quote } from "./terms.js";
import {
  formatCount,
  formatDuration,
  formatExactDuration,
  formatRelative,
  formatTime,
  formatZoned,
  parseTimestamp,
} from "./times.js";
import { fetchSubscriptions, workersPanel } from "./workers.js";

const MAX_ERRORS = 8;
const COUNTED_STATES = {
  scheduled: "Waiting (scheduled)",
  leased: "Running (leased)",
  done: "Done",
  dead: "Dead",
  canceled: "Canceled",
};
const LANES_QUERY =
  "SELECT kind, name, running, waiting, max_concurrency, rate_limit_text, burst, COUNT(*) OVER () AS row_count FROM lanes WHERE namespace = ? ORDER BY waiting DESC, running DESC, name LIMIT 10";

function formatLimits(maxConcurrency, rate, burst) {
  const limits = [];
  if (maxConcurrency) limits.push(`${formatCount(maxConcurrency)} concurrent`);
  else if (maxConcurrency !== undefined) limits.push("paused (concurrency 0)");
  if (rate) limits.push(rate);
  if (burst) limits.push(`burst ${formatCount(burst)}`);
  return limits.join(", ") || "none";
}

// Render the groups, whose tasks run sequentially, and the limit keys, whose tasks share concurrency and rate limits.
function lanesPanel(namespace, lanes, { hasRole, runAction }) {
  const canChange = hasRole("operate");
  const cells = ({ kind, name, running, waiting, max_concurrency: maxConcurrency, rate_limit_text: rate, burst }) => {
    const isGroup = kind === "group";
    const tasks = TaskSelection.inNamespace(namespace, { [kind]: name });
    const label = h("span", { class: "muted optional" }, isGroup ? "group" : "limit key");
    const edit = () => runAction(() => editKeyLimits(namespace, name), "Saved");
    return [
      h("span", { class: "name-cell" }, link(name, tasks.href), maxConcurrency === 0 ? pausedTag() : label),
      countLink(running, tasks.with({ state: "leased" })),
      countLink(waiting, tasks.with({ state: "scheduled" })),
      isGroup ? "sequential" : formatLimits(maxConcurrency ?? undefined, rate, burst),
      ...(canChange ? [!isGroup && actionButton("Edit", edit, "quiet")] : []),
    ];
  };

  const columns = [
    "Name",
    ["Leased", "num"],
    ["Scheduled", "num"],
    ["Limit", "optional"],
    ...(canChange ? ["Actions"] : []),
  ];
  const note = describeShown(lanes, "sorted by scheduled tasks");
  return panel(["Groups and limit keys", sqlLink(lanes.sql, "quiet")], note, table(columns, lanes.map(cells)));
}

// Fetch the batches of a namespace, and those of the scopes that contain it, such as shop.* and shop.eu.*.
function fetchBatches(name) {
  const owners = [name, ...Array.from(name.matchAll(/\./g), ({ index }) => `${name.slice(0, index)}.*`)];
  return queryRows(
    `SELECT *, COUNT(*) OVER () AS row_count FROM batches WHERE namespace IN (${placeholders(owners)}) ORDER BY unfinished > 0 DESC, changed_at DESC, name LIMIT 10`,
    owners,
  );
}

// Render the progress of the batches of a namespace and of its application. Their counts include deleted tasks.
function batchesPanel(batches) {
  const cells = ({ namespace, name, total, unfinished, dead, canceled, expired, waiting_callbacks: callbacks }) => [
    h(
      "span",
      { class: "name-cell" },
      h("a", { href: TaskSelection.inNamespace(namespace, { q: quote(name) }).href, title: name }, name),
      namespace.endsWith("*") && h("span", { class: "tag", title: "The scope of the batch" }, namespace),
    ),
    `${formatCount(total - unfinished)} of ${formatCount(total)}`,
    ...[dead, canceled + expired, callbacks].map(countCell),
  ];

  const columns = [
    "Name",
    "Finished",
    ["Dead", "num"],
    ["Canceled or expired", "num optional"],
    ["Waiting callbacks", "num"],
  ];
  const note = describeShown(batches, "unfinished batches first");
  return panel(["Batches", sqlLink(batches.sql, "quiet")], note, table(columns, batches.map(cells)));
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

const unavailable = (error) =>
  emptyState(
    "Unavailable",
    error.code === QUERY_TIMEOUT ? "The query timed out. Retrying automatically." : error.message,
  );

// Render the number of tasks in each state. `counts` is an error if SQL is unavailable.
function countsPanel(selection, counts) {
  const items = Object.entries(COUNTED_STATES).map(([state, title]) => {
    const value = counts instanceof Error ? "–" : countLink(counts[state], selection.with({ state }));
    return statistic(title, value, "", state === "dead" && counts.dead > 0);
  });
  return h("dl", { class: "panel stats" }, items);
}

// `bars` is the result of `fetchChart`, its error, or null if there are no tasks.
function chartPanel(bars) {
  const heading = ["Delivered and due", legend()];
  if (bars instanceof Error) return panel(heading, "", unavailable(bars));
  if (!bars) return panel(heading, "", placeholder("No task is due within 6 hours of now."));
  return panel(heading, `tasks per ${formatDuration(bars.step_s * 1000)}`, countsChart(bars));
}

function describeArchiveProgress({ archivedUntil }) {
  if (!archivedUntil) return "nothing archived yet";

  const until = parseTimestamp(archivedUntil);
  return `complete up to ${formatTime(until)} (${formatRelative(until)})`;
}

function settingsPanel(name, settings, { hasRole, runAction }) {
  const edit = () => runAction(() => editSettings(name), "Saved");
  const heading = ["Settings", hasRole("operate") && actionButton("Edit", edit, "quiet")];
  if (settings.isAbsent) return panel(heading, "", placeholder("This pattern has no settings of its own yet."));

  const retention = (seconds) => (seconds ? formatExactDuration(seconds * 1000) : "none (finished tasks are deleted)");
  const backoff = [settings.minBackoffMs, settings.maxBackoffMs].map(formatExactDuration).join(" to ");

  return panel(
    heading,
    "",
    h(
      "dl",
      { class: "facts" },
      fact("Lease", formatExactDuration(settings.ackDeadlineSeconds * 1000)),
      fact("Max attempts", settings.maxAttempts),
      fact("Attempt timeout", settings.attemptTimeoutMs ? formatExactDuration(settings.attemptTimeoutMs) : "none"),
      fact("Backoff", `${backoff}, multiplier ${settings.backoffMultiplier}`),
      fact("Retention", retention(settings.retentionSeconds)),
      fact("Dead retention", retention(settings.deadRetentionSeconds), settings.inherited.length > 0 && " (inherited)"),
      settings.archive && fact("Archive", [describeArchiveProgress(settings), `, in ${settings.archive}`]),
      fact("Limits", formatLimits(settings.maxConcurrency, settings.rateLimitText, settings.burst)),
      fact(
        "Per-key limits",
        formatLimits(settings.maxConcurrencyPerKey, settings.rateLimitPerKeyText, settings.burstPerKey),
      ),
    ),
  );
}

// With a query for each state, the server finds these tasks without reading the others.
function fetchRecentErrors(selection) {
  const order = `ORDER BY last_attempt_at DESC LIMIT ${MAX_ERRORS}`;
  const select = (state) => {
    const { table: source, where } = selection.with({ state });
    return `(SELECT ${TASK_COLUMNS}, last_attempt_at FROM ${source} WHERE ${where} ${order})`;
  };
  return queryRows(`${select("failing")}\nUNION ALL ${select("dead")}\n${order}`);
}

// `tasks` is the rows of the query, or its error.
function recentErrorsPanel(selection, tasks) {
  const heading = ["Recent errors", link("Group by cause", toErrors(selection.params)), sqlLink(tasks.sql, "quiet")];
  if (tasks instanceof Error) return panel(heading, "", unavailable(tasks));
  return panel(heading, "failing or dead tasks", tasks.length ? taskTable(tasks) : placeholder("No errors"));
}

// Link to the pattern of a namespace's application, such as shop.* for shop.mail.
function applicationLink(name, session) {
  const pattern = name.replace(/\..*/s, ".*");
  return pattern !== name && isGranted(session, pattern) && [link(pattern, toNamespace(pattern)), " / "];
}

// Render the changes of a namespace. If it was created during the pause of a pattern, only the pattern has that change.
function recentChangesPanel(name, { paused, createdAt }) {
  const conditions = ["namespace = ?"];
  const params = [name];
  if (paused && createdAt) {
    const characters = [...name];
    const patterns = ["*", ...characters.map((_, index) => `${characters.slice(0, index + 1).join("")}*`)];
    const ofPatterns = `namespace IN (${patterns.map(literal).join(", ")}) AND namespace <> ?`;
    conditions.push(`${ofPatterns} AND kind = 'paused' AND at = (
      SELECT MAX(at) FROM changes WHERE ${ofPatterns} AND kind IN ('paused', 'resumed') AND at <= ?)`);
    params.push(name, name, createdAt.replace("T", " ").replace("Z", ""));
  }
  return changesPanel("Recent changes", conditions, params, "No changes have been recorded.");
}

export async function namespaceView({ names: [name] }, context) {
  const { hasRole, runAction, session } = context;
  const selection = TaskSelection.inNamespace(name);
  const aroundNow = selection.with({ from: "-6h", to: "+6h" });

  const [settings, counts, bars, subscriptions, latest, schedulePage, lanes, batches, quotaPage] = await Promise.all([
    fetchNamespace(name),
    orUnavailable(fetchStoredCounts(selection)),
    orUnavailable(fetchCounts(aroundNow).then((around) => around.charted && fetchChart(around))),
    fetchSubscriptions(name),
    orUnavailable(fetchRecentErrors(selection)),
    fetchSchedules({ namespace: name }),
    orUnavailable(queryRows(LANES_QUERY, [name])),
    orUnavailable(fetchBatches(name)),
    call("Admin/ListQuotas", { namespace: name }),
  ]);

  const pausedUntil = parseTimestamp(settings.pausedUntil);
  const isPaused = settings.paused && !(pausedUntil && pausedUntil <= Date.now());

  return {
    title: name,
    refreshInterval_s: 5,
    nodes: [
      viewHeader(
        [
          h("div", { class: "crumbs" }, link("Namespaces", toNamespaces()), " / ", applicationLink(name, session)),
          h("h1", {}, name),
          isPaused && pausedTag(pausedUntil ? `paused until ${formatZoned(pausedUntil)}` : "paused"),
          settings.maxConcurrency === 0 && pausedTag("paused by concurrency limit"),
        ],
        hasRole("operate") && actionButton(isPaused ? "Resume" : "Pause", () => setPaused(name, !isPaused, runAction)),
        link("Run times", toNamespaces({ name: name.replace(/\*$/, ""), sort: "median_ms" }), "button optional"),
        link("View tasks", selection.href, "button"),
      ),
      countsPanel(selection, counts),
      h(
        "div",
        { class: "stack spaced" },
        chartPanel(bars),
        schedulePage.schedules.length > 0 && schedulesPanel(schedulePage, context),
      ),
      h(
        "div",
        { class: "columns wide-left" },
        h(
          "div",
          { class: "stack" },
          workersPanel("Workers", subscriptions, selection),
          lanes.length > 0 && lanesPanel(name, lanes, context),
          batches.length > 0 && batchesPanel(batches),
          quotaPage.quotas.length > 0 && quotasPanel(quotaPage.quotas),
          recentChangesPanel(name, settings),
        ),
        settingsPanel(name, settings, context),
      ),
      h("div", { class: "spaced" }, recentErrorsPanel(selection, latest)),
    ],
  };
}
