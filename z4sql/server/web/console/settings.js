// The forms that change a namespace or a limit key. Each saves only the fields that the user has edited.

import { LONG_TIMEOUT_MS, call, decodeText, queryRows } from "./api.js";
import { UNCHANGED, confirmChange, h, muted, reasonField, showDialog } from "./dom.js";
import { matchNamespaces } from "./selection.js";
import { escapeLike } from "./terms.js";
import { plural } from "./times.js";

const MAX_LISTED = 1000;

// Each entry is [field, label, hint]. Optional settings have a fourth element, the value that removes the limit.
// The server parses the settings for which that value is a string. If it is false, the setting is a checkbox.
const SETTINGS = [
  ["maxAttempts", "Max attempts", "before a task is marked dead"],
  ["ackDeadlineSeconds", "Lease duration", "seconds; a worker can override it"],
  ["attemptTimeoutMs", "Attempt timeout", "milliseconds; 0 means no timeout"],
  ["maxSnoozes", "Max snoozes", "before each snooze counts as an attempt"],
  ["minBackoffMs", "Min backoff", "milliseconds before the first retry"],
  ["backoffMultiplier", "Backoff multiplier", "applied after each retry"],
  ["maxBackoffMs", "Max backoff", "milliseconds"],
  ["retentionSeconds", "Retention", "seconds; 0 deletes finished tasks immediately"],
  ["deadRetentionSeconds", "Dead retention", "seconds; until it is set, 14 days or the retention, whichever is longer"],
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

  const type = unsetValue === "" ? "text" : "number";
  const value = values[field] ?? "";
  const none = field.startsWith("burst") ? "none" : "no limit";
  if (isInherited(values, field))
    return h("input", { name: field, type, step: "any", placeholder: value === "" ? none : value });
  return h("input", { name: field, type, step: "any", required: unsetValue === undefined, placeholder: none, value });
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

// Return the request fields for the inputs of a dialog that differ from their initial values.
function readEdits(dialog, fields) {
  const edits = {};
  for (const [field, , , unsetValue] of fields) {
    const { value, defaultValue, checked, defaultChecked } = dialog.querySelector("form").elements[field];
    const text = value.trim();
    const isCheckbox = unsetValue === false;
    if (isCheckbox ? checked === defaultChecked : text === defaultValue) continue;

    if (isCheckbox) edits[field] = checked;
    else if (text === "") edits[field] = unsetValue;
    else edits[field] = unsetValue === "" ? text : Number(text);
  }
  return edits;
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

// A change would create a namespace that has been deleted, whereas this call fails.
const fetchSettings = (namespace) => call("Admin/GetNamespace", { namespace, linearizable: true });
const isPattern = (name) => name.endsWith("*");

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

// Show a form for `fields`. `fetchValues` reads their values, and `send` changes some of them.
async function edit({ title, fields, fetchValues, send, canUndo = true, loadBody }) {
  const address = location.hash;
  const body = await loadBody(await fetchValues());
  // During the requests, the user may have opened another view or dialog.
  if (location.hash !== address || document.querySelector("dialog[open]")) return null;

  const run = async (form, dialog) => {
    const edits = readEdits(dialog, fields);
    if (!Object.keys(edits).length) return UNCHANGED;

    const reversal = reverseEdits(fields, edits, await fetchValues());
    await send({ ...edits, reason: form.get("reason") });
    return { undo: canUndo && reversal ? () => fetchValues().then(() => send(reversal)) : undefined };
  };
  return showDialog({ title, submitLabel: "Save", body: [body, reasonField()], run });
}

export const editSettings = (namespace) =>
  edit({
    title: `Settings for ${namespace}`,
    fields: SETTINGS,
    fetchValues: () => fetchSettings(namespace),
    send: (changes) => call("Admin/UpdateNamespace", { namespace, ...changes }),
    canUndo: !isPattern(namespace),
    loadBody: async (values) => [
      await describeMatches(namespace),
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
    await send({ paused }, reason);
    return { undo: isPattern(namespace) ? undefined : () => fetchSettings(namespace).then(() => send(before)) };
  };

  const verb = paused ? "Pause" : "Resume";
  const effect = paused ? "Its tasks are not delivered until you resume it." : "Its tasks are delivered again.";
  const confirm = async () =>
    confirmChange(`${verb} ${namespace}?`, effect, `${verb} the namespace`, change, await describeMatches(namespace));
  const needsConfirmation = paused || isPattern(namespace);
  return runAction(
    needsConfirmation ? confirm : change,
    paused ? "Namespace paused: its tasks will not be delivered" : "Resumed",
  );
}
