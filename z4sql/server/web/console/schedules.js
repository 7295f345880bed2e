// The Schedules view, and the panel that lists the schedules of one namespace.

import {
  actionButton,
  emptyState,
  h,
  link,
  muted,
  panel,
  pausedTag,
  sqlLink,
  stateIcon,
  table,
  viewHeader,
} from "./dom.js";
import { toNamespace, toSchedules, toTask } from "./links.js";
import { call, placeholders, queryRows } from "./api.js";
import {
  formatCount,
  formatDateTime,
  formatExactDuration,
  formatRelative,
  parseTimestamp,
  plural,
  zoneName,
} from "./times.js";
import { toggleWithUndo } from "./undo.js";

const SHOWN_TIMES = 3;
const SKIP_CAUSES = {
  running: "previous task running",
  waiting: "previous task waiting",
  missed: "outage",
  superseded: "retry superseded",
};
const lines = (items) => items.filter(Boolean).map((item) => h("div", {}, item));

// Read a page of schedules. SQL, if it is available, adds the latest manual run and the pause of the namespace.
export async function fetchSchedules(request) {
  const page = await call("Schedules/ListSchedules", request);
  const names = [...new Set(page.schedules.map(({ namespace }) => namespace))];
  if (!names.length) return page;

  const query = (sql) => queryRows(sql, names).catch(() => []);
  const [paused, runs] = await Promise.all([
    query(`SELECT name FROM namespaces WHERE paused AND name IN (${placeholders(names)})`),
    query(`SELECT * FROM (
  SELECT namespace, detail->>'$.schedule' AS name, at, task_id,
    ROW_NUMBER() OVER (PARTITION BY namespace, detail->>'$.schedule' ORDER BY at DESC) AS n
  FROM changes WHERE kind = 'schedule_run' AND namespace IN (${placeholders(names)})) AS runs WHERE n = 1`),
  ]);
  for (const item of page.schedules) {
    item.isNamespacePaused = paused.some(({ name }) => name === item.namespace);
    item.manualRun = runs.find(({ namespace, name }) => namespace === item.namespace && name === item.name);
  }
  return page;
}

function nextRuns({ paused, error, nextTimes, isNamespacePaused }) {
  if (paused) return pausedTag();

  const times = nextTimes.slice(0, SHOWN_TIMES).map((at) => formatDateTime(parseTimestamp(at)));
  return [
    isNamespacePaused && h("div", {}, pausedTag("namespace paused")),
    error && h("div", { class: "state s-failing", title: error }, stateIcon("failing"), "failing"),
    times.length ? lines(times) : "finished",
  ];
}

const outcomeLine = (namespace, { at, kind, count, taskId, taskState }) => {
  const isCreated = kind === "created";
  const state = isCreated ? taskState : "late";
  const text = isCreated ? taskState || "deleted" : `${formatCount(count)} skipped (${kind})`;
  const label = taskState ? h("a", { href: toTask(namespace, taskId) }, text) : text;

  return [
    h("span", { class: "state", title: SKIP_CAUSES[kind] }, stateIcon(state), label),
    h("span", { class: "muted" }, ` ${formatRelative(parseTimestamp(at))}`),
  ];
};

const manualRunLine = ({ namespace, at, task_id: id }) => [
  h("span", { class: "state" }, stateIcon("created"), link("run manually", toTask(namespace, id))),
  muted(` ${formatRelative(parseTimestamp(at))}`),
];

const skippedCount = ({ skipped }) => {
  const counts = Object.entries(SKIP_CAUSES).map(([cause, text]) => ({ count: Number(skipped?.[cause] ?? 0), text }));
  const title = counts.map(({ count, text }) => `${text}: ${formatCount(count)}`).join("\n");
  return h("span", { title }, formatCount(counts.reduce((sum, { count }) => sum + count, 0)));
};

function actions({ namespace, name, paused }, runAction) {
  const change = (kind) => () => call("Schedules/ChangeSchedule", { namespace, name, [kind]: {} });
  const fetchSchedule = () => call("Schedules/GetSchedule", { namespace, name, linearizable: true });
  const toggle = () => toggleWithUndo(fetchSchedule, "paused", !paused, (isOn) => change(isOn ? "pause" : "resume")());
  const describeCreated = ({ taskId }) => ["Task created. ", link("View it", toTask(namespace, taskId))];
  return lines([
    paused
      ? actionButton("Resume", () => runAction(toggle, "Schedule resumed"), "quiet")
      : actionButton("Pause", () => runAction(toggle, "Schedule paused"), "quiet"),
    actionButton("Run now", () => runAction(change("runNow"), describeCreated), "quiet"),
  ]);
}

// Render a page of schedules with their action buttons.
export function schedulesPanel({ schedules, nextPageToken }, { hasRole, runAction }, { withNamespace = false } = {}) {
  const canChange = hasRole("produce");
  return panel(
    withNamespace ? "All namespaces" : "Schedules",
    `${plural(schedules.length, "schedule")}${nextPageToken ? " shown" : ""}`,
    table(
      [
        ["Schedule", "wrapped"],
        `Next runs, ${zoneName()}`,
        ["Recent outcomes", "optional"],
        ["Tasks", "num optional"],
        ["Skipped", "num optional"],
        ...(canChange ? ["Actions"] : []),
      ],
      schedules.map((item) => [
        lines([
          withNamespace && link(item.namespace, toNamespace(item.namespace)),
          item.name,
          muted(
            item.cron ? `${item.cron} ${item.timeZone || "UTC"}` : `every ${formatExactDuration(Number(item.everyMs))}`,
          ),
        ]),
        nextRuns(item),
        lines([
          item.manualRun && manualRunLine(item.manualRun),
          ...item.recent.slice(0, SHOWN_TIMES).map((outcome) => outcomeLine(item.namespace, outcome)),
        ]),
        formatCount(item.tasks),
        skippedCount(item),
        ...(canChange ? [actions(item, runAction)] : []),
      ]),
      schedules.map(({ namespace, name }) => JSON.stringify([namespace, name])),
    ),
  );
}

export async function schedulesView({ query }, context) {
  const page = await fetchSchedules({ pageToken: query.get("page") ?? "" });
  const links = [
    page.nextPageToken && h("a", { href: toSchedules({ page: page.nextPageToken }) }, "Next"),
    query.get("page") && h("a", { href: toSchedules() }, "First page"),
  ].filter(Boolean);

  return {
    title: "Schedules",
    nodes: [
      viewHeader(h("h1", {}, "Schedules"), sqlLink("SELECT * FROM schedules")),
      page.schedules.length
        ? schedulesPanel(page, context, { withNamespace: true })
        : emptyState("No schedules", "Create one with ", h("code", {}, "z4t schedule create"), "."),
      links.length > 0 && h("div", { class: "pager" }, links),
    ],
  };
}
