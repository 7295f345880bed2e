// The task view, which explains a task's status and shows its history, data and available actions.

import { ARCHIVED_TASK_QUERY, fetchArchivedTask } from "./archive.js";
import { changesPanel } from "./changes.js";
import { timeline } from "./charts.js";
import {
  MAX_REASON_CHARS,
  UNCHANGED,
  showDialog,
  actionButton,
  button,
  confirmChange,
  fact,
  h,
  link,
  readText,
  textField,
  stateIcon,
  panel,
  placeholder,
  reasonField,
  sqlLink,
  viewHeader,
} from "./dom.js";
import { failureOutput } from "./errors.js";
import { encodeListItem, toError, toNamespace, toTask, toTasks } from "./links.js";
import { TASK_COLUMNS, encodeBase64, decodeBytes, call, fetchExplanation, inlineParams, queryRows } from "./api.js";
import { missingTaskView } from "./missing.js";
import { displayed } from "./patch.js";
import { relatedPanel } from "./related.js";
import { formatPayload, hexDump, isJson } from "./payloads.js";
import { TaskSelection } from "./selection.js";
import { isId, metadataTerm, quote } from "./terms.js";
import {
  describeInvalidTime,
  formatZoned,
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

const LATEST = Date.UTC(9999, 11, 31);
const TASK_QUERY = `SELECT task_name, arguments, ${TASK_COLUMNS}\nFROM tasks WHERE namespace = ? AND id = ?`;
// The changes that can affect a task but are not among its events. An outage belongs to no namespace.
// With separate conditions, the server reads only these kinds, and no other namespace.
const OTHER_CHANGES = [
  "namespace = ? AND kind IN ('skipped', 'replaced') AND task_id = ?",
  "namespace = ? AND kind IN ('paused', 'resumed', 'limit_changed', 'settings_changed', 'overdue', 'caught_up') AND at BETWEEN ? AND ?",
  "kind = 'outage' AND at BETWEEN ? AND ?",
];

function otherChangesPanel(namespace, { id, createdAt, finishedAt }) {
  const life = [parseTimestamp(createdAt), parseTimestamp(finishedAt) || LATEST].map(toSqlTimestamp);
  const params = [namespace, id, namespace, ...life, ...life];
  return changesPanel("Other changes during this task's life", OTHER_CHANGES, params);
}

// A task ID, a fingerprint or a command. The group makes `split` keep it: "after ID of" becomes ["after ", ID, " of"].
const MARKED_PART = /(\b[0-9A-HJKMNP-TV-Z]{26}\b|\b[0-9a-f]{16}\b|`z4t [^`]*`)/;
// The command in a remedy that the button Redrive replaces.
const REDRIVE_COMMAND = /run `z4t \w+ redrive .*`/;
// The namespace that follows a task ID in an explanation: " of 'shop.mail'" or " of shop.mail, which".
const NAMESPACE_AFTER_ID = /^ of (?:'([^']+)'|(.+?), which)/;
const MAX_PAYLOAD_CHARS = 65_536;
const LATE_MS = 1000;

// The icon of each kind of event, and a function that describes the event.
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
  rescheduled: ["scheduled", (e) => `Rescheduled to ${formatTime(parseTimestamp(e.detail))}`],
  run_now: ["scheduled", () => "Set to run immediately"],
  updated: ["created", () => "Edited"],
  redriven: ["failing", () => "Redriven: scheduled again, attempt count reset"],
};
const ERROR_EVENTS = ["nacked", "dead", "snoozed"];
// The icon and the description of each kind of event that ends an attempt.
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
  ...["afterBatchSize", "isFailing", "firstLatenessMs", ...Object.keys(ORIGIN_LABELS)],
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
    const at = parseTimestamp(event.at);
    const previous = entries.at(-1);
    const reason = ERROR_EVENTS.includes(event.kind) ? event.detail : "";

    // An entry has an `owner` for as long as its attempt has no outcome.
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
      const [variant, describe] = EVENTS[event.kind] ?? ["created", () => event.kind];
      let text = describe(event);
      if (event.user) text += ` by ${event.user}`;
      if (event.reason) text += `: ${event.reason}`;
      entries.push({
        at,
        variant,
        text,
        errorText: reason,
        owner: event.kind === "leased" ? event.detail : null,
      });
    }
  }
  return entries;
}

function renderHistory(task) {
  const due = parseTimestamp(task.nextAttemptAt ?? task.deliverAt);
  const entries = historyEntries(task.events.filter((event) => !isRetryStep(event)));

  // The server retains only the first event and the most recent ones.
  const [firstEvent, secondEvent] = task.events;
  const gap = { variant: "created", text: "Older events were discarded" };
  if (firstEvent?.kind !== "created") entries.unshift(gap);
  else if (secondEvent?.attempt > 1) entries.splice(1, 0, gap);

  if (task.state === "scheduled" && due > Date.now()) {
    entries.push({
      at: due,
      variant: "scheduled",
      text: task.attempts ? `Attempt ${task.attempts + 1} scheduled` : "Due",
      isUpcoming: true,
      duration: formatRelative(due),
    });
  }

  const marks = entries.filter(({ at, variant }) => at && variant !== "created");
  const times = marks.map(({ at }) => at);
  const chart =
    marks.length > 1 &&
    timeline(marks, Math.min(...times), Math.max(...times, task.state === "scheduled" ? Date.now() : 0));

  // The list starts with the newest entry, and does not repeat the error of the entry above.
  let newerError = "";
  const items = entries.reverse().map(({ at, variant, text, errorText, duration, isUpcoming }) => {
    const isSameError = errorText && errorText === newerError;
    newerError = errorText || newerError;

    const dateAndTime = at ? formatTime(at).split(" ") : [];
    return h(
      "li",
      { "data-key": isUpcoming ? "upcoming" : at, class: isUpcoming && "upcoming" },
      h(
        "time",
        { title: at && formatUtcAndLocal(at) },
        dateAndTime.map((part) => h("span", {}, part)),
      ),
      h("span", { class: "at" }, stateIcon(variant)),
      h(
        "span",
        {},
        text,
        isSameError && h("span", { class: "muted" }, ", same error"),
        errorText && !isSameError && h("span", { class: "error-text" }, errorText),
      ),
      h("span", { class: "duration" }, duration ?? ""),
    );
  });
  return [chart, h("ol", { class: "history" }, items)];
}

// Render the distinct failures of a task, starting with the first. Each links to the other tasks with the same cause.
function failuresPanel({ namespace, failures }) {
  const item = (failure) => {
    const { fingerprint, error, worker, lastWorker, occurrences, firstAttempt, firstAt, lastAt } = failure;
    const where = (at, name) => `at ${formatTime(parseTimestamp(at))}${name ? ` on ${name}` : ""}`;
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
        h("a", { href: toError(fingerprint, { ns: encodeListItem(namespace) }) }, "Tasks with this error"),
      ),
      failureOutput(failure, false),
    );
  };

  return panel("Failures", "one entry for each cause, oldest first", failures.map(item));
}

// Render the stored steps of a task, and where an unfinished or dead task has stopped.
function stepsPanel({ steps, state, lastError, lastAttemptAt, lastRetry }) {
  const time = (at) => formatTime(parseTimestamp(at));
  const last = steps.at(-1);
  const isAsleep = last.wakeAt && parseTimestamp(lastAttemptAt ?? lastRetry) <= parseTimestamp(last.finishedAt);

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

const ICON_BY_STATE = { leased: "leased", done: "done", dead: "dead", expired: "expired", canceled: "canceled" };

function chooseIcon(task, { is_failing }, due, now) {
  if (ICON_BY_STATE[task.state]) return ICON_BY_STATE[task.state];
  if (due < now - LATE_MS) return "late";
  return is_failing ? "failing" : "scheduled";
}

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

  const pairs = h("div", { class: "box" });
  const content = h("div", {});
  // The version of the task on which the edit is based.
  let base = task;
  // This is false if the payload is binary.
  let payloadField;

  const show = (metadata, payload) => {
    pairs.replaceChildren(...Object.entries(metadata).sort().map(pair));
    payloadField =
      payload !== null && textField(payload, "payload", { rows: 8, spellcheck: "false", "aria-label": "Payload" });
    content.replaceChildren(payloadField || h("p", {}, "The payload is binary and cannot be edited here."));
  };

  const readMetadata = () => {
    const texts = (name) => [...pairs.querySelectorAll(`[name=${name}]`)].map(readText);
    const values = texts("value");
    const names = texts("name");
    const duplicate = names.toSorted().find((name, at, sorted) => name === sorted[at + 1]);
    if (duplicate !== undefined) throw new Error(`Duplicate metadata key: ${duplicate || "(empty)"}.`);
    return Object.fromEntries(names.map((name, at) => [name, values[at]]));
  };

  // Do a three-way merge with the `latest` version, and return the names of the fields that another user changed.
  const merge = (latest) => {
    const old = base.metadata ?? {};
    const local = readMetadata();
    const remote = latest.metadata ?? {};
    const allNames = new Set([...Object.keys(old), ...Object.keys(remote)]);
    const changed = [...allNames].filter((name) => old[name] !== remote[name]);
    for (const name of changed) {
      const isEdited = local[name] !== old[name];
      if (isEdited) continue;
      if (name in remote) local[name] = remote[name];
      else delete local[name];
    }

    const isPayloadEdited = payloadField && readText(payloadField) !== formatPayload(base).editable;
    const payload = isPayloadEdited ? readText(payloadField) : formatPayload(latest).editable;
    if ((base.payload ?? "") !== (latest.payload ?? "")) changed.push("the payload");

    base = latest;
    if (changed.length) show(local, payload);
    return changed;
  };

  const run = async (form) => {
    const basePayload = formatPayload(base).editable;
    const payload = payloadField ? readText(payloadField) : basePayload;
    const metadata = readMetadata();
    const serialize = (object) => JSON.stringify(Object.entries(object).sort());

    const update = {};
    if (serialize(metadata) !== serialize(base.metadata ?? {})) update.metadata = { pairs: metadata };
    if (payload !== basePayload) update.payload = encodeBase64(payload);
    if (!Object.keys(update).length) return UNCHANGED;
    if (isJson(basePayload) && !isJson(payload))
      throw new Error("The payload is no longer valid JSON, so a worker could not read it.");

    try {
      return await save(update, base, form.get("reason"));
    } catch (error) {
      if (error.reason !== "WRONG_ETAG") throw error;
    }

    const changed = merge(await reload());
    if (!changed.length) return run(form);
    throw new Error(
      `Another user changed ${changed.join(", ")} while you were editing. The fields that you did not edit have been updated. Review them and save again.`,
    );
  };

  show(task.metadata ?? {}, formatPayload(task).editable);
  return showDialog({
    title: "Edit this task",
    submitLabel: "Save",
    body: [
      h("h2", {}, "Metadata"),
      pairs,
      button(
        "Add a key",
        () =>
          pairs
            .appendChild(pair(["", ""]))
            .querySelector("input")
            ?.focus(),
        "quiet",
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
  ];
  if (task.lastError) lines.push(`Last error: ${task.lastError}`);
  return [task, { lines, error: task.lastError }];
}

const fetchTask = (namespace, id) => call("Collection/GetTask", { namespace, taskId: id });
const isUnfinished = ({ state }) => state === "scheduled" || state === "leased";

// Render the form for a new due time, which is hidden until the user clicks Reschedule.
function createRescheduleForm(task, due, now, sendChange, runAction) {
  const onSubmit = (event) => {
    event.preventDefault();
    const form = event.target;
    const { at: input, reason } = Object.fromEntries(new FormData(form));
    const at = parseTimeInput(input);

    const reschedule = async () => {
      if (input === form.elements.at.defaultValue) {
        form.reset();
        return UNCHANGED;
      }
      if (at === null) throw new Error(describeInvalidTime(input));
      if (at < Date.now())
        throw new Error(`${formatZoned(at)} is in the past. Use Run now to deliver the task immediately.`);

      form.hidden = true;
      try {
        // The form can be submitted again before the next refresh, which would repeat the request ID.
        const { task: after } = await sendChange({ reschedule: new Date(at).toISOString(), reason, requestId: "" });
        if (form.hidden) form.reset();

        // A reschedule sets both the due time and that of the next attempt, so it cannot restore two different ones.
        const canUndo = !task.attempts && parseTimestamp(task.deliverAt) === due;
        return { undo: canUndo ? () => sendChange({ reschedule: task.deliverAt }, after.etag) : undefined };
      } catch (error) {
        form.hidden = false;
        throw error;
      }
    };
    runAction(reschedule, `Due at ${formatZoned(at ?? now)}`);
  };

  const initial_ms = Math.floor(Math.max(due, now) / 1000) * 1000;
  return h(
    "form",
    {
      class: "reschedule",
      hidden: true,
      onreset: ({ target }) => {
        target.hidden = true;
      },
      onsubmit: onSubmit,
    },
    h(
      "label",
      { class: "field" },
      `Due at (${zoneName()})`,
      h("input", { name: "at", required: true, value: toInputBound(new Date(initial_ms).toISOString()) }),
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
}

// Return the buttons for the changes that the task's state allows, and the form that one of them may open.
function createActions(namespace, id, task, due, now, runAction) {
  // Use one request ID per render, so that a double click applies the change only once.
  const requestId = crypto.randomUUID?.() ?? `${now}-${Math.random()}`;
  const sendChange = (change, etag) =>
    call("Collection/ChangeTask", {
      namespace,
      taskId: id,
      requestId: etag ? "" : `${requestId}-${Object.keys(change)[0]}`,
      etag: etag ?? "",
      ...change,
    });
  const applyChange = (change, done) => runAction(() => sendChange(change), done);
  const confirmAndApply = (title, text, submitLabel, change, done) =>
    runAction(() => confirmChange(title, text, submitLabel, (reason) => sendChange({ ...change, reason })), done);

  const runNow = () => {
    // Only a first attempt that is not yet due needs a confirmation.
    if (due <= now || task.attempts) return applyChange({ runNow: {} }, "Due now");
    return confirmAndApply(
      "Deliver now?",
      `This task is due ${formatRelative(due)}, at ${formatZoned(due)}.`,
      "Deliver now",
      { runNow: {} },
      "Due now",
    );
  };

  const cancel = () =>
    confirmAndApply(
      "Cancel this task?",
      `${task.state === "leased" ? "A running attempt may finish. " : ""}The task will not be delivered${task.attempts ? " again" : ""}. You can redrive it later to undo this.`,
      "Cancel the task",
      { cancel: {} },
      "Canceled",
    );

  const redrive = () =>
    confirmAndApply(
      "Redrive this task?",
      `The task ${task.state === "dead" ? "becomes due immediately" : "is delivered when it is due"}, and its attempt count is reset.${parseTimestamp(task.expireAt) < now ? " Its deadline has passed, and is removed." : ""}`,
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
            location.hash = toTasks({ ns: encodeListItem(namespace) });
          },
        ),
      "Deleted",
    );

  const showEditor = async () => {
    // The displayed task can be stale, because the refresh after a change may still be in flight.
    const address = location.hash;
    const current = await fetchTask(namespace, id);
    if (location.hash !== address || document.querySelector("dialog[open]")) return null;

    const save = async (update, previous, reason) => {
      const response = await sendChange({ update, reason }, previous.etag);
      return { ...response, former: previous };
    };
    return showEditDialog(current, save, () => fetchTask(namespace, id));
  };
  const undoEdit = ({ task: after, former }) => {
    const { metadata = {}, payload = "" } = former;
    return sendChange({ update: { metadata: { pairs: metadata }, payload } }, after.etag);
  };
  const edit = () => runAction(showEditor, "Saved", undoEdit);

  const createCopy = async () => {
    const { metadata = {}, payload = "", priority, group, limitKey } = task;
    const response = await call("Collection/CreateTask", {
      namespace,
      metadata,
      payload,
      priority,
      group,
      limitKey,
      requestId,
    });
    location.hash = toTask(namespace, response.task.id);
  };
  const confirmCopy = () =>
    showDialog({
      title: "Send this task again?",
      body: h("p", {}, "A copy of this task runs immediately, and repeats its effects."),
      submitLabel: "Send a copy",
      run: createCopy,
    });
  const sendAgain = () => runAction(confirmCopy, "Created a copy of the task");

  const rescheduleForm = task.state === "scheduled" && createRescheduleForm(task, due, now, sendChange, runAction);
  const toggleRescheduleForm = () => {
    const form = displayed(rescheduleForm);
    form.hidden = !form.hidden;
    if (!form.hidden) form.elements.at.focus();
  };

  const buttons = [];
  if (task.state === "scheduled") {
    buttons.push(actionButton("Run now", runNow, "main"));
    buttons.push(actionButton("Reschedule", toggleRescheduleForm));
    buttons.push(actionButton("Edit", edit));
  }
  if (["dead", "expired", "canceled"].includes(task.state)) buttons.push(actionButton("Redrive", redrive, "main"));
  if (task.state === "done") buttons.push(actionButton("Send again", sendAgain));
  if (isUnfinished(task)) buttons.push(actionButton("Cancel", cancel, "danger"));
  else buttons.push(actionButton("Delete", remove, "danger"));
  return { buttons, rescheduleForm };
}

// Render each line of an explanation as a list of strings and elements. The IDs of other tasks and the fingerprint
// become links, and commands become code. The task's last `error` is displayed verbatim.
function renderExplanation({ namespace, id, errorFingerprint }, lines, error) {
  const linkIds = (text) =>
    text.split(MARKED_PART).map((part, index, parts) => {
      if (part === errorFingerprint && part) return link(part, toError(part, { ns: encodeListItem(namespace) }));
      if (part.startsWith("`z4t ")) return h("code", {}, part.slice(1, -1));
      if (!isId(part) || part === id) return part;
      const [, quoted, plain] = NAMESPACE_AFTER_ID.exec(parts[index + 1]) ?? [];
      return link(part, toTask(quoted ?? plain ?? namespace, part));
    });

  const errorLine = error ? lines.find((line) => line.endsWith(error)) : undefined;
  return lines.map((line) => {
    if (line !== errorLine) return linkIds(localizeTimestamps(line));

    const beforeError = line.slice(0, -error.length);
    return [...linkIds(localizeTimestamps(beforeError)), h("code", {}, error)];
  });
}

const findMatchingLink = (namespace, q) =>
  link("find matching", TaskSelection.inNamespace(namespace, { q }).href, "more");

function metadataPanel(namespace, task) {
  const pairs = Object.entries(task.metadata ?? {}).sort();
  if (!pairs.length) return panel("Metadata", "", h("p", { class: "facts muted" }, "none"));

  const facts = pairs.map(([name, value]) => [
    h("dt", {}, name),
    h("dd", {}, value, findMatchingLink(namespace, metadataTerm(name, value))),
  ]);
  return panel("Metadata", "", h("dl", { class: "facts wide" }, facts));
}

function payloadPanel(task, copy) {
  const { kind, payload, editable } = formatPayload(task);
  if (!payload) return panel("Payload", "", placeholder("Empty"));

  const copyPayload = () => copy(editable ?? hexDump(decodeBytes(task.payload)));
  const copyButton = button("Copy", copyPayload, "quiet");
  const content = h(
    "pre",
    { class: "payload", tabindex: 0 },
    payload.slice(0, MAX_PAYLOAD_CHARS),
    payload.length > MAX_PAYLOAD_CHARS &&
      `\n... ${formatCount(payload.length - MAX_PAYLOAD_CHARS)} more characters. Use Copy to get the full payload.`,
  );
  return panel(["Payload", copyButton], kind, content);
}

// Render the times, the origin, the options and the outcome of a task. A fact that the task lacks is omitted.
function factsPanel(namespace, id, task) {
  const monoFact = (name, value) => [h("dt", {}, name), h("dd", { class: "mono" }, value)];
  const timeFact = (name, text) => {
    const at = parseTimestamp(text);
    if (at === 0) return null;
    return [
      h("dt", {}, name),
      h("dd", { title: formatUtcAndLocal(at) }, formatDateTime(at), h("span", { class: "muted" }, formatRelative(at))),
    ];
  };

  const facts = [
    timeFact("Due", task.deliverAt),
    timeFact("Created", task.createdAt),
    timeFact("Expires", task.expireAt),
    timeFact("Finished", task.finishedAt),
  ];
  for (const [name, label] of Object.entries(ORIGIN_LABELS)) {
    if (task[name]) facts.push(fact(label, task[name]));
  }
  for (const [label, value, isSearchable] of listOptions(task)) {
    facts.push(fact(label, value, isSearchable && findMatchingLink(namespace, quote(value))));
  }

  if (task.batchResult) {
    const counts = ["done", "dead", "canceled", "expired"].map((state) => `${task.batchResult[state] ?? 0} ${state}`);
    facts.push(fact("Batch result", counts.join(", ")));
  }
  if (task.progress) facts.push(monoFact("Progress", task.progress));
  if (task.result) facts.push(monoFact("Result", formatPayload({ payload: task.result }).payload));
  if (task.requestId) facts.push(monoFact("Request ID", task.requestId));
  facts.push(monoFact("ID", id));

  return panel("Task", zoneName(), h("dl", { class: "facts" }, facts));
}

// An archived task never changes, so its view is not refreshed.
function chooseRefreshInterval_s(task) {
  if (task.isArchived) return 0;
  return isUnfinished(task) ? 2 : 10;
}

export async function taskView({ names: [namespace, id] }, { hasRole, runAction, copy }) {
  // SQL computes the name and the arguments. The rest of the view does not depend on them.
  const computed = queryRows("SELECT task_name, arguments FROM tasks WHERE namespace = ? AND id = ?", [
    namespace,
    id.toUpperCase(),
  ]).catch(({ message }) => [{ problem: `The arguments are not available: ${message}` }]);

  const orNull = (error) => (error.status === 404 ? null : Promise.reject(error));
  const [live, liveExplanation] = await Promise.all([
    fetchTask(namespace, id).catch(orNull),
    fetchExplanation(namespace, id),
  ]);
  const [task, explanation] = live ? [live, liveExplanation] : await fallBackToArchive(namespace, id, liveExplanation);
  const canChange = hasRole("produce") && !task?.isArchived;
  const remedy = canChange ? explanation.remedy?.replace(REDRIVE_COMMAND, "click Redrive.") : explanation.remedy;
  const lines = remedy ? [...explanation.lines, remedy] : explanation.lines;

  const crumbs = h(
    "div",
    { class: "crumbs" },
    h("a", { href: toTasks() }, "Tasks"),
    " / ",
    h("a", { href: toNamespace(namespace) }, namespace),
    " / ",
    h("span", { class: "mono" }, id),
  );
  if (!task) return missingTaskView(crumbs, namespace, id, lines);

  const [row = {}] = await computed;
  const taskName = task.taskName ?? row.task_name ?? task.metadata?.task ?? namespace;
  const taskArguments = task.arguments ?? row.arguments;
  const sql = inlineParams(task.isArchived ? ARCHIVED_TASK_QUERY : TASK_QUERY, [namespace, id]);

  const now = Date.now();
  const due = parseTimestamp(task.nextAttemptAt ?? task.deliverAt);
  const actions = canChange ? createActions(namespace, id, task, due, now, runAction) : null;

  const renderedLines = renderExplanation(task, lines, explanation.error);
  const [title, ...details] = renderedLines;
  const toPlainText = (parts) => parts.map((part) => part.textContent ?? part).join("");
  const text = renderedLines.map(toPlainText).join("\n");
  const copyExplanation = () => copy(`${text}\n${new URL(toTask(namespace, id), location.href)}`);

  return {
    title: `${taskName} …${id.slice(-7)}`,
    refreshInterval_s: chooseRefreshInterval_s(task),
    nodes: [
      viewHeader(crumbs, sqlLink(sql), button("Copy explanation", copyExplanation)),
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
        stateIcon(chooseIcon(task, explanation, due, now)),
        h(
          "div",
          {},
          h("h2", {}, title),
          details.map((line) => h("p", {}, line)),
          h("div", { class: "actions" }, actions?.buttons),
          actions?.rescheduleForm,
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
          otherChangesPanel(namespace, task),
        ),
        h(
          "div",
          { class: "stack" },
          metadataPanel(namespace, task),
          payloadPanel(task, copy),
          factsPanel(namespace, id, task),
        ),
      ),
    ],
  };
}
