// The overview, which shows alerts, key statistics, charts of the hours around now, namespaces and errors.

import { taskHistogram, legend, barsFromSlots, latencyChart, sparkline } from "./charts.js";
import { actionButton, countCell, emptyState, h, stateIcon, panel, table, alertBadge } from "./dom.js";
import { toCluster, toError, toErrors, toNamespace, toNamespaces, toTasks, toTasksBetween } from "./links.js";
import { fetchOverview } from "./api.js";
import { pauseNamespace } from "./namespaces.js";
import {
  formatRelative,
  formatTime,
  formatCount,
  plural,
  parseTimestamp,
  formatDuration,
  localizeTimestamps,
} from "./times.js";

const OVERDUE_MS = 60_000,
  HOUR_MS = 36e5,
  MAX_ALERTS = 5,
  MAX_ERRORS = 8,
  MIN_PAST_STEPS = 6,
  SPARK_BARS = 24;
const ALERT_ICONS = { peer: "late" };

// Link to the tasks of an alert or an error. If they share a cause, link to the view of that error.
const toAffected = ({ fingerprint, ...filters }) => (fingerprint ? toError(fingerprint, filters) : toTasks(filters));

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
        hasRole("produce") &&
          h(
            "pre",
            { tabindex: 0 },
            `curl -H 'content-type: application/json' ${session.user ? '-H "authorization: Bearer $Z4_TOKEN" ' : ""}\\\n  -d '{"namespace": "${exampleNamespace(session)}", "tts_seconds": 60}' \\\n  ${new URL("z4.Collection/CreateTask", document.baseURI.split("#")[0])}`,
          ),
      ),
    ),
  ],
});
// Return an example namespace that this user is permitted to use.
const exampleNamespace = ({ namespaces: [first] }) => (first === "*" ? "reminders" : first.replace("*", "reminders"));

export async function overviewView(_at, { session, hasRole, runAction }) {
  const data = await fetchOverview();
  if (!data.namespaces_total) return emptyOverview({ session, hasRole });
  const at = parseTimestamp(data.at),
    { alerts, step_s } = data;
  const oldest = data.oldest_due && at - parseTimestamp(data.oldest_due.at),
    // The newest slot is still in progress, so its midpoint may be in the future.
    points = data.lateness.map(({ at: when, p50_ms: p50, p99_ms: p99 }) => ({
      at: Math.min(parseTimestamp(when), at),
      p50,
      p99,
    }));
  const isCounting = !data.is_complete && !data.chart_error,
    placeholder = isCounting ? "computing..." : "unknown";
  // The charts span the data and the current time.
  const step_ms = step_s * 1000,
    starts = Object.keys(data.bars).map((slot) => Number(slot) * step_ms),
    from = Math.max(parseTimestamp(data.from), Math.min(at - MIN_PAST_STEPS * step_ms, ...starts)),
    to = Math.min(parseTimestamp(data.to), Math.max(at, ...starts) + 2 * step_ms),
    sparkSteps = Math.ceil((to - from) / step_ms / SPARK_BARS);
  const worstRecent = points.filter((point) => point.at > at - HOUR_MS).sort((a, b) => b.p99 - a.p99)[0];
  // `search` links to the tasks that the statistic counts. Tasks that were run early can have a future due time.
  const statistic = (name, value, note, search, alarm) =>
    h(
      "div",
      { "data-key": name, class: alarm && "alarm" },
      h("dt", {}, name),
      h("dd", {}, search ? h("a", { href: toTasks(search) }, value) : value),
      h("dd", { class: "note" }, note),
    );
  const paused = new Set(data.namespaces.filter((item) => item.paused).map(({ name }) => name));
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
        h("a", { href: search ? toAffected(search) : toCluster() }, search ? "View tasks" : "View peers"),
        kind === "failing" &&
          namespaces.length === 1 &&
          (paused.has(about)
            ? h("span", { class: "tag paused" }, "paused")
            : hasRole("operate") && actionButton("Pause", () => pauseNamespace(about, runAction), "quiet")),
      ),
    );
  return {
    title: "Overview",
    alerts: alerts.length,
    namespaces: data.namespaces_total,
    refreshInterval_s: isCounting ? 1 : 5,
    // The response was slow because the peer waited for the charts, so do not reduce the refresh rate.
    waitedForCharts: isCounting,
    at,
    nodes: [
      h(
        "section",
        { class: "panel summary" },
        h(
          "div",
          { class: "top" },
          h(
            "h1",
            {},
            !alerts.length && data.is_complete && stateIcon("done"),
            !alerts.length
              ? data.is_complete
                ? "No alerts"
                : isCounting
                  ? "Computing statistics"
                  : "Statistics are incomplete"
              : alerts.length === 1
                ? "1 alert"
                : `${alerts.length} alerts`,
          ),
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
      ),
      h(
        "dl",
        { class: "panel stats" },
        statistic(
          "Overdue",
          `${formatCount(data.overdue)}${data.overdue_is_exact ? "" : "+"}`,
          data.overdue ? `oldest by ${formatDuration(oldest)}, in ${data.oldest_due.namespace}` : "no backlog",
          { state: "overdue", from: "-7d" },
          data.overdue > 0 && oldest > OVERDUE_MS,
        ),
        statistic(
          "Running (leased)",
          formatCount(data.running),
          data.consumers === null ? "consumer count unknown" : plural(data.consumers, "consumer"),
          { state: "leased", from: "-7d", to: "+7d" },
        ),
        statistic(
          "Done (due in the last hour)",
          data.done_last_hour || data.is_complete ? formatCount(data.done_last_hour) : "–",
          !data.done_last_hour && !data.is_complete
            ? placeholder
            : data.done_last_hour >= 3600
              ? `${formatCount(Math.round(data.done_last_hour / 3600))} per second`
              : `${(data.done_last_hour / 60).toFixed(1)} per minute`,
          { state: "done", from: "-1h", to: "+0s" },
        ),
        statistic(
          "Lateness p99",
          worstRecent ? formatDuration(worstRecent.p99) : "–",
          worstRecent ? `median ${formatDuration(worstRecent.p50)}` : data.is_complete ? "no deliveries" : placeholder,
        ),
        statistic(
          "Dead",
          formatCount(data.dead),
          data.most_dead?.tasks ? `${formatCount(data.most_dead.tasks)} in ${data.most_dead.namespace}` : "none",
          { state: "dead", from: "-7d", to: "+7d" },
        ),
      ),
      h(
        "div",
        { class: "columns wide-left" },
        h(
          "section",
          { class: "panel" },
          h(
            "header",
            {},
            h("h2", {}, "Delivered and due"),
            h(
              "span",
              { class: "muted" },
              `tasks per ${formatDuration(step_ms)}${data.namespaces_total > data.charted_namespaces ? `, ${plural(data.charted_namespaces, "namespace")}` : ""}`,
            ),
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
            : emptyState(isCounting ? "Computing..." : "Unavailable"),
        ),
        panel(
          "Lateness",
          "from due time to delivery",
          points.length
            ? latencyChart(
                [
                  { name: "p99", points: points.map(({ at: when, p99: ms }) => ({ at: when, ms })) },
                  { name: "p50", points: points.map(({ at: when, p50: ms }) => ({ at: when, ms })) },
                ],
                from,
                at,
                { description: "Delivery lateness: median and 99th percentile", widthRatio: 0.33 },
              )
            : data.is_complete
              ? emptyState("No deliveries", "in the last 6 hours")
              : emptyState(isCounting ? "Computing..." : "Unavailable"),
        ),
      ),
      h(
        "div",
        { class: "columns wide-left" },
        h(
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
          table(
            [
              ["Name", "wide"],
              ["Activity", "optional"],
              ["Scheduled", "num"],
              ["Leased", "num optional"],
              ["Dead", "num"],
              ["Overdue by", "num optional"],
              ["Consumers", "num optional"],
            ],
            data.namespaces.map((item) => {
              const late = item.due_since && at - parseTimestamp(item.due_since);
              return [
                h(
                  "span",
                  { class: "name-cell" },
                  h("a", { href: toNamespace(item.name) }, item.name),
                  item.paused
                    ? h("span", { class: "tag paused" }, "paused")
                    : item.alert_kind && alertBadge(item.alert_kind),
                ),
                Object.keys(item.bars).length ? sparkline(barsFromSlots(item.bars, from, to, step_s, sparkSteps)) : "",
                countCell(item.scheduled),
                countCell(item.leased),
                countCell(item.dead),
                late ? h("span", { class: late > OVERDUE_MS && "bad" }, formatDuration(late)) : "–",
                item.consumers === null ? h("span", { class: "muted" }, "unknown") : countCell(item.consumers),
              ];
            }),
          ),
        ),
        panel(
          ["Errors", h("a", { href: toErrors() }, "All")],
          `${data.errors.length > MAX_ERRORS ? `the ${MAX_ERRORS} most frequent, ` : ""}tasks due or attempted within 6 hours of now`,
          data.errors.length
            ? h(
                "ol",
                { class: "errors" },
                data.errors
                  .slice(0, MAX_ERRORS)
                  .map(({ example, namespaces: names, tasks, since, last, search }) =>
                    h(
                      "li",
                      { "data-key": search.fingerprint ?? example },
                      h("a", { href: toAffected(search), title: example }, example),
                      h("b", {}, formatCount(tasks)),
                      h(
                        "span",
                        {},
                        `${names[0]}${names.length > 1 ? ` and ${names.length - 1} more` : ""}, since ${formatTime(parseTimestamp(since))}`,
                      ),
                      h("span", {}, formatRelative(parseTimestamp(last), at)),
                    ),
                  ),
              )
            : data.is_complete
              ? emptyState("No errors", "No task due in this period has failed.")
              : emptyState(isCounting ? "Computing..." : "Unavailable"),
        ),
      ),
    ],
  };
}
