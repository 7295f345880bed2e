// Overview: what needs attention, first; then figures, the hours around now, namespaces and errors.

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
const unknown = h("span", { class: "muted" }, "not known");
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
            ? "The first one makes its namespace:"
            : "They appear here as soon as somebody who may creates one.",
        ),
        !session.namespaces.includes("*") && h("p", {}, `You see the namespaces ${session.namespaces.join(", ")}.`),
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
// A name that this reader may use: the first that is granted.
const ownName = ({ namespaces: [first] }) => (first === "*" ? "reminders" : first.replace("*", "reminders"));

export async function overview(_at, { session, may, act }) {
  const now = await ask();
  if (!now.namespaces_total) return noTasks({ session, may });
  const at = read(now.at),
    to = read(now.to),
    { troubles, step_s } = now;
  const oldest = now.oldest_due && at - read(now.oldest_due.at),
    // The newest slot is not over yet: its middle may be ahead.
    points = now.lateness.map(({ at: when, half_ms: half, most_ms: high }) => ({
      at: Math.min(read(when), at),
      half,
      high,
    }));
  const isCounting = !now.is_complete && !now.problem,
    notYet = isCounting ? "being counted" : "not known";
  // A cluster that has just begun has no hours to show but the last one.
  const first = Math.min(at - HOUR, ...Object.keys(now.bars).map((slot) => slot * step_s * 1000)),
    from = Math.max(read(now.from), first);
  const newest = points.filter((point) => point.at > at - HOUR).sort((a, b) => b.high - a.high)[0];
  // `search`: the tasks that a figure counts. Those that were run before their time are due later.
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
      `${name} is paused: nothing of it is delivered`,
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
        h("a", { href: search ? toTasks(search) : toCluster() }, search ? "See the tasks" : "See the peers"),
        kind === "failing" &&
          namespaces.length === 1 &&
          (paused.has(about)
            ? h("span", { class: "tag paused" }, "paused")
            : may("operate") && changing("Pause it", () => pause(about), "quiet")),
      ),
    );
  return {
    title: "Overview",
    alerts: troubles.length,
    namespaces: now.namespaces_total,
    every_s: isCounting ? 1 : 5,
    // The peer took its time to wait for the charts, not to work.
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
                ? "Nothing needs attention"
                : isCounting
                  ? "Counting the tasks"
                  : "Not all is known"
              : troubles.length === 1
                ? "1 thing needs attention"
                : `${troubles.length} things need attention`,
          ),
          h("span", { class: "grow" }),
          h("span", { class: "live" }),
        ),
        now.problem && h("p", { class: "muted" }, `Charts, errors and lateness are missing or old: ${now.problem}.`),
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
          now.overdue ? `oldest by ${span(oldest)}, ${now.oldest_due.namespace}` : "nobody is behind",
          { state: "overdue", from: "-7d" },
          now.overdue > 0 && oldest > OVERDUE_MS,
        ),
        figure(
          "Running now",
          count(now.running),
          now.consumers === null ? "consumers not known" : plural(now.consumers, "consumer"),
          { state: "leased", from: "-7d", to: "+7d" },
        ),
        figure(
          "Done, due in the last hour",
          now.done_last_hour || now.is_complete ? count(now.done_last_hour) : "–",
          !now.done_last_hour && !now.is_complete
            ? notYet
            : now.done_last_hour >= 3600
              ? `${count(Math.round(now.done_last_hour / 3600))} a second`
              : `${(now.done_last_hour / 60).toFixed(1)} a minute`,
          { state: "done", from: "-1h", to: "+0s" },
        ),
        figure(
          "Lateness, 99 of 100",
          newest ? span(newest.high) : "–",
          newest ? `half within ${span(newest.half)}` : now.is_complete ? "nothing was delivered" : notYet,
        ),
        figure(
          "Dead",
          count(now.dead),
          now.most_dead?.tasks ? `${count(now.most_dead.tasks)} of them ${now.most_dead.namespace}` : "none",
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
              `tasks in ${step_s / 60} minutes${now.namespaces_total > now.charted ? `, ${plural(now.charted, "namespace")}` : ""}`,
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
            : empty(isCounting ? "Not yet counted" : "Not known"),
        ),
        panel(
          "Lateness",
          "from due to delivered",
          points.length
            ? overTime(
                [
                  { name: "99 %", points: points.map(({ at: when, high: ms }) => ({ at: when, ms })) },
                  { name: "half", points: points.map(({ at: when, half: ms }) => ({ at: when, ms })) },
                ],
                from,
                at,
                { says: "How late tasks were delivered: half of them, and 99 of 100", part: 0.33 },
              )
            : now.is_complete
              ? empty("Nothing was delivered", "in the last 6 hours")
              : empty(isCounting ? "Not yet counted" : "Not known"),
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
            h("span", { class: "muted" }, "those in trouble first, then the largest"),
            h("span", { class: "grow" }),
            h("a", { href: toNamespaces() }, `All ${count(now.namespaces_total)}`),
          ),
          table(
            [
              "Name",
              ["Around now", "less"],
              ["Waiting", "num"],
              ["Running", "num less"],
              ["Dead", "num"],
              ["Oldest due", "num less"],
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
          "of tasks due 6 hours around now",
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
              ? empty("No errors", "Nothing that was due in these hours failed.")
              : empty(isCounting ? "Not yet counted" : "Not known"),
        ),
      ),
    ],
  };
}
