// The forms that change a namespace or a limit key. Each saves only the fields that the user has edited.

import { LONG_TIMEOUT_MS, call, decodeText, queryRows } from "./api.js";
import { UNCHANGED, confirmChange, h, muted, reasonField, showDialog } from "./dom.js";
import { matchNamespaces } from "./selection.js";
import { escapeLike } from "./terms.js";
import { formatExactDuration, parseDuration, plural } from "./times.js";
import { undoUnlessChanged } from "./undo.js";

const MAX_LISTED = 1000;

// Each entry is [field, label, hint]. Optional settings have a fourth element, the value that removes the limit.
// The server parses the settings for which that value is a string. If it is false, the setting is a checkbox.
const SETTINGS = [
  ["maxAttempts", "Max attempts", "before a task is marked dead"],
  ["ackDeadlineSeconds", "Lease duration", "such as 30s; a worker can override it"],
  ["attemptTimeoutMs", "Attempt timeout", "such as 5min; 0 means no timeout"],
  ["maxSnoozes", "Max snoozes", "before each snooze counts as an attempt"],
  ["minBackoffMs", "Min backoff", "before the first retry, such as 500ms"],
  ["backoffMultiplier", "Backoff multiplier", "applied after each retry"],
  ["maxBackoffMs", "Max backoff", "such as 1h"],
  ["retentionSeconds", "Retention", "such as 7d; 0 deletes finished tasks immediately"],
  ["deadRetentionSeconds", "Dead retention", "until it is set, 14 days or the retention, whichever is longer"],
  ["maxConcurrency", "Max concurrency", "running tasks; 0 pauses delivery", -1],
  ["rateLimitText", "Rate limit", "such as 100 per minute", ""],
  ["burst", "Burst", "tasks that may start together", 0],
  ["maxConcurrencyPerKey", "Max concurrency per key", "running tasks per limit key", -1],
  ["rateLimitPerKeyText", "Rate limit per key", "such as 100 per minute", ""],
  ["burstPerKey", "Burst per key", "tasks of a limit key that may start together", 0],
  ["onDead", "On dead", "each dead task creates a task in NAME.on_dead", false],
];
const KEY_LIMITS = [
  ["maxConcurrency", "Max concurrency", "running tasks; 0 pauses the key", -1],
  ["rateLimitText", "Rate limit", "such as 100 per minute", ""],
  ["burst", "Burst", "tasks that may start together", 0],
];

// The settings that delete tasks if they are shortened, and the tasks that each one covers.
const RETENTIONS = {
  retentionSeconds: "tasks, except dead ones, that finished",
  deadRetentionSeconds: "tasks that died",
};

// Return the milliseconds in the unit of a duration's field, or undefined for any other field.
const unitOf = (field) => ({ Ms: 1, Seconds: 1000 })[/(Ms|Seconds)$/.exec(field)?.[0]];
const toSnakeCase = (field) => field.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
const isInherited = (values, field) => values.inherited.includes(toSnakeCase(field).replace(/_text$/, ""));

// Resolve to the options of `@app.task` that starting workers apply to a namespace, or to any that matches a pattern.
// This is `read_declared` of z4sql/app/policies.py.
async function fetchDeclared(pattern) {
  const prefix = pattern.replace(/\*$/, "");
  const matches = (name) => name === pattern || (prefix !== pattern && name.startsWith(prefix));
  const sql = "SELECT DISTINCT SUBSTRING_INDEX(name, '.', 1) AS app FROM namespaces WHERE name LIKE ?";
  const declared = new Set();
  if (!/[.*]/.test(pattern)) return declared;

  const apps = prefix.includes(".")
    ? [{ app: prefix.split(".")[0] }]
    : await queryRows(sql, [`${escapeLike(prefix)}%.%`], { timeout_ms: LONG_TIMEOUT_MS });

  for (const { app } of apps) {
    const { keys } = await call("KeyValue/ListKeys", { prefix: `${app}.declarations/applied`, stale: true });
    const { options = {}, functions } = JSON.parse(decodeText(keys[0]?.value ?? "") || "{}");
    for (const name of Object.keys(options).filter(matches)) {
      for (const [option, [generation]] of Object.entries(options[name])) {
        if (functions[generation].includes(name)) declared.add(option);
      }
    }
  }
  return declared;
}

// Convert a field to its option of `@app.task`: "minBackoffMs" is "min_backoff", and "attemptTimeoutMs" is "timeout".
const toOption = (field) => toSnakeCase(field).replace(/^attempt_|_(ms|seconds|text)$/g, "");

// An inherited value is only the placeholder of an empty field.
function settingInput(field, values, unsetValue) {
  if (unsetValue === false) return h("input", { name: field, type: "checkbox", checked: values[field] });

  const unit_ms = unitOf(field);
  const isKnown = values[field] !== undefined;
  const value = unit_ms && isKnown ? formatExactDuration(values[field] * unit_ms) : (values[field] ?? "");
  const input = {
    name: field,
    type: unit_ms || unsetValue === "" ? "text" : "number",
    step: "any",
    autocomplete: "off",
    oninput: ({ target }) => target.classList.add("edited"),
  };
  if (values.isAbsent) return h("input", { ...input, placeholder: "unchanged" });

  const none = field.startsWith("burst") ? "none" : "no limit";
  if (isInherited(values, field)) return h("input", { ...input, placeholder: value === "" ? none : value });
  return h("input", { ...input, required: unsetValue === undefined, placeholder: none, value });
}

const settingFields = (fields, values, declared = new Set()) =>
  h(
    "div",
    { class: "box settings" },
    fields.map(([field, title, unit, unsetValue]) =>
      h(
        "label",
        {},
        h("span", {}, title),
        settingInput(field, values, unsetValue),
        muted(isInherited(values, field) && [h("span", { class: "tag" }, "inherited"), " "], unit),
        declared.has(toOption(field)) &&
          h("span", { class: "warn" }, `The code declares ${toOption(field)}, so the next deploy will undo a change.`),
      ),
    ),
  );

function readDuration(text, title, unit_ms) {
  const duration_ms = parseDuration(text);
  if (duration_ms === null) throw new Error(`${title}: write a number with a unit, such as 7d, 12h, 5min or 30s.`);
  if (duration_ms % unit_ms) throw new Error(`${title}: must be a whole number of seconds.`);
  return duration_ms / unit_ms;
}

// Return the request fields for the inputs of a dialog that differ from their initial values. The namespaces of a
// pattern may have other values, so for a pattern, a value that was typed again counts too.
function readEdits(dialog, fields, isForPattern) {
  const edits = {};
  for (const [field, title, , unsetValue] of fields) {
    const { value, defaultValue, checked, defaultChecked, classList } = dialog.querySelector("form").elements[field];
    const text = value.trim();
    const isCheckbox = unsetValue === false;
    const isRetyped = isForPattern && text !== "" && classList.contains("edited");
    if (isCheckbox ? checked === defaultChecked : text === defaultValue && !isRetyped) continue;

    if (isCheckbox) edits[field] = checked;
    else if (text === "") edits[field] = unsetValue;
    else if (unitOf(field)) edits[field] = readDuration(text, title, unitOf(field));
    else edits[field] = unsetValue === "" ? text : Number(text);
  }
  return edits;
}

// Describe the tasks that `edits` may delete, or return an empty string. The namespaces of a pattern may have any
// retention.
function describeDeletion(edits, before, isForPattern) {
  const shortened = Object.keys(RETENTIONS).filter(
    (field) => field in edits && (isForPattern || edits[field] < before[field]),
  );
  const describe = (field) => `${RETENTIONS[field]} more than ${formatExactDuration(edits[field] * 1000)} ago`;
  return shortened.map(describe).join(", and all ");
}

// Throw unless the user has confirmed exactly this deletion. The form then gets a checkbox for it.
function requireConfirmation(deletion, form, dialog) {
  if (!deletion || form.get("deletion") === deletion) return;

  const checkbox = h("input", { type: "checkbox", name: "deletion", value: deletion });
  dialog.querySelector(".deletion")?.remove();
  dialog.querySelector(".actions").before(h("label", { class: "check deletion" }, checkbox, "Delete these tasks"));
  throw new Error(`This permanently deletes all ${deletion}. To confirm that, check the box and save again.`);
}

// Replace the names of request fields in an error with their labels, as in "max_attempts" and "maxAttempts".
function useLabels(error, fields) {
  const labels = new Map(fields.flatMap(([field, title]) => [field, toSnakeCase(field)].map((name) => [name, title])));
  error.message = error.message.replace(/\w+/g, (word) => labels.get(word) ?? labels.get(`${word}_text`) ?? word);
  throw error;
}

// Return the request fields that restore the values `before` the `edits`, or null if that is impossible.
function reverseEdits(fields, edits, before) {
  const reversal = {};
  for (const [field, , , unsetValue] of fields.filter(([name]) => name in edits)) {
    // The text of a rate is rounded, so restore its number.
    const [name, unset] = unsetValue === "" ? [field.replace(/Text$/, ""), 0] : [field, unsetValue];
    reversal[name] = isInherited(before, field) ? unset : (before[name] ?? unset);
    if (reversal[name] === undefined) return null;
  }
  return reversal;
}

export const isPattern = (name) => name.endsWith("*");

// Read the settings of a namespace. A pattern exists even before it has settings, in which case it `isAbsent`.
export const fetchNamespace = (namespace, options) =>
  call("Admin/GetNamespace", { namespace, ...options }).catch((error) => {
    if (error.status !== 404 || !isPattern(namespace)) throw error;
    return { isAbsent: true, inherited: [] };
  });

// A change would create a namespace that has been deleted, whereas this call fails.
const fetchSettings = (namespace) => fetchNamespace(namespace, { linearizable: true });

// List the namespaces that a change of `name` also changes. No single call can restore their different values.
async function describeMatches(name) {
  if (!isPattern(name)) return null;

  const sql = `SELECT name, COUNT(*) OVER () AS total FROM namespaces WHERE ${matchNamespaces("name", [name])} AND name <> ? ORDER BY name LIMIT ${MAX_LISTED}`;
  const rows = await queryRows(sql, [name], { timeout_ms: LONG_TIMEOUT_MS, consistency: "linearizable" });
  const total = rows[0]?.total ?? 0;
  const names = `${rows.map((row) => row.name).join(", ")}${total > rows.length ? ", ..." : ""}`;
  return [
    h(
      "p",
      { class: "warn" },
      `This also changes ${plural(total, "matching namespace")} and any later ones, and cannot be undone.`,
    ),
    h("p", { class: "matches", tabindex: 0 }, names),
  ];
}

// Warn about the paused namespaces of a pattern whose pause is not that of the pattern.
async function describeOwnPauses(name) {
  if (!isPattern(name)) return null;

  // A namespace that was paused already has no row for the pattern's pause. A new one inherits the pause without a row.
  const sql = `WITH pause AS (
  SELECT MAX(at) AS at FROM changes JOIN namespaces ON name = namespace WHERE namespace = ? AND kind = 'paused' AND paused)
SELECT name FROM namespaces, pause WHERE ${matchNamespaces("name", [name])} AND name <> ? AND paused
  AND (pause.at IS NULL OR created_at < pause.at AND name NOT IN (
    SELECT namespace FROM changes, pause WHERE kind = 'paused' AND changes.at >= pause.at))
ORDER BY name LIMIT ${MAX_LISTED}`;
  const rows = await queryRows(sql, [name, name], { timeout_ms: LONG_TIMEOUT_MS, consistency: "linearizable" });
  const names = rows.map((row) => row.name).join(", ");
  return h(
    "p",
    { class: "warn own-pauses" },
    `Resuming ${name} also ends every separate pause of these namespaces`,
    names ? [". Paused separately: ", h("b", {}, names)] : ".",
  );
}

// Show a form for `fields`. `fetchValues` reads their values, and `send` changes some of them and resolves to all.
async function edit({ title, fields, fetchValues, send, isForPattern = false, loadBody }) {
  const address = location.hash;
  const body = await loadBody(await fetchValues());
  // During the requests, the user may have opened another view or dialog.
  if (location.hash !== address || document.querySelector("dialog[open]")) return null;

  const run = async (form, dialog) => {
    const edits = readEdits(dialog, fields, isForPattern);
    if (!Object.keys(edits).length) return UNCHANGED;

    const before = await fetchValues();
    requireConfirmation(describeDeletion(edits, before, isForPattern), form, dialog);
    const after = await send({ ...edits, reason: form.get("reason") }).catch((error) => useLabels(error, fields));

    // Either a change of a retention or its reversal deletes tasks.
    const reversal = reverseEdits(fields, edits, before);
    if (isForPattern || !reversal || Object.keys(RETENTIONS).some((field) => field in edits)) return {};

    const read = (values) => Object.keys(reversal).map((name) => (isInherited(values, name) ? null : values[name]));
    return { undo: undoUnlessChanged(fetchValues, read, after, () => send(reversal)) };
  };
  return showDialog({ title, submitLabel: "Save", body: [body, reasonField()], run });
}

export const editSettings = (namespace) =>
  edit({
    title: `Settings for ${namespace}`,
    fields: SETTINGS,
    fetchValues: () => fetchSettings(namespace),
    send: (changes) => call("Admin/UpdateNamespace", { namespace, ...changes }),
    isForPattern: isPattern(namespace),
    loadBody: async (values) => [
      await describeMatches(namespace),
      isPattern(namespace) && h("p", {}, "To give all of them a value that is shown here, type it again."),
      await fetchDeclared(namespace).then(
        (declared) => settingFields(SETTINGS, values, declared),
        ({ message }) => [
          h("p", {}, `Cannot check which settings the application's code declares: ${message}`),
          settingFields(SETTINGS, values),
        ],
      ),
    ],
  });

export const editKeyLimits = (namespace, limitKey) =>
  edit({
    title: `Limits for ${limitKey}`,
    fields: KEY_LIMITS,
    fetchValues: async () => {
      await fetchSettings(namespace);
      return (await call("Admin/ListLimits", { namespace, limitKey, linearizable: true })).limits[0];
    },
    send: (changes) => call("Admin/SetLimit", { namespace, limitKey, ...changes }),
    loadBody: (values) => [
      h("p", {}, "An empty field inherits the namespace's per-key limit."),
      settingFields(KEY_LIMITS, values),
    ],
  });

export function setPaused(namespace, paused, runAction) {
  // The epoch means "indefinitely". It must be sent to clear the end time of a previous pause.
  const send = ({ paused: isPaused, pausedUntil = new Date(0).toISOString() }, reason) =>
    call("Admin/UpdateNamespace", { namespace, paused: isPaused, reason, ...(isPaused && { pausedUntil }) });

  const change = async (reason) => {
    const before = await fetchSettings(namespace);
    const after = await send({ paused }, reason);
    if (isPattern(namespace)) return {};

    const fetchValues = () => fetchSettings(namespace);
    const read = (values) => [values.paused, values.pausedUntil];
    return { undo: undoUnlessChanged(fetchValues, read, after, () => send(before)) };
  };

  const verb = paused ? "Pause" : "Resume";
  const effect = paused ? "Its tasks are not delivered until you resume it." : "Its tasks are delivered again.";
  const confirm = async () => {
    const details = await Promise.all([describeMatches(namespace), describeOwnPauses(namespace)]);
    return confirmChange(`${verb} ${namespace}?`, effect, `${verb} the namespace`, change, details);
  };
  const needsConfirmation = paused || isPattern(namespace);
  return runAction(
    needsConfirmation ? confirm : change,
    paused ? "Namespace paused: its tasks will not be delivered" : "Resumed",
  );
}
