// The overview, which shows alerts, key statistics, charts of the hours around now, namespaces and errors.

import { taskHistogram, legend, barsFromSlots, latencyChart, sparkline } from "./charts.js";
import { fetchOverview } from "./api.js";
import { countLink, openRange } from "./counts.js";
import {
  actionButton,
  alertBadge,
  countCell,
  emptyState,
  h,
  link,
  muted,
  panel,
  pausedTag,
  stateIcon,
  statistic,
  table,
} from "./dom.js";
import { toCluster, toError, toErrors, toNamespace, toNamespaces, toWorkers } from "./links.js";
import { TaskSelection } from "./selection.js";
import { setPaused } from "./settings.js";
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

const MAX_ALERTS = 5;
const MAX_ERRORS = 8;
const MAX_PAUSED = 8;
const MIN_PAST_STEPS = 6;
const SPARK_BARS = 24;
const ALERT_ICONS = { peer: "late" };

// Return a program that creates a task, in an application that this user may use.
function exampleProgram({ namespaces: [first] }) {
  const name = first === "*" ? "shop" : first.split(".")[0].replace("*", "shop");
  return `from datetime import timedelta
from z4sql.app import App

app = App(${JSON.stringify(name)}, "${location.host}")

@app.task
def remind(email: str) -> None:
    print(f"Reminding {email}")

if __name__ == "__main__":
    remind.using(delay=timedelta(minutes=1)).enqueue("ada@example.com")`;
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
            ? [
                "Save this program as tasks.py, and run it to create the first task. To run the task, start ",
                h("code", {}, "z4-worker tasks:app"),
                ".",
              ]
            : "Tasks appear here once a user with the produce role creates one.",
        ),
        !session.namespaces.includes("*") &&
          h("p", {}, `You have access to these namespaces: ${session.namespaces.join(", ")}.`),
        hasRole("produce") && h("pre", { tabindex: 0 }, exampleProgram(session)),
      ),
    ),
  ],
});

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
  const pauseControl = (name) => {
    if (data.paused.includes(name)) return pausedTag();
    return hasRole("operate") && actionButton("Pause", () => setPaused(name, true, runAction), "quiet");
  };
  const pausedLinks = data.paused
    .slice(0, MAX_PAUSED)
    .map((name, at) => [at > 0 && ", ", link(name, toNamespace(name))]);
  const otherPaused = data.paused.length > MAX_PAUSED && ` and ${formatCount(data.paused.length - MAX_PAUSED)} more`;

  const alertItem = ({ kind, about, text, error, namespaces, search, link_text }) =>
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
        search && link(link_text, new TaskSelection(search).href),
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
    data.paused.length > 0 &&
      h("p", { class: "muted below" }, "Paused, and not counted as overdue: ", pausedLinks, otherPaused),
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

function doneStatistic(data, missingNote) {
  const count = data.done_last_hour;
  const title = "Done (due in the last hour)";
  if (!count && !data.is_complete) return statistic(title, "–", missingNote);

  const rate =
    count >= 3600 ? `${formatCount(Math.round(count / 3600))} per second` : `${(count / 60).toFixed(1)} per minute`;
  return statistic(title, countLink(count, new TaskSelection(data.done_search)), rate);
}

// Show the slot of the last hour that has the highest p99.
function latenessStatistic(data, points, at, missingNote) {
  const recent = points.filter((point) => point.at > at - HOUR_MS);
  const [worst] = recent.sort((a, b) => b.p99 - a.p99);
  if (!worst) return statistic("Lateness p99", "–", data.is_complete ? "no deliveries" : missingNote);
  return statistic("Lateness p99", formatDuration(worst.p99), `median ${formatDuration(worst.p50)}, last hour`);
}

function statisticsPanel(data, points, at) {
  const oldest_ms = data.oldest_due && at - parseTimestamp(data.oldest_due.at);
  const missingNote = isCounting(data) ? "computing..." : "unknown";

  return h(
    "dl",
    { class: "panel stats" },
    statistic(
      "Overdue",
      [countLink(data.overdue, new TaskSelection({ state: "overdue", unpaused: "1" })), !data.overdue_is_exact && "+"],
      data.overdue ? `oldest by ${formatDuration(oldest_ms)}, in ${data.oldest_due.namespace}` : "no backlog",
      data.badges[data.oldest_due?.namespace] === "late",
    ),
    statistic(
      "Running (leased)",
      countLink(data.running, new TaskSelection({ state: "leased" })),
      data.workers === null ? "worker count unknown" : link(plural(data.workers, "worker"), toWorkers()),
    ),
    doneStatistic(data, missingNote),
    latenessStatistic(data, points, at, missingNote),
    statistic(
      "Dead",
      countLink(data.dead, new TaskSelection({ state: "dead" })),
      data.most_dead?.tasks ? `${formatCount(data.most_dead.tasks)} in ${data.most_dead.namespace}` : "none",
    ),
  );
}

function histogramPanel(data, from, to) {
  const { step_s } = data;
  let note = `tasks per ${formatDuration(step_s * 1000)}`;
  const isPartial = data.namespaces_total > data.charted_namespaces;
  if (isPartial) note += `, ${plural(data.charted_namespaces, "namespace")}`;

  const options = {
    onSelect: openRange(new TaskSelection(isPartial ? data.chart_search : {})),
    widthRatio: document.documentElement.clientWidth > 1100 ? 0.66 : 1,
  };
  const hasBars = data.is_complete || Object.keys(data.bars).length > 0;
  const chart = hasBars ? taskHistogram(barsFromSlots(data.bars, from, to, step_s), options) : missingStatistics(data);
  return panel(["Delivered and due", legend()], note, chart);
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
    ["Workers", "num optional"],
  ];

  const cells = (item) => {
    const late = item.due_since && at - parseTimestamp(item.due_since);
    const inState = (state) => countLink(item[state], TaskSelection.inNamespace(item.name, { state }));
    return [
      h(
        "span",
        { class: "name-cell" },
        h("a", { href: toNamespace(item.name) }, item.name),
        item.paused ? pausedTag() : item.alert_kind && alertBadge(item.alert_kind),
      ),
      Object.keys(item.bars).length ? sparkline(barsFromSlots(item.bars, from, to, step_s, sparkSteps)) : "",
      ...["scheduled", "leased", "dead"].map(inState),
      late ? h("span", { class: item.alert_kind === "late" && "bad" }, formatDuration(late)) : "–",
      item.workers === null ? muted("unknown") : countCell(item.workers),
    ];
  };

  const heading = ["Namespaces", link(`All ${formatCount(data.namespaces_total)}`, toNamespaces())];
  return panel(heading, "sorted by alerts, then by size", table(columns, data.namespaces.map(cells)));
}

function errorList(data, at) {
  if (!data.errors.length) {
    return data.is_complete
      ? emptyState("No errors", "No task is failing or has died recently.")
      : missingStatistics(data);
  }

  const item = ({ example, has_several_messages, namespaces, tasks, since, last, search }) => {
    const others = namespaces.length > 1 ? ` and ${namespaces.length - 1} more` : "";
    return h(
      "li",
      { "data-key": search.cause },
      h("a", { href: toError(search.cause, { ns: search.ns }), title: example }, example),
      h("b", {}, countLink(tasks, new TaskSelection(search))),
      h(
        "span",
        {},
        has_several_messages && "several messages, ",
        `${namespaces[0]}${others}, since ${formatTime(parseTimestamp(since))}`,
      ),
      h("span", {}, formatRelative(parseTimestamp(last), at)),
    );
  };
  return h("ol", { class: "errors" }, data.errors.slice(0, MAX_ERRORS).map(item));
}

function errorsPanel(data, at) {
  let note = "failing, or died in the last 6 hours";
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
    hasWaited: isCounting(data),
    at,
    nodes: [
      alertsPanel(data, context),
      statisticsPanel(data, points, at),
      h(
        "div",
        { class: "columns wide-left" },
        histogramPanel(data, from, to),
        panel("Lateness", "from due time to first delivery", latenessChart(data, points, from, at)),
      ),
      h("div", { class: "columns wide-left" }, namespacesPanel(data, at, from, to), errorsPanel(data, at)),
    ],
  };
}
