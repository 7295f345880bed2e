// The task view, which explains a task's status and shows its history, data and available actions.

import { ARCHIVED_TASK_QUERY, fetchArchivedTask } from "./archive.js";
import { changesPanel } from "./changes.js";
import { timeline } from "./charts.js";
import {
  MAX_REASON_CHARS,
  showDialog,
  actionButton,
  confirmChange,
  h,
  stateIcon,
  panel,
  placeholder,
  reasonField,
  sqlLink,
  viewHeader,
} from "./dom.js";
import { failureOutput } from "./errors.js";
import { encodeListItem, toError, toNamespace, toTask, toTasks } from "./links.js";
import {
  TASK_COLUMNS,
  encodeBase64,
  decodeBytes,
  call,
  fetchExplanation,
  inlineParams,
  queryRows,
  decodeText,
} from "./api.js";
import { missingTaskView } from "./missing.js";
import { displayed } from "./patch.js";
import { relatedPanel } from "./related.js";
import { LATEST, exactTerm, isId } from "./search.js";
import {
  formatRelative,
  formatUtcAndLocal,
  parseTimeInput,
  formatTime,
  formatCount,
  toSqlTimestamp,
  formatDateTime,
  plural,
  parseTimestamp,
  formatDuration,
  localizeTimestamps,
  toInputBound,
  zoneName,
} from "./times.js";

const TASK_QUERY = `SELECT task_name, arguments, ${TASK_COLUMNS}\nFROM tasks WHERE namespace = ? AND id = ?`;
// The changes that can affect a task but are not among its events. An outage belongs to no namespace.
// With separate conditions, the server reads only these kinds, and no other namespace.
const OTHER_CHANGES = [
  "namespace = ? AND kind IN ('skipped', 'replaced') AND task_id = ?",
  "namespace = ? AND kind IN ('paused', 'resumed', 'limit_changed', 'settings_changed', 'overdue', 'caught_up') AND at BETWEEN ? AND ?",
  "kind = 'outage' AND at BETWEEN ? AND ?",
];
function otherChangesPanel(namespace, { id, createdAt, finishedAt }) {
  const life = [parseTimestamp(createdAt), parseTimestamp(finishedAt) || LATEST].map(toSqlTimestamp),
    params = [namespace, id, namespace, ...life, ...life];
  return changesPanel("Other changes during this task's life", OTHER_CHANGES, params);
}
const ID_PATTERN = /\b([0-9A-HJKMNP-TV-Z]{26})\b/;
const MAX_PAYLOAD_CHARS = 65_536,
  MAX_HEX_BYTES = 1024,
  LINE_BYTES = 16,
  LATE_MS = 1000,
  DAY_MS = 864e5;

const EVENTS = {
  created: ["created", () => "Created"],
  leased: ["leased", (e) => `Attempt ${e.attempt} started by ${e.detail}`],
  acked: ["done", () => "Done"],
  nacked: ["dead", (e) => `Attempt ${e.attempt} failed`],
  released: ["scheduled", () => "Released without processing"],
  snoozed: ["scheduled", () => "Snoozed"],
  lease_expired: ["late", (e) => `Attempt ${e.attempt} timed out: the lease expired`],
  extended: ["leased", () => "Lease extended"],
  dead: ["dead", () => "Marked dead: no more retries"],
  canceled: ["canceled", () => "Canceled"],
  expired: ["expired", () => "Expired"],
  rescheduled: ["scheduled", () => "Rescheduled"],
  run_now: ["scheduled", () => "Set to run immediately"],
  updated: ["created", () => "Edited"],
  redriven: ["failing", () => "Redriven: scheduled again, attempt count reset"],
};
const ERROR_EVENTS = ["nacked", "dead", "snoozed"];
const ATTEMPT_OUTCOMES = {
  acked: ["done", "succeeded"],
  nacked: ["dead", "failed"],
  dead: ["dead", "failed permanently"],
  released: ["scheduled", "was released without processing"],
  snoozed: ["scheduled", "was snoozed"],
  lease_expired: ["late", "timed out: the lease expired"],
};

const ORIGIN_LABELS = {
  schedule: "Schedule",
  createdBy: "Created by",
  producerHost: "Producer host",
  producerProcess: "Producer process",
  producerRelease: "Producer release",
  workerName: "Worker",
  workerRelease: "Worker release",
};
// The fields of a task that have their own place on the page. Every other field is listed as an option.
const PLACED_FIELDS = [
  ...["id", "namespace", "state", "metadata", "payload", "payloadText", "attempts", "events", "etag", "requestId"],
  ...["deliverAt", "createdAt", "expireAt", "finishedAt", "lastRetry", "nextAttemptAt", "leaseOwner", "leaseUntil"],
  ...["lastError", "traceback", "blockedBy", "result", "resultText", "progress", "lastAttemptAt", "latenessMs"],
  ...["errorFingerprint", "failures", "lastStep", "steps", "taskName", "arguments", "blockerKind", "errorKind"],
  ...Object.keys(ORIGIN_LABELS),
];
const SEARCHABLE_FIELDS = ["group", "limitKey", "uniqueKey", "batch", "afterBatch"];

// Return [label, value, isSearchable] for each option that the task has.
export const listOptions = (task) =>
  Object.entries(task)
    .filter(([name, value]) => value && ["string", "number"].includes(typeof value) && !PLACED_FIELDS.includes(name))
    .map(([name, value]) => [
      name[0].toUpperCase() + name.slice(1).replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`),
      value,
      SEARCHABLE_FIELDS.includes(name),
    ]);

// Celery's transport follows a failed attempt with an edit and a reschedule, which only prepare the next attempt.
const isRetryStep = ({ kind, cause }) => kind !== "canceled" && cause === "celery_retry";

// Convert events to history entries, merging each lease and its outcome into one attempt.
function historyEntries(events) {
  const entries = [];
  for (const event of events) {
    const at = parseTimestamp(event.at),
      previous = entries.at(-1),
      reason = ERROR_EVENTS.includes(event.kind) ? event.detail : "";
    if (previous?.owner && event.kind in ATTEMPT_OUTCOMES) {
      const [variant, label] = ATTEMPT_OUTCOMES[event.kind];
      Object.assign(previous, {
        variant,
        errorText: reason,
        text: `Attempt ${event.attempt} by ${previous.owner} ${label}`,
        duration: `after ${formatDuration(at - previous.at)}`,
        owner: null,
      });
    } else {
      const [variant, label] = EVENTS[event.kind] ?? ["created", () => event.kind];
      entries.push({
        at,
        variant,
        text: `${label(event)}${event.user ? ` by ${event.user}` : ""}${event.reason ? `: ${event.reason}` : ""}`,
        errorText: reason,
        owner: event.kind === "leased" ? event.detail : null,
      });
    }
  }
  return entries;
}

function renderHistory(task) {
  const due = parseTimestamp(task.nextAttemptAt ?? task.deliverAt),
    entries = historyEntries(task.events.filter((event) => !isRetryStep(event)));
  // The server retains only the first event and the most recent ones.
  const gap = task.events[0]?.kind !== "created" ? 0 : task.events[1]?.attempt > 1 ? 1 : -1;
  if (gap >= 0) entries.splice(gap, 0, { variant: "created", text: "Older events were discarded" });
  if (task.state === "scheduled" && due > Date.now())
    entries.push({
      at: due,
      variant: "scheduled",
      text: task.attempts ? `Attempt ${task.attempts + 1} scheduled` : "Due",
      isUpcoming: true,
      duration: formatRelative(due),
    });
  let newer = "";
  const marks = entries.filter(({ at, variant }) => at && variant !== "created"),
    times = marks.map(({ at }) => at);
  const chart =
    marks.length > 1 &&
    timeline(marks, Math.min(...times), Math.max(...times, task.state === "scheduled" ? Date.now() : 0));
  return [
    chart,
    h(
      "ol",
      { class: "history" },
      entries.reverse().map(({ at, variant, text, errorText: reason, duration, isUpcoming }) => {
        const same = reason && reason === newer;
        newer = reason || newer;
        return h(
          "li",
          { "data-key": isUpcoming ? "upcoming" : at, class: isUpcoming && "upcoming" },
          h(
            "time",
            { title: at && formatUtcAndLocal(at) },
            at
              ? formatTime(at)
                  .split(" ")
                  .map((part) => h("span", {}, part))
              : "",
          ),
          h("span", { class: "at" }, stateIcon(variant)),
          h(
            "span",
            {},
            text,
            same && h("span", { class: "muted" }, ", same error"),
            reason && !same && h("span", { class: "error-text" }, reason),
          ),
          h("span", { class: "duration" }, duration ?? ""),
        );
      }),
    ),
  ];
}

// Render the distinct failures of a task, starting with the first. Each links to the other tasks with the same cause.
function failuresPanel({ namespace, deliverAt, failures }) {
  const due = parseTimestamp(deliverAt),
    [from, to] = [due - DAY_MS, due + DAY_MS].map((ms) => new Date(ms).toISOString());
  const item = (failure) => {
    const { fingerprint, error, worker, lastWorker, occurrences, firstAttempt, firstAt, lastAt } = failure,
      where = (at, name) => `at ${formatTime(parseTimestamp(at))}${name ? ` on ${name}` : ""}`;
    return h(
      "div",
      { class: "failure", "data-key": fingerprint },
      h("code", {}, error || "no error message"),
      h(
        "p",
        { class: "muted" },
        `Attempt ${firstAttempt} ${where(firstAt, worker)}`,
        occurrences > 1 && `; ${formatCount(occurrences)} times, last ${where(lastAt, lastWorker || worker)}`,
        ". ",
        h("a", { href: toError(fingerprint, { ns: encodeListItem(namespace), from, to }) }, "Tasks with this error"),
      ),
      failureOutput(failure, false),
    );
  };
  return panel("Failures", "one entry for each cause, oldest first", failures.map(item));
}

// Render the stored steps of a task, and where an unfinished or dead task has stopped.
function stepsPanel({ steps, state, lastError, lastAttemptAt, lastRetry }) {
  const time = (at) => formatTime(parseTimestamp(at)),
    last = steps.at(-1),
    isAsleep = last.wakeAt && parseTimestamp(lastAttemptAt ?? lastRetry) <= parseTimestamp(last.finishedAt);
  const item = ({ name, value, attempt, finishedAt, wakeAt }) =>
    h(
      "div",
      { class: "failure" },
      h("strong", {}, name),
      value && [" ", h("code", {}, value)],
      h(
        "p",
        { class: "muted" },
        wakeAt ? `Sleep from ${time(finishedAt)} until ${time(wakeAt)}` : `Attempt ${attempt} at ${time(finishedAt)}`,
      ),
    );
  let summary = "oldest first";
  if (state === "scheduled" && isAsleep) summary = `sleeping in ${last.name}`;
  else if (state === "leased") summary = `running after ${last.name}`;
  else if (state !== "done") summary = `${lastError ? "failed" : "stopped"} after ${last.name}`;
  return panel("Steps", summary, steps.map(item));
}

const hexDump = (bytes) =>
  Array.from({ length: Math.ceil(bytes.length / LINE_BYTES) }, (_, line) =>
    Array.from(bytes.slice(line * LINE_BYTES, (line + 1) * LINE_BYTES), (byte) =>
      byte.toString(16).padStart(2, "0"),
    ).join(" "),
  ).join("\n");

// Format a payload for display. `editable` is the original text, or null if the payload is binary.
export function formatPayload({ payload: encoded = "" }) {
  const bytes = decodeBytes(encoded),
    text = decodeText(encoded),
    size = plural(bytes.length, "byte");
  if (!bytes.length) return { kind: "empty", payload: "", editable: "" };
  if (text === null)
    return {
      kind: bytes.length > MAX_HEX_BYTES ? `first ${formatCount(MAX_HEX_BYTES)} of ${size}` : `${size}, in hexadecimal`,
      payload: hexDump(bytes.slice(0, MAX_HEX_BYTES)),
      editable: null,
    };
  try {
    // JSON.parse would round numbers this long.
    if (/\d{16}/.test(text)) throw new SyntaxError();
    return { kind: `JSON, ${size}`, payload: JSON.stringify(JSON.parse(text), null, 2), editable: text };
  } catch {
    return { kind: `text, ${size}`, payload: text, editable: text };
  }
}

const ICON_BY_STATE = { leased: "leased", done: "done", dead: "dead", expired: "expired", canceled: "canceled" };

// The string with which each text field was created.
const originalTexts = new WeakMap();
// Return a text field's value. Browsers normalize line breaks, so an unedited field returns its original string.
export const readText = (field) => {
  const text = originalTexts.get(field);
  return field.value === text.replace(/\r\n?/g, "\n") ? text : field.value;
};
export const textField = (text, name, attributes) => {
  const lines = attributes.rows || /[\r\n]/.test(text),
    element = h(lines ? "textarea" : "input", { name, ...attributes });
  element.value = text;
  originalTexts.set(element, text);
  return element;
};

// Show the dialog for editing metadata and a text payload. `save` receives the update and the task that it is based on.
// On an etag conflict, `reload` fetches the task. If its metadata and payload are unchanged, the save is retried.
// Otherwise the concurrent edits are merged into the untouched fields for the user to review.
function showEditDialog(task, save, reload) {
  const pair = ([name, value]) =>
    h(
      "div",
      { class: "pair" },
      textField(name, "name", { "aria-label": "Name", placeholder: "name" }),
      textField(value, "value", { "aria-label": "Value", placeholder: "value" }),
      h(
        "button",
        {
          type: "button",
          class: "button quiet",
          "aria-label": `Remove ${name || "this key"}`,
          onclick: (event) => event.target.closest(".pair").remove(),
        },
        "×",
      ),
    );
  const pairs = h("div", { class: "box" }),
    content = h("div", {});
  let before = task,
    text;
  const show = (metadata, payload) => {
    pairs.replaceChildren(...Object.entries(metadata).sort().map(pair));
    text = payload !== null && textField(payload, "payload", { rows: 8, spellcheck: "false", "aria-label": "Payload" });
    content.replaceChildren(text || h("p", {}, "The payload is binary and cannot be edited here."));
  };
  const readMetadata = () => {
    const texts = (name) => [...pairs.querySelectorAll(`[name=${name}]`)].map(readText),
      values = texts("value"),
      names = texts("name"),
      duplicate = names.toSorted().find((name, at, sorted) => name === sorted[at + 1]);
    if (duplicate !== undefined) throw new Error(`Duplicate metadata key: ${duplicate || "(empty)"}.`);
    return Object.fromEntries(names.map((name, at) => [name, values[at]]));
  };
  const merge = (now) => {
    const [old, local, remote] = [before.metadata ?? {}, readMetadata(), now.metadata ?? {}],
      others = [...new Set([...Object.keys(old), ...Object.keys(remote)])].filter((name) => old[name] !== remote[name]);
    for (const name of others)
      if (local[name] === old[name]) {
        if (name in remote) local[name] = remote[name];
        else delete local[name];
      }
    const [oldPayload, newPayload] = [formatPayload(before).editable, formatPayload(now).editable],
      touched = text && readText(text) !== oldPayload;
    if ((before.payload ?? "") !== (now.payload ?? "")) others.push("the payload");
    const payload = touched ? readText(text) : newPayload;
    before = now;
    if (others.length) show(local, payload);
    return others;
  };
  const run = async (form) => {
    const payload = formatPayload(before).editable,
      update = {
        metadata: { pairs: readMetadata() },
        ...(text && readText(text) !== payload && { payload: encodeBase64(readText(text)) }),
      };
    try {
      return await save(update, before, form.get("reason"));
    } catch (error) {
      if (error.reason !== "WRONG_ETAG") throw error;
    }
    const others = merge(await reload());
    if (!others.length) return run(form);
    throw new Error(
      `Another user changed ${others.join(", ")} while you were editing. The fields that you did not edit have been updated. Review them and save again.`,
    );
  };
  show(task.metadata ?? {}, formatPayload(task).editable);
  return showDialog({
    title: "Edit this task",
    submitLabel: "Save",
    body: [
      h("h2", {}, "Metadata"),
      pairs,
      h(
        "button",
        {
          type: "button",
          class: "button quiet",
          onclick: () => {
            pairs
              .appendChild(pair(["", ""]))
              .querySelector("input")
              ?.focus();
          },
        },
        "Add a key",
      ),
      h("h2", {}, "Payload"),
      content,
      reasonField(),
    ],
    run,
  });
}

// Return the archived copy of a task and its explanation. If there is none, return null and `explanation`.
async function fallBackToArchive(namespace, id, explanation) {
  const task = await fetchArchivedTask(namespace, id);
  if (!task) return [null, explanation];
  const lines = [
    `Archived: ${task.state} after ${plural(task.attempts, "attempt")}`,
    "The task is no longer in the cluster. This is its read-only copy from the archive.",
    ...(task.lastError ? [`Last error: ${task.lastError}`] : []),
  ];
  return [task, { lines, error: task.lastError }];
}

export async function taskView({ names: [namespaceName, id] }, { hasRole, runAction, copy }) {
  const get = () => call("Collection/GetTask", { namespace: namespaceName, taskId: id });
  // SQL computes the name and the arguments. The rest of the view does not depend on them.
  const computed = queryRows("SELECT task_name, arguments FROM tasks WHERE namespace = ? AND id = ?", [
    namespaceName,
    id.toUpperCase(),
  ]).catch(({ message }) => [{ problem: `The arguments are not available: ${message}` }]);
  const orNull = (error) => (error.status === 404 ? null : Promise.reject(error)),
    [live, explanation] = await Promise.all([get().catch(orNull), fetchExplanation(namespaceName, id)]),
    [task, shown] = live ? [live, explanation] : await fallBackToArchive(namespaceName, id, explanation),
    { error } = shown,
    lines = shown.remedy ? [...shown.lines, shown.remedy] : shown.lines;
  const crumbs = h(
    "div",
    { class: "crumbs" },
    h("a", { href: toTasks() }, "Tasks"),
    " / ",
    h("a", { href: toNamespace(namespaceName) }, namespaceName),
    " / ",
    h("span", { class: "mono" }, id),
  );
  if (!task) return missingTaskView(crumbs, namespaceName, id, lines);
  const [row = {}] = await computed,
    taskName = task.taskName ?? row.task_name ?? task.metadata?.task ?? namespaceName,
    taskArguments = task.arguments ?? row.arguments;
  const now = Date.now(),
    due = parseTimestamp(task.nextAttemptAt ?? task.deliverAt),
    open = ["scheduled", "leased"].includes(task.state);
  const variant = ICON_BY_STATE[task.state] ?? (due < now - LATE_MS ? "late" : task.attempts ? "failing" : "scheduled");
  const { kind, payload, editable } = formatPayload(task),
    pairs = Object.entries(task.metadata ?? {}).sort();
  // Use one request ID per render, so that a double click applies the change only once.
  const requestId = crypto.randomUUID?.() ?? `${now}-${Math.random()}`;
  const sendChange = (change, etag) =>
    call("Collection/ChangeTask", {
      namespace: namespaceName,
      taskId: id,
      requestId: etag ? "" : `${requestId}-${Object.keys(change)[0]}`,
      etag: etag ?? "",
      ...change,
    });
  const applyChange = (change, done) => runAction(() => sendChange(change), done);
  const confirmAndApply = (title, text, submitLabel, change, done) =>
    runAction(() => confirmChange(title, text, submitLabel, (reason) => sendChange({ ...change, reason })), done);
  const runNow = () =>
    due > now && !task.attempts
      ? confirmAndApply(
          "Deliver now?",
          `This task is due ${formatRelative(due)}, at ${formatDateTime(due)}.`,
          "Deliver now",
          { runNow: {} },
          "Due now",
        )
      : applyChange({ runNow: {} }, "Due now");
  const cancel = () =>
    confirmAndApply(
      "Cancel this task?",
      "The task will not be delivered. You can redrive it later to undo this.",
      "Cancel the task",
      { cancel: {} },
      "Canceled",
    );
  const redrive = () =>
    confirmAndApply(
      "Redrive this task?",
      `The task ${task.state === "dead" ? "becomes due immediately" : "is delivered when it is due"}, and its attempt count is reset.`,
      "Redrive the task",
      { redrive: {} },
      "Scheduled again, attempt count reset",
    );
  const remove = () =>
    runAction(
      () =>
        confirmChange(
          "Delete this task?",
          "The task and its history are deleted permanently.",
          "Delete the task",
          async (reason, form) => {
            await sendChange({ remove: {}, reason, force: form.has("force") });
            location.hash = toTasks({ ns: encodeListItem(namespaceName) });
          },
        ),
      "Deleted",
    );
  const edit = () =>
    runAction(
      async () => {
        // The displayed task can be stale, because the refresh after a change may still be in flight.
        const address = location.hash,
          current = await get();
        if (location.hash !== address || document.querySelector("dialog[open]")) return null;
        const save = async (update, previous, reason) => ({
          ...(await sendChange({ update, reason }, previous.etag)),
          former: previous,
        });
        return showEditDialog(current, save, get);
      },
      "Saved",
      ({ task: after, former: { metadata = {}, payload: content = "" } }) =>
        sendChange({ update: { metadata: { pairs: metadata }, payload: content } }, after.etag),
    );
  const sendAgain = () =>
    runAction(async () => {
      const element = await call("Collection/CreateTask", {
        namespace: namespaceName,
        metadata: task.metadata ?? {},
        payload: task.payload ?? "",
        priority: task.priority,
        group: task.group,
        limitKey: task.limitKey,
        requestId,
      });
      location.hash = toTask(namespaceName, element.task.id);
    }, "Created a copy of the task");
  const rescheduleForm = h(
    "form",
    {
      class: "reschedule",
      hidden: true,
      onreset: ({ target }) => {
        target.hidden = true;
      },
      onsubmit: (event) => {
        event.preventDefault();
        const form = event.target,
          { at: input, reason } = Object.fromEntries(new FormData(form)),
          at = parseTimeInput(input);
        runAction(
          async () => {
            if (at === null)
              throw new Error(`Invalid time ${input} (examples: +2h, ${formatDateTime(now).slice(0, 16)})`);
            if (at < Date.now())
              throw new Error(`${formatDateTime(at)} is in the past. Use Run now to deliver the task immediately.`);
            form.hidden = true;
            try {
              // The form can be submitted again before the next refresh, which would repeat the request ID.
              const response = await sendChange({ reschedule: new Date(at).toISOString(), reason, requestId: "" });
              if (form.hidden) form.reset();
              return response;
            } catch (error) {
              form.hidden = false;
              throw error;
            }
          },
          `Due at ${formatDateTime(at ?? now)}`,
          // For a task that has failed, undo must restore its next attempt time, not its original due time.
          ({ task: after }) =>
            sendChange({ reschedule: task.attempts ? task.nextAttemptAt : task.deliverAt }, after.etag),
        );
      },
    },
    h(
      "label",
      { class: "field" },
      "Due at",
      h("input", { name: "at", required: true, value: toInputBound(new Date(Math.max(due, now)).toISOString()) }),
    ),
    h(
      "label",
      { class: "field" },
      "Reason",
      h("input", { name: "reason", maxlength: MAX_REASON_CHARS, placeholder: "optional", autocomplete: "off" }),
    ),
    h("button", { class: "button" }, "Set"),
    h("button", { type: "reset", class: "button quiet" }, "Discard"),
  );
  const fact = (name, at) =>
    at !== 0 && [
      h("dt", {}, name),
      h("dd", { title: formatUtcAndLocal(at) }, formatDateTime(at), h("span", { class: "muted" }, formatRelative(at))),
    ];
  const others = (q) => {
    const href = toTasks({ ns: encodeListItem(namespaceName), from: "-7d", to: "+7d", q });
    return h("a", { class: "more", href }, "find matching");
  };
  const searchableFact = (name, value) => value && [h("dt", {}, name), h("dd", {}, value, others(exactTerm(value)))];
  // Turn the IDs of other tasks into links. The task's last error is displayed verbatim.
  const linkIds = (text) =>
    text.split(ID_PATTERN).map((part, at, parts) => {
      if (!isId(part) || part === id) return part;
      const [, quoted, plain] = /^ of (?:'([^']+)'|(.+?), which)/.exec(parts[at + 1]) ?? [];
      return h("a", { href: toTask(quoted ?? plain ?? namespaceName, part) }, part);
    });
  const renderLine = (line) =>
    error && line === lines.find((one) => one.endsWith(error))
      ? [linkIds(localizeTimestamps(line.slice(0, -error.length))), h("code", {}, error)]
      : linkIds(localizeTimestamps(line));
  const [title, ...details] = lines.map(renderLine),
    text = lines
      .map((line) =>
        renderLine(line)
          .flat()
          .map((part) => part.textContent ?? part)
          .join(""),
      )
      .join("\n");
  const sql = inlineParams(task.isArchived ? ARCHIVED_TASK_QUERY : TASK_QUERY, [namespaceName, id]),
    canChange = hasRole("produce") && !task.isArchived;
  return {
    title: `${taskName} …${id.slice(-7)}`,
    refreshInterval_s: task.isArchived ? 0 : open ? 2 : 10,
    nodes: [
      viewHeader(
        crumbs,
        sqlLink(sql),
        h(
          "button",
          {
            type: "button",
            class: "button",
            onclick: () => copy(`${text}\n${new URL(toTask(namespaceName, id), location.href)}`),
          },
          "Copy explanation",
        ),
      ),
      h(
        "div",
        { class: "call" },
        h("h1", {}, taskName),
        taskArguments && h("code", {}, taskArguments),
        row.problem && h("p", { class: "muted" }, row.problem),
      ),
      h(
        "section",
        { class: "panel explanation" },
        stateIcon(variant),
        h(
          "div",
          {},
          h("h2", {}, title),
          details.map((line) => h("p", {}, line)),
          h(
            "div",
            { class: "actions" },
            canChange && [
              task.state === "scheduled" && [
                actionButton("Run now", runNow, "main"),
                actionButton("Reschedule", () => {
                  const form = displayed(rescheduleForm);
                  form.hidden = !form.hidden;
                  form.hidden || form.elements.at.focus();
                }),
                actionButton("Edit", edit),
              ],
              ["dead", "expired", "canceled"].includes(task.state) && actionButton("Redrive", redrive, "main"),
              task.state === "done" && actionButton("Send again", sendAgain),
              open ? actionButton("Cancel", cancel, "danger") : actionButton("Delete", remove, "danger"),
            ],
          ),
          canChange && task.state === "scheduled" && rescheduleForm,
        ),
      ),
      h("div", { class: "stack spaced" }, relatedPanel(task)),
      h(
        "div",
        { class: "columns task" },
        h(
          "div",
          { class: "stack" },
          task.steps?.length > 0 && stepsPanel(task),
          task.failures?.length > 0 && failuresPanel(task),
          task.isArchived
            ? panel("History", "", placeholder("The archive does not store a task's events."))
            : panel("History", `${zoneName()}, newest first`, renderHistory(task)),
          otherChangesPanel(namespaceName, task),
        ),
        h(
          "div",
          { class: "stack" },
          panel(
            "Metadata",
            "",
            pairs.length
              ? h(
                  "dl",
                  { class: "facts wide" },
                  pairs.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value, others(exactTerm(value, name)))]),
                )
              : h("p", { class: "facts muted" }, "none"),
          ),
          panel(
            [
              "Payload",
              payload &&
                h(
                  "button",
                  {
                    type: "button",
                    class: "button quiet",
                    onclick: () => copy(editable ?? hexDump(decodeBytes(task.payload))),
                  },
                  "Copy",
                ),
            ],
            payload && kind,
            payload
              ? h(
                  "pre",
                  { class: "payload", tabindex: 0 },
                  payload.slice(0, MAX_PAYLOAD_CHARS),
                  payload.length > MAX_PAYLOAD_CHARS &&
                    `\n... ${formatCount(payload.length - MAX_PAYLOAD_CHARS)} more characters. Use Copy to get the full payload.`,
                )
              : placeholder("Empty"),
          ),
          panel(
            "Task",
            "",
            h(
              "dl",
              { class: "facts" },
              fact("Due", parseTimestamp(task.deliverAt)),
              fact("Created", parseTimestamp(task.createdAt)),
              fact("Expires", parseTimestamp(task.expireAt)),
              fact("Finished", parseTimestamp(task.finishedAt)),
              ...Object.entries(ORIGIN_LABELS).map(
                ([name, label]) => task[name] && [h("dt", {}, label), h("dd", {}, task[name])],
              ),
              ...listOptions(task).map(([label, value, isSearchable]) =>
                isSearchable ? searchableFact(label, value) : [h("dt", {}, label), h("dd", {}, value)],
              ),
              task.batchResult && [
                h("dt", {}, "Batch result"),
                h(
                  "dd",
                  {},
                  ["done", "dead", "canceled", "expired"]
                    .map((state) => `${task.batchResult[state] ?? 0} ${state}`)
                    .join(", "),
                ),
              ],
              task.progress && [h("dt", {}, "Progress"), h("dd", { class: "mono" }, task.progress)],
              task.result && [
                h("dt", {}, "Result"),
                h("dd", { class: "mono" }, formatPayload({ payload: task.result }).payload),
              ],
              task.requestId && [h("dt", {}, "Request ID"), h("dd", { class: "mono" }, task.requestId)],
              h("dt", {}, "ID"),
              h("dd", { class: "mono" }, id),
            ),
          ),
        ),
      ),
    ],
  };
}
