// The overview, which shows alerts, key statistics, charts of the hours around now, namespaces and errors.

import { horizon, key, ofSlots, overTime, spark } from "./charts.js";
import { changing, empty, h, mark, panel, table, trouble } from "./dom.js";
import { toCluster, toNamespace, toNamespaces, toTasks, toTasksBetween } from "./links.js";
import { call, overview as ask } from "./peer.js";
import { away, clock, count, plural, read, span, told } from "./times.js";

const OVERDUE_MS = 60_000,
  HOUR = 36e5,
  TROUBLES = 5,
  ERRORS = 8,
  SPARK_STEPS = 3;
const unknown = h("span", { class: "muted" }, "unknown");
const zeroes = (n) => (Number(n) ? count(n) : h("span", { class: "zero" }, "0"));
const LOOKS = { peer: "late" };

const noTasks = ({ session, may }) => ({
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
          may("produce")
            ? "Create the first task. Its namespace is created automatically:"
            : "Tasks appear here once a user with the produce role creates one.",
        ),
        !session.namespaces.includes("*") &&
          h("p", {}, `You have access to these namespaces: ${session.namespaces.join(", ")}.`),
        may("produce") &&
          h(
            "pre",
            { tabindex: 0 },
            `curl -H 'content-type: application/json' ${session.user ? '-H "authorization: Bearer $Z4_TOKEN" ' : ""}\\\n  -d '{"namespace": "${ownName(session)}", "tts_seconds": 60}' \\\n  ${new URL("z4.Collection/CreateTask", document.baseURI.split("#")[0])}`,
          ),
      ),
    ),
  ],
});
// Return an example namespace that this user is permitted to use.
const ownName = ({ namespaces: [first] }) => (first === "*" ? "reminders" : first.replace("*", "reminders"));

export async function overview(_at, { session, may, act }) {
  const now = await ask();
  if (!now.namespaces_total) return noTasks({ session, may });
  const at = read(now.at),
    to = read(now.to),
    { troubles, step_s } = now;
  const oldest = now.oldest_due && at - read(now.oldest_due.at),
    // The newest slot is still in progress, so its midpoint may be in the future.
    points = now.lateness.map(({ at: when, half_ms: half, most_ms: high }) => ({
      at: Math.min(read(when), at),
      half,
      high,
    }));
  const isCounting = !now.is_complete && !now.problem,
    notYet = isCounting ? "computing..." : "unknown";
  // Start the charts at the oldest data, but show at least one hour.
  const first = Math.min(at - HOUR, ...Object.keys(now.bars).map((slot) => slot * step_s * 1000)),
    from = Math.max(read(now.from), first);
  const newest = points.filter((point) => point.at > at - HOUR).sort((a, b) => b.high - a.high)[0];
  // `search` links to the tasks that the statistic counts. Tasks that were run early can have a future due time.
  const figure = (name, value, note, search, alarm) =>
    h(
      "div",
      { class: alarm && "alarm" },
      h("dt", {}, name),
      h("dd", {}, search ? h("a", { href: toTasks(search) }, value) : value),
      h("dd", { class: "note" }, note),
    );
  const pause = (name) =>
    act(
      () => call("Admin/UpdateNamespace", { namespace: name, paused: true, pausedUntil: new Date(0).toISOString() }),
      `Paused ${name}: its tasks will not be delivered`,
      () => call("Admin/UpdateNamespace", { namespace: name, paused: false }),
    );
  const paused = new Set(now.namespaces.filter((each) => each.paused).map(({ name }) => name));
  const alert = ({ kind, about, text, error, namespaces, search }) =>
    h(
      "li",
      {},
      mark(LOOKS[kind] ?? kind),
      h("span", {}, h("b", { title: about }, about), ` ${told(text)}`, error ? [". ", h("code", {}, error)] : "."),
      h(
        "span",
        { class: "acts" },
        h("a", { href: search ? toTasks(search) : toCluster() }, search ? "View tasks" : "View peers"),
        kind === "failing" &&
          namespaces.length === 1 &&
          (paused.has(about)
            ? h("span", { class: "tag paused" }, "paused")
            : may("operate") && changing("Pause", () => pause(about), "quiet")),
      ),
    );
  return {
    title: "Overview",
    alerts: troubles.length,
    namespaces: now.namespaces_total,
    every_s: isCounting ? 1 : 5,
    // The response was slow because the peer waited for the charts, so do not reduce the refresh rate.
    waited: isCounting,
    at,
    nodes: [
      h(
        "section",
        { class: "panel verdict" },
        h(
          "div",
          { class: "top" },
          h(
            "h1",
            {},
            !troubles.length && now.is_complete && mark("done"),
            !troubles.length
              ? now.is_complete
                ? "No alerts"
                : isCounting
                  ? "Computing statistics"
                  : "Statistics are incomplete"
              : troubles.length === 1
                ? "1 alert"
                : `${troubles.length} alerts`,
          ),
          h("span", { class: "grow" }),
          h("span", { class: "live" }),
        ),
        now.problem && h("p", { class: "muted" }, `Charts, errors and lateness are missing or stale: ${now.problem}.`),
        troubles.length > 0 &&
          h(
            "ul",
            { class: "alerts" },
            troubles.slice(0, TROUBLES).map(alert),
            troubles.length > TROUBLES &&
              h(
                "li",
                { class: "more" },
                h(
                  "details",
                  {},
                  h("summary", {}, `${troubles.length - TROUBLES} more`),
                  h("ul", { class: "alerts" }, troubles.slice(TROUBLES).map(alert)),
                ),
              ),
          ),
      ),
      h(
        "dl",
        { class: "panel figures" },
        figure(
          "Overdue",
          `${count(now.overdue)}${now.overdue_is_all ? "" : "+"}`,
          now.overdue ? `oldest by ${span(oldest)}, in ${now.oldest_due.namespace}` : "no backlog",
          { state: "overdue", from: "-7d" },
          now.overdue > 0 && oldest > OVERDUE_MS,
        ),
        figure(
          "Running now",
          count(now.running),
          now.consumers === null ? "consumer count unknown" : plural(now.consumers, "consumer"),
          { state: "leased", from: "-7d", to: "+7d" },
        ),
        figure(
          "Done (due in the last hour)",
          now.done_last_hour || now.is_complete ? count(now.done_last_hour) : "–",
          !now.done_last_hour && !now.is_complete
            ? notYet
            : now.done_last_hour >= 3600
              ? `${count(Math.round(now.done_last_hour / 3600))} per second`
              : `${(now.done_last_hour / 60).toFixed(1)} per minute`,
          { state: "done", from: "-1h", to: "+0s" },
        ),
        figure(
          "Lateness p99",
          newest ? span(newest.high) : "–",
          newest ? `median ${span(newest.half)}` : now.is_complete ? "no deliveries" : notYet,
        ),
        figure(
          "Dead",
          count(now.dead),
          now.most_dead?.tasks ? `${count(now.most_dead.tasks)} in ${now.most_dead.namespace}` : "none",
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
              `tasks per ${step_s / 60} minutes${now.namespaces_total > now.charted ? `, ${plural(now.charted, "namespace")}` : ""}`,
            ),
            h("span", { class: "grow" }),
            key(),
          ),
          now.is_complete || Object.keys(now.bars).length
            ? horizon(ofSlots(now.bars, from, to, step_s), {
                choose: (a, b) => {
                  location.hash = toTasksBetween(a, b);
                },
                part: document.documentElement.clientWidth > 1100 ? 0.66 : 1,
              })
            : empty(isCounting ? "Computing..." : "Unavailable"),
        ),
        panel(
          "Lateness",
          "from due time to delivery",
          points.length
            ? overTime(
                [
                  { name: "p99", points: points.map(({ at: when, high: ms }) => ({ at: when, ms })) },
                  { name: "p50", points: points.map(({ at: when, half: ms }) => ({ at: when, ms })) },
                ],
                from,
                at,
                { says: "Delivery lateness: median and 99th percentile", part: 0.33 },
              )
            : now.is_complete
              ? empty("No deliveries", "in the last 6 hours")
              : empty(isCounting ? "Computing..." : "Unavailable"),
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
            h("a", { href: toNamespaces() }, `All ${count(now.namespaces_total)}`),
          ),
          table(
            [
              "Name",
              ["Activity", "less"],
              ["Waiting", "num"],
              ["Running", "num less"],
              ["Dead", "num"],
              ["Overdue by", "num less"],
              ["Consumers", "num less"],
            ],
            now.namespaces.map((each) => {
              const late = each.due_since && at - read(each.due_since);
              return [
                h(
                  "span",
                  { class: "named" },
                  h("a", { href: toNamespace(each.name) }, each.name),
                  each.paused ? h("span", { class: "tag paused" }, "paused") : each.trouble && trouble(each.trouble),
                ),
                Object.keys(each.bars).length ? spark(ofSlots(each.bars, from, to, step_s, SPARK_STEPS)) : "",
                zeroes(each.scheduled),
                zeroes(each.leased),
                zeroes(each.dead),
                late ? h("span", { class: late > OVERDUE_MS && "bad" }, span(late)) : "–",
                each.consumers === null ? unknown.cloneNode(true) : zeroes(each.consumers),
              ];
            }),
          ),
        ),
        panel(
          "Errors",
          "tasks due within 6 hours of now",
          now.errors.length
            ? h(
                "ol",
                { class: "errors" },
                now.errors
                  .slice(0, ERRORS)
                  .map(({ example, namespaces: names, tasks, since, last, search }) =>
                    h(
                      "li",
                      {},
                      h("a", { href: toTasks(search), title: example }, example),
                      h("b", {}, count(tasks)),
                      h(
                        "span",
                        {},
                        `${names[0]}${names.length > 1 ? ` and ${names.length - 1} more` : ""}, since ${clock(read(since))}`,
                      ),
                      h("span", {}, away(read(last), at)),
                    ),
                  ),
              )
            : now.is_complete
              ? empty("No errors", "No task due in this period has failed.")
              : empty(isCounting ? "Computing..." : "Unavailable"),
        ),
      ),
    ],
  };
}
