// The overview, which shows alerts, key statistics, charts of the hours around now, namespaces and errors.

import { taskHistogram, legend, barsFromSlots, latencyChart, sparkline } from "./charts.js";
import { actionButton, countCell, emptyState, h, stateIcon, panel, table, alertBadge } from "./dom.js";
import { toCluster, toError, toErrors, toNamespace, toNamespaces, toTasks, toTasksBetween } from "./links.js";
import { fetchOverview } from "./api.js";
import { pauseNamespace } from "./namespaces.js";
import {
  HOUR_MS,
  formatRelative,
  formatTime,
  formatCount,
  plural,
  parseTimestamp,
  formatDuration,
  localizeTimestamps,
} from "./times.js";

const OVERDUE_MS = 60_000;
const MAX_ALERTS = 5;
const MAX_ERRORS = 8;
const MIN_PAST_STEPS = 6;
const SPARK_BARS = 24;
const ALERT_ICONS = { peer: "late" };

// Link to the tasks of an alert or an error. If they share a cause, link to the view of that error.
const toAffected = ({ fingerprint, ...filters }) => (fingerprint ? toError(fingerprint, filters) : toTasks(filters));

// Return a command that creates a task as this user.
function exampleCommand(session) {
  const authorization = session.user ? '-H "authorization: Bearer $Z4_TOKEN" ' : "";
  const url = new URL("z4.Collection/CreateTask", document.baseURI.split("#")[0]);
  const lines = [
    `curl -H 'content-type: application/json' ${authorization}\\`,
    `  -d '{"namespace": "${exampleNamespace(session)}", "tts_seconds": 60}' \\`,
    `  ${url}`,
  ];
  return lines.join("\n");
}

const emptyOverview = ({ session, hasRole }) => ({
  title: "Overview",
  alerts: 0,
  nodes: [
    h(
      "section",
      { class: "panel" },
      h(
        "div",
        { class: "empty" },
        h("h1", {}, "No tasks yet"),
        h(
          "p",
          {},
          hasRole("produce")
            ? "Create the first task. Its namespace is created automatically:"
            : "Tasks appear here once a user with the produce role creates one.",
        ),
        !session.namespaces.includes("*") &&
          h("p", {}, `You have access to these namespaces: ${session.namespaces.join(", ")}.`),
        hasRole("produce") && h("pre", { tabindex: 0 }, exampleCommand(session)),
      ),
    ),
  ],
});

// Return an example namespace that this user is permitted to use.
const exampleNamespace = ({ namespaces: [first] }) => (first === "*" ? "reminders" : first.replace("*", "reminders"));

// Return true if the peer is still computing the statistics, and has not failed to.
const isCounting = (data) => !data.is_complete && !data.chart_error;
const missingStatistics = (data) => emptyState(isCounting(data) ? "Computing..." : "Unavailable");

function headline(data) {
  if (data.alerts.length === 1) return "1 alert";
  if (data.alerts.length) return `${data.alerts.length} alerts`;
  if (data.is_complete) return "No alerts";
  return isCounting(data) ? "Computing statistics" : "Statistics are incomplete";
}

function alertsPanel(data, { hasRole, runAction }) {
  const { alerts } = data;
  const paused = new Set(data.namespaces.filter((item) => item.paused).map(({ name }) => name));

  const pauseControl = (name) => {
    if (paused.has(name)) return h("span", { class: "tag paused" }, "paused");
    return hasRole("operate") && actionButton("Pause", () => pauseNamespace(name, runAction), "quiet");
  };

  const alertItem = ({ kind, about, text, error, namespaces, search }) =>
    h(
      "li",
      { "data-key": `${kind} ${about}` },
      stateIcon(ALERT_ICONS[kind] ?? kind),
      h(
        "span",
        {},
        h("b", { title: about }, about),
        ` ${localizeTimestamps(text)}`,
        error ? [". ", h("code", {}, error)] : ".",
      ),
      h(
        "span",
        { class: "actions" },
        search && h("a", { href: toAffected(search) }, "View tasks"),
        kind === "peer" && h("a", { href: toCluster() }, "View peers"),
        kind === "failing" && namespaces.length === 1 && pauseControl(about),
      ),
    );

  return h(
    "section",
    { class: "panel summary" },
    h(
      "div",
      { class: "top" },
      h("h1", {}, !alerts.length && data.is_complete && stateIcon("done"), headline(data)),
      h("span", { class: "grow" }),
      h("span", { class: "live" }),
    ),
    data.chart_error &&
      h("p", { class: "muted" }, `Charts, errors and lateness are missing or stale: ${data.chart_error}.`),
    data.notes?.length > 0 && h("p", { class: "muted" }, data.notes.join(" ")),
    alerts.length > 0 &&
      h(
        "ul",
        { class: "alerts" },
        alerts.slice(0, MAX_ALERTS).map(alertItem),
        alerts.length > MAX_ALERTS &&
          h(
            "li",
            { class: "more" },
            h(
              "details",
              {},
              h("summary", {}, `${alerts.length - MAX_ALERTS} more`),
              h("ul", { class: "alerts" }, alerts.slice(MAX_ALERTS).map(alertItem)),
            ),
          ),
      ),
  );
}

// `search` links to the tasks that the statistic counts. Tasks that were run early can have a future due time.
const statistic = (name, value, note, search, alarm) =>
  h(
    "div",
    { "data-key": name, class: alarm && "alarm" },
    h("dt", {}, name),
    h("dd", {}, search ? h("a", { href: toTasks(search) }, value) : value),
    h("dd", { class: "note" }, note),
  );

function doneStatistic(data, missingNote) {
  const count = data.done_last_hour;
  const title = "Done (due in the last hour)";
  const search = { state: "done", from: "-1h", to: "+0s" };
  if (!count && !data.is_complete) return statistic(title, "–", missingNote, search);

  const rate =
    count >= 3600 ? `${formatCount(Math.round(count / 3600))} per second` : `${(count / 60).toFixed(1)} per minute`;
  return statistic(title, formatCount(count), rate, search);
}

// Show the slot of the last hour that has the highest p99.
function latenessStatistic(data, points, at, missingNote) {
  const recent = points.filter((point) => point.at > at - HOUR_MS);
  const [worst] = recent.sort((a, b) => b.p99 - a.p99);
  if (!worst) return statistic("Lateness p99", "–", data.is_complete ? "no deliveries" : missingNote);
  return statistic("Lateness p99", formatDuration(worst.p99), `median ${formatDuration(worst.p50)}`);
}

function statisticsPanel(data, points, at) {
  const oldest_ms = data.oldest_due && at - parseTimestamp(data.oldest_due.at);
  const missingNote = isCounting(data) ? "computing..." : "unknown";

  return h(
    "dl",
    { class: "panel stats" },
    statistic(
      "Overdue",
      `${formatCount(data.overdue)}${data.overdue_is_exact ? "" : "+"}`,
      data.overdue ? `oldest by ${formatDuration(oldest_ms)}, in ${data.oldest_due.namespace}` : "no backlog",
      { state: "overdue", from: "-7d" },
      data.overdue > 0 && oldest_ms > OVERDUE_MS,
    ),
    statistic(
      "Running (leased)",
      formatCount(data.running),
      data.consumers === null ? "consumer count unknown" : plural(data.consumers, "consumer"),
      { state: "leased", from: "-7d", to: "+7d" },
    ),
    doneStatistic(data, missingNote),
    latenessStatistic(data, points, at, missingNote),
    statistic(
      "Dead",
      formatCount(data.dead),
      data.most_dead?.tasks ? `${formatCount(data.most_dead.tasks)} in ${data.most_dead.namespace}` : "none",
      { state: "dead", from: "-7d", to: "+7d" },
    ),
  );
}

function histogramPanel(data, from, to) {
  const { step_s } = data;
  let note = `tasks per ${formatDuration(step_s * 1000)}`;
  if (data.namespaces_total > data.charted_namespaces) note += `, ${plural(data.charted_namespaces, "namespace")}`;

  return h(
    "section",
    { class: "panel" },
    h(
      "header",
      {},
      h("h2", {}, "Delivered and due"),
      h("span", { class: "muted" }, note),
      h("span", { class: "grow" }),
      legend(),
    ),
    data.is_complete || Object.keys(data.bars).length
      ? taskHistogram(barsFromSlots(data.bars, from, to, step_s), {
          onSelect: (a, b) => {
            location.hash = toTasksBetween(a, b);
          },
          widthRatio: document.documentElement.clientWidth > 1100 ? 0.66 : 1,
        })
      : missingStatistics(data),
  );
}

function latenessChart(data, points, from, to) {
  if (!points.length) {
    return data.is_complete ? emptyState("No deliveries", "in the last 6 hours") : missingStatistics(data);
  }

  const lines = [
    { name: "p99", points: points.map(({ at, p99 }) => ({ at, ms: p99 })) },
    { name: "p50", points: points.map(({ at, p50 }) => ({ at, ms: p50 })) },
  ];
  return latencyChart(lines, from, to, {
    description: "Delivery lateness: median and 99th percentile",
    widthRatio: 0.33,
  });
}

function namespacesPanel(data, at, from, to) {
  const { step_s } = data;
  const sparkSteps = Math.ceil((to - from) / (step_s * 1000) / SPARK_BARS);
  const columns = [
    ["Name", "wide"],
    ["Activity", "optional"],
    ["Scheduled", "num"],
    ["Leased", "num optional"],
    ["Dead", "num"],
    ["Overdue by", "num optional"],
    ["Consumers", "num optional"],
  ];

  const cells = (item) => {
    const late = item.due_since && at - parseTimestamp(item.due_since);
    return [
      h(
        "span",
        { class: "name-cell" },
        h("a", { href: toNamespace(item.name) }, item.name),
        item.paused ? h("span", { class: "tag paused" }, "paused") : item.alert_kind && alertBadge(item.alert_kind),
      ),
      Object.keys(item.bars).length ? sparkline(barsFromSlots(item.bars, from, to, step_s, sparkSteps)) : "",
      countCell(item.scheduled),
      countCell(item.leased),
      countCell(item.dead),
      late ? h("span", { class: late > OVERDUE_MS && "bad" }, formatDuration(late)) : "–",
      item.consumers === null ? h("span", { class: "muted" }, "unknown") : countCell(item.consumers),
    ];
  };

  return h(
    "section",
    { class: "panel" },
    h(
      "header",
      {},
      h("h2", {}, "Namespaces"),
      h("span", { class: "muted" }, "sorted by alerts, then by size"),
      h("span", { class: "grow" }),
      h("a", { href: toNamespaces() }, `All ${formatCount(data.namespaces_total)}`),
    ),
    table(columns, data.namespaces.map(cells)),
  );
}

function errorList(data, at) {
  if (!data.errors.length) {
    return data.is_complete
      ? emptyState("No errors", "No task due in this period has failed.")
      : missingStatistics(data);
  }

  const item = ({ example, namespaces, tasks, since, last, search }) => {
    const others = namespaces.length > 1 ? ` and ${namespaces.length - 1} more` : "";
    return h(
      "li",
      { "data-key": search.fingerprint ?? example },
      h("a", { href: toAffected(search), title: example }, example),
      h("b", {}, formatCount(tasks)),
      h("span", {}, `${namespaces[0]}${others}, since ${formatTime(parseTimestamp(since))}`),
      h("span", {}, formatRelative(parseTimestamp(last), at)),
    );
  };
  return h("ol", { class: "errors" }, data.errors.slice(0, MAX_ERRORS).map(item));
}

function errorsPanel(data, at) {
  let note = "tasks due or attempted within 6 hours of now";
  if (data.errors.length > MAX_ERRORS) note = `the ${MAX_ERRORS} most frequent, ${note}`;
  return panel(["Errors", h("a", { href: toErrors() }, "All")], note, errorList(data, at));
}

export async function overviewView(_route, context) {
  const data = await fetchOverview();
  // If the first create was rejected, there is an alert but no namespace.
  const hasRejections = data.alerts.some(({ kind }) => kind === "rejected");
  if (!data.namespaces_total && !hasRejections) return emptyOverview(context);

  const at = parseTimestamp(data.at);
  const points = data.lateness.map((slot) => ({
    // The newest slot is still in progress, so its midpoint may be in the future.
    at: Math.min(parseTimestamp(slot.at), at),
    p50: slot.p50_ms,
    p99: slot.p99_ms,
  }));

  // The charts span the data and the current time.
  const step_ms = data.step_s * 1000;
  const starts = Object.keys(data.bars).map((slot) => Number(slot) * step_ms);
  const from = Math.max(parseTimestamp(data.from), Math.min(at - MIN_PAST_STEPS * step_ms, ...starts));
  const to = Math.min(parseTimestamp(data.to), Math.max(at, ...starts) + 2 * step_ms);

  return {
    title: "Overview",
    alerts: data.alerts.length,
    namespaces: data.namespaces_total,
    refreshInterval_s: isCounting(data) ? 1 : 5,
    // The response was slow because the peer waited for the charts, so do not reduce the refresh rate.
    waitedForCharts: isCounting(data),
    at,
    nodes: [
      alertsPanel(data, context),
      statisticsPanel(data, points, at),
      h(
        "div",
        { class: "columns wide-left" },
        histogramPanel(data, from, to),
        panel("Lateness", "from due time to delivery", latenessChart(data, points, from, at)),
      ),
      h("div", { class: "columns wide-left" }, namespacesPanel(data, at, from, to), errorsPanel(data, at)),
    ],
  };
}
