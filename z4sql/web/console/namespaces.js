// The namespace list, and the detail view with a namespace's tasks, consumers and settings.

import { barsOf, horizon, key } from "./charts.js";
import { consumersUnknown } from "./cluster.js";
import { asked, changing, empty, h, mark, panel, table, trouble } from "./dom.js";
import { inQuery, toNamespace, toNamespaces, toTasks, toTasksBetween } from "./links.js";
import { TOOK_TOO_LONG, call, overview, places, rows } from "./peer.js";
import { escaped, exactly } from "./searching.js";
import { taskTable } from "./tasks.js";
import { away, clock, count, forSql, plural, read, span } from "./times.js";

const SHOWN = 200,
  HOUR = 36e5,
  STEP_S = 600;
const number = (n) => (Number(n) ? count(n) : h("span", { class: "zero" }, "0"));

export async function namespaces({ query }) {
  const name = query.get("name") ?? "",
    only = query.get("only") === "trouble";
  const { troubles, namespaces_total: all } = await overview();
  const kinds = new Map(troubles.flatMap(({ kind, namespaces: some }) => some.map((each) => [each, kind])).reverse());
  const fits = [`%${escaped(name)}%`],
    troubled = [...kinds.keys()],
    isTroubled = troubled.length ? `name IN (${places(troubled)})` : "paused AND NOT paused";
  const [found, connected] = await Promise.all([
    rows(
      `SELECT name, paused AND (paused_until IS NULL OR paused_until > NOW(6)) AS is_paused, retention_seconds, tasks_scheduled, tasks_leased, tasks_done, tasks_dead, COUNT(*) OVER () AS fitting FROM namespaces
        WHERE name LIKE ? ${only ? `AND ${isTroubled}` : ""}
        ORDER BY ${isTroubled} DESC, tasks_scheduled + tasks_leased + tasks_dead DESC, name LIMIT ${SHOWN}`,
      [...fits, ...(only ? troubled : []), ...troubled],
    ),
    rows("SELECT namespace, COUNT(*) AS n FROM consumers GROUP BY namespace").catch(() => null),
  ]);
  const fitting = found[0]?.fitting ?? 0;
  const consumers = connected && new Map(connected.map(({ namespace, n }) => [namespace, n]));
  const choice = (text, wanted, n) =>
    h(
      "button",
      {
        type: "button",
        "aria-pressed": String(only === Boolean(wanted)),
        onclick: () => {
          location.hash = toNamespaces({ name, only: wanted });
        },
      },
      text,
      n !== null && h("b", {}, count(n)),
    );
  return {
    title: "Namespaces",
    every_s: 5,
    nodes: [
      h(
        "div",
        { class: "top" },
        h("h1", {}, "Namespaces"),
        h("span", { class: "muted" }, count(all)),
        h("span", { class: "grow" }),
        h("span", { class: "live" }),
      ),
      h(
        "form",
        {
          class: "filter",
          onsubmit: (event) => {
            event.preventDefault();
            location.hash = toNamespaces({
              name: new FormData(event.target).get("name").trim(),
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
        h(
          "div",
          { class: "tabs" },
          choice("All", "", !only ? fitting : name ? null : all),
          choice("With alerts", "trouble", troubled.length),
        ),
        found.length
          ? table(
              [
                "Name",
                ["Waiting", "num"],
                ["Running", "num less"],
                ["Done", "num less"],
                ["Dead", "num"],
                ["Consumers", "num less"],
                ["Retention", "num less"],
              ],
              found.map((each) => [
                h(
                  "span",
                  { class: "named" },
                  h("a", { href: toNamespace(each.name) }, each.name),
                  each.is_paused
                    ? h("span", { class: "tag paused" }, "paused")
                    : kinds.has(each.name) && trouble(kinds.get(each.name)),
                ),
                number(each.tasks_scheduled),
                number(each.tasks_leased),
                number(each.tasks_done),
                Number(each.tasks_dead)
                  ? h(
                      "a",
                      { href: toTasks({ ns: inQuery(each.name), from: "-7d", state: "dead" }), class: "bad" },
                      count(each.tasks_dead),
                    )
                  : number(0),
                consumers ? number(consumers.get(each.name) ?? 0) : h("span", { class: "muted" }, "unknown"),
                each.retention_seconds ? span(each.retention_seconds * 1000) : "none",
              ]),
            )
          : empty(
              "No namespaces found",
              only
                ? "No namespace has alerts."
                : name
                  ? `None of the ${count(all)} namespaces contains ${name} in its name.`
                  : "A namespace is created with its first task.",
            ),
        !only &&
          fitting > SHOWN &&
          h(
            "div",
            { class: "pager" },
            `Showing the largest ${SHOWN} of ${count(fitting)}. Search by name to find others.`,
          ),
      ),
    ],
  };
}

// Each entry is [field, label, hint]. Optional settings have a fourth element, the value that removes the limit.
const SETTINGS = [
  ["maxAttempts", "Max attempts", "before a task is marked dead"],
  ["ackDeadlineSeconds", "Lease duration", "seconds; a consumer can override it"],
  ["minBackoffMs", "Min backoff", "milliseconds before the first retry"],
  ["backoffMultiplier", "Backoff multiplier", "applied after each retry"],
  ["maxBackoffMs", "Max backoff", "milliseconds"],
  ["retentionSeconds", "Retention", "seconds; 0 deletes finished tasks immediately"],
  ["maxConcurrency", "Max concurrency", "running tasks; 0 pauses delivery", -1],
  ["rateLimit", "Rate limit", "tasks per second", 0],
  ["maxConcurrencyPerKey", "Max concurrency per key", "running tasks per limit key", -1],
  ["rateLimitPerKey", "Rate limit per key", "tasks per second per limit key", 0],
];
const given = (settings) => Object.fromEntries(SETTINGS.map(([name, , , none]) => [name, settings[name] ?? none]));
const limits = (running, starts) =>
  [
    running !== undefined && (running ? `${count(running)} concurrent` : "paused (concurrency 0)"),
    starts !== undefined && `${plural(starts, "task")} per second`,
  ]
    .filter(Boolean)
    .join(", ") || "none";
const numbers = (form, fields) =>
  Object.fromEntries(
    fields.map(([field, , , none]) => [field, form.get(field) === "" ? none : Number(form.get(field))]),
  );
const numberFields = (fields, now) =>
  h(
    "div",
    { class: "box settings" },
    fields.map(([field, title, unit, none]) =>
      h(
        "label",
        {},
        h("span", {}, title),
        h("input", {
          name: field,
          type: "number",
          step: "any",
          required: none === undefined,
          placeholder: none !== undefined && "no limit",
          value: now[field] ?? (none === undefined ? 0 : ""),
        }),
        h("span", { class: "muted" }, unit),
      ),
    ),
  );
const setting = (name, settings) =>
  asked({
    title: `Settings for ${name}`,
    deed: "Save",
    body: numberFields(SETTINGS, settings),
    // Send only the edited fields, so that concurrent changes to the others are preserved.
    run: (form) => {
      const before = given(settings),
        changed = Object.entries(numbers(form, SETTINGS)).filter(([field, value]) => value !== before[field]);
      return call("Admin/UpdateNamespace", { namespace: name, ...Object.fromEntries(changed) });
    },
  });

const LANES =
  "SELECT kind, name, running, waiting, max_concurrency, rate_limit FROM lanes WHERE namespace = ? ORDER BY waiting DESC, running DESC, name LIMIT 10";
const KEY_LIMITS = [
  ["maxConcurrency", "Max concurrency", "running tasks; 0 pauses the key", -1],
  ["rateLimit", "Rate limit", "tasks per second", 0],
];

// Render the groups, whose tasks run sequentially, and the limit keys, whose tasks share concurrency and rate limits.
function lanesOf(namespace, lanes, { may, act }) {
  const set = (limitKey, wanted) => call("Admin/SetLimit", { namespace, limitKey, ...wanted });
  const change = async (limitKey) => {
    const [now] = (await call("Admin/ListLimits", { namespace, limitKey })).limits,
      own = now.overridesDefaults ? now : {};
    return act(
      () =>
        asked({
          title: `Limits for ${limitKey}`,
          deed: "Save",
          body: [
            h("p", {}, "Leave a field empty to use the namespace's per-key limit."),
            numberFields(KEY_LIMITS, own),
          ],
          run: (form) => set(limitKey, numbers(form, KEY_LIMITS)),
        }),
      "Saved",
      () => set(limitKey, { maxConcurrency: own.maxConcurrency ?? -1, rateLimit: own.rateLimit ?? 0 }),
    );
  };
  const section = panel(
    "Groups and limit keys",
    "sorted by waiting tasks",
    table(
      ["Name", ["Running", "num"], ["Waiting", "num"], ["Limit", "less"], ...(may("operate") ? ["Actions"] : [])],
      lanes.map(({ kind, name, running, waiting, max_concurrency: most, rate_limit: starts }) => [
        h(
          "span",
          { class: "named" },
          h("a", { href: toTasks({ ns: inQuery(namespace), from: "-7d", to: "+7d", q: exactly(name) }) }, name),
          most === 0
            ? h("span", { class: "warn" }, "paused")
            : h("span", { class: "muted less" }, kind === "group" ? "group" : "limit key"),
        ),
        number(running),
        number(waiting),
        kind === "group" ? "sequential" : limits(most ?? undefined, starts ?? undefined),
        ...(may("operate") ? [kind !== "group" && changing("Edit", () => change(name), "quiet")] : []),
      ]),
    ),
  );
  section.classList.add("next");
  return section;
}

// Render a namespace's schedules and their action buttons.
function schedulesOf({ schedules, nextPageToken }, { may, act }) {
  const change = ({ namespace, name }, kind) => call("Schedules/ChangeSchedule", { namespace, name, [kind]: {} });
  const pause = (each) => {
    const [kind, back, said] = each.paused
      ? ["resume", "pause", "Schedule resumed"]
      : ["pause", "resume", "Schedule paused"];
    return act(
      () => change(each, kind),
      said,
      () => change(each, back),
    );
  };
  const next = ({ paused, nextTimes: [first] }) =>
    paused ? h("span", { class: "tag paused" }, "paused") : first ? clock(read(first)) : "finished";
  const section = panel(
    "Schedules",
    nextPageToken ? `showing the first ${count(schedules.length)}` : plural(schedules.length, "schedule"),
    table(
      ["Name", ["Schedule", "less"], "Next", ["Tasks", "num less"], ...(may("produce") ? ["Actions"] : [])],
      schedules.map((each) => [
        each.name,
        each.cron ? `${each.cron} ${each.timeZone || "UTC"}` : `every ${span(Number(each.everyMs))}`,
        next(each),
        number(each.tasks),
        ...(may("produce")
          ? [
              [
                changing(each.paused ? "Resume" : "Pause", () => pause(each), "quiet"),
                changing("Run now", () => act(() => change(each, "runNow"), "Task created"), "quiet"),
              ],
            ]
          : []),
      ]),
    ),
  );
  section.classList.add("next");
  return section;
}

// Resolve to null if a query times out, so that the rest of the view still renders.
const inTime = (asked) =>
  asked.catch((error) => {
    if (error.code !== TOOK_TOO_LONG) throw error;
    return null;
  });
const tooLate = () => empty("Unavailable", "The query timed out. Retrying automatically.");

export async function namespace({ names: [name] }, help) {
  const { may, act } = help;
  const now = Date.now(),
    from = now - 6 * HOUR,
    to = now + 6 * HOUR,
    within = [name, forSql(from), forSql(to)];
  const where = "namespace = ? AND deliver_at >= ? AND deliver_at < ?";
  const [settings, [counts], charted, consumers, latest, planned, lanes] = await Promise.all([
    call("Admin/GetNamespace", { namespace: name }),
    rows("SELECT * FROM namespaces WHERE name = ?", [name]),
    inTime(
      rows(
        `SELECT UNIX_TIMESTAMP(deliver_at) DIV ${STEP_S} AS slot, state, attempts > 0 AS tried, COUNT(*) AS n FROM tasks WHERE ${where} GROUP BY slot, state, tried`,
        within,
      ),
    ),
    rows("SELECT name, credit, leases, draining FROM consumers WHERE namespace = ? ORDER BY leases DESC LIMIT 50", [
      name,
    ]).catch((error) => error),
    inTime(
      rows(
        `SELECT namespace, id, state, deliver_at, metadata, attempts, next_attempt_at, lease_owner, lease_until, last_error, finished_at, lateness_ms FROM tasks WHERE ${where} AND last_error <> '' ORDER BY deliver_at DESC LIMIT 8`,
        within,
      ),
    ),
    call("Schedules/ListSchedules", { namespace: name }),
    inTime(rows(LANES, [name])),
  ]);
  const isPaused = settings.paused && !(settings.pausedUntil && read(settings.pausedUntil) <= now);
  // The epoch means "indefinitely". It must be sent to clear the end time of a previous pause.
  const set = (paused, pausedUntil = new Date(0).toISOString()) =>
    call("Admin/UpdateNamespace", { namespace: name, paused, ...(paused && { pausedUntil }) });
  const change = () =>
    act(
      () => setting(name, settings),
      "Saved",
      () => call("Admin/UpdateNamespace", { namespace: name, ...given(settings) }),
    );
  const pause = (paused) =>
    act(
      () => set(paused),
      paused ? "Namespace paused: its tasks will not be delivered" : "Resumed",
      () => set(!paused, settings.pausedUntil),
    );
  const figure = (title, n, state) =>
    h(
      "div",
      { class: state === "dead" && Number(n) > 0 && "alarm" },
      h("dt", {}, title),
      h("dd", {}, h("a", { href: toTasks({ ns: inQuery(name), from: "-7d", to: "+7d", state }) }, count(n ?? 0))),
    );
  const fact = (title, value) => [h("dt", {}, title), h("dd", {}, value)];
  return {
    title: name,
    every_s: 5,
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
            settings.pausedUntil ? `paused until ${clock(read(settings.pausedUntil))}` : "paused",
          ),
        settings.maxConcurrency === 0 && h("span", { class: "tag paused" }, "paused by concurrency limit"),
        h("span", { class: "grow" }),
        h("span", { class: "live" }),
        may("operate") && changing(isPaused ? "Resume" : "Pause", () => pause(!isPaused)),
        h("a", { class: "button", href: toTasks({ ns: inQuery(name) }) }, "View tasks"),
      ),
      h(
        "dl",
        { class: "panel figures" },
        figure("Waiting", counts?.tasks_scheduled, "scheduled"),
        figure("Running", counts?.tasks_leased, "leased"),
        figure("Done", counts?.tasks_done, "done"),
        figure("Dead", counts?.tasks_dead, "dead"),
        figure("Canceled", counts?.tasks_canceled, "canceled"),
      ),
      h(
        "section",
        { class: "panel next" },
        h(
          "header",
          {},
          h("h2", {}, "Delivered and due"),
          h("span", { class: "muted" }, "tasks per 10 minutes"),
          h("span", { class: "grow" }),
          key(),
        ),
        charted
          ? horizon(barsOf(charted, from, to, STEP_S), {
              choose: (a, b) => {
                location.hash = toTasksBetween(a, b, { ns: inQuery(name) });
              },
            })
          : tooLate(),
      ),
      h(
        "div",
        { class: "columns wide-left" },
        h(
          "div",
          {},
          panel(
            "Consumers",
            Array.isArray(consumers) ? plural(consumers.length, "consumer") : "",
            !Array.isArray(consumers)
              ? consumersUnknown(consumers)
              : consumers.length
                ? table(
                    ["Name", ["Leases", "num"], ["Free slots", "num"], "Status"],
                    consumers.map((each) => [
                      each.name,
                      number(each.leases),
                      number(each.credit),
                      each.draining
                        ? h("span", { class: "muted" }, "draining")
                        : each.credit < 1
                          ? h("span", { class: "warn" }, "full")
                          : "",
                    ]),
                  )
                : empty("No consumers connected", "Tasks in this namespace wait until a consumer connects."),
          ),
          planned.schedules.length > 0 && schedulesOf(planned, help),
          lanes?.length > 0 && lanesOf(name, lanes, help),
          h(
            "section",
            { class: "panel next" },
            h(
              "header",
              {},
              h("h2", {}, "Recent errors"),
              h("span", { class: "muted" }, "tasks due within 6 hours of now"),
            ),
            !latest
              ? tooLate()
              : latest.length
                ? taskTable(latest, { withNamespace: false, keysMax: 1 })
                : h("div", { class: "empty" }, h("p", {}, mark("done"), "No errors")),
          ),
        ),
        h(
          "section",
          { class: "panel" },
          h(
            "header",
            {},
            h("h2", {}, "Settings"),
            h("span", { class: "grow" }),
            may("operate") && changing("Edit", change, "quiet"),
          ),
          h(
            "dl",
            { class: "facts" },
            fact("Lease", span(settings.ackDeadlineSeconds * 1000)),
            fact("Max attempts", settings.maxAttempts),
            fact(
              "Backoff",
              `${span(settings.minBackoffMs)} to ${span(settings.maxBackoffMs)}, multiplier ${settings.backoffMultiplier}`,
            ),
            fact(
              "Retention",
              settings.retentionSeconds
                ? `${span(settings.retentionSeconds * 1000)} after a task finishes`
                : "none (finished tasks are deleted)",
            ),
            settings.archive &&
              fact("Archive", [
                settings.archivedUntil
                  ? `complete up to ${clock(read(settings.archivedUntil))} (${away(read(settings.archivedUntil))})`
                  : "nothing archived yet",
                `, in ${settings.archive}`,
              ]),
            fact("Limits", limits(settings.maxConcurrency, settings.rateLimit)),
            fact("Per-key limits", limits(settings.maxConcurrencyPerKey, settings.rateLimitPerKey)),
          ),
        ),
      ),
    ],
  };
}
