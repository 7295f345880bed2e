// The key-value view, which lists keys by prefix and shows the selected key.

import {
  UNCHANGED,
  showDialog,
  actionButton,
  confirmAction,
  emptyState,
  fact,
  h,
  panel,
  readText,
  table,
  textField,
  viewHeader,
} from "./dom.js";
import { toKeys } from "./links.js";
import { call, isGranted } from "./api.js";
import { formatPayload } from "./payloads.js";
import { formatCount, plural, formatExactDuration } from "./times.js";

const CONFLICT = "KEY_CHANGED";
const PAGE_SIZE = 200;
const PREVIEW_CHARS = 160;
const MAX_VALUE_CHARS = 65_536;

// Return the prefix of the user's first pattern that matches `key`. Without a key, any pattern matches. A user who
// is restricted to some namespaces cannot list all keys.
function choosePrefix({ namespaces }, key) {
  const prefixes = namespaces.filter((name) => name.endsWith("*")).map((name) => name.slice(0, -1));
  if (prefixes.includes("")) return "";
  return prefixes.find((prefix) => key === undefined || key.startsWith(prefix)) ?? key ?? "";
}

const fetchKey = (key) =>
  call("KeyValue/GetKey", { key }).catch((error) => {
    if (error.status !== 404) throw error;
  });

// Read a page of keys. Only a pattern permits a listing, so the keys that a user may read by name are read one by one.
async function fetchPage(session, prefix, after) {
  const names = session.namespaces.filter((name) => !name.endsWith("*") && name.startsWith(prefix));
  if (isGranted(session, `${prefix}*`) || !names.length) {
    return call("KeyValue/ListKeys", { prefix, after, limit: PAGE_SIZE });
  }
  return { keys: (await Promise.all(names.sort().map(fetchKey))).filter(Boolean), more: false };
}

const showEditDialog = (entry, run) => {
  const { editable } = entry ? formatPayload({ payload: entry.value }) : { editable: "" };
  const value = textField(editable ?? "", "value", { rows: 8, spellcheck: "false", "aria-label": "Value" });

  return showDialog({
    title: entry ? `Edit ${entry.key}` : "New key",
    submitLabel: "Save",
    body: [
      !entry &&
        h("label", { class: "labeled-input" }, "Key", h("input", { name: "key", required: true, autocomplete: "off" })),
      h("label", { class: "labeled-input" }, "Value", value),
      editable === null && h("p", {}, "The current value is binary. Saving replaces it with this text."),
    ],
    run: async (form) => {
      if (editable === null && !readText(value)) throw new Error("Enter a new value to replace the binary value.");
      if (entry && readText(value) === editable) return UNCHANGED;
      return run({ key: entry?.key ?? form.get("key"), valueText: readText(value) });
    },
  });
};

function keyPanel(entry, { hasRole, runAction }) {
  const { kind, payload } = formatPayload({ payload: entry.value });
  // `base` is the version that a change replaces. Setting a key restarts its time to live, which Undo could not restore.
  let base = entry;
  const set = (request) => call("KeyValue/SetKey", { key: base.key, lease: base.lease, ttlMs: base.ttlMs, ...request });
  const undoable = (expectedVersion) => ({
    undo: Number(base.ttlMs) ? undefined : () => set({ value: base.value, expectedVersion }),
  });

  const save = async (request) => {
    try {
      return undoable((await set({ ...request, expectedVersion: base.version })).version);
    } catch (error) {
      if (error.reason !== CONFLICT) throw error;
    }
    base = await call("KeyValue/GetKey", { key: entry.key });
    const current = formatPayload({ payload: base.value }).payload.slice(0, PREVIEW_CHARS);
    throw new Error(`Another user has changed this key to: ${current}. Save again to replace that value.`);
  };
  const edit = () => runAction(() => showEditDialog(entry, save), "Saved");

  const confirmAndDelete = async () => {
    const isConfirmed = await confirmAction(
      `Delete ${entry.key}?`,
      "The key is deleted permanently, and clients that watch it are notified immediately.",
      "Delete",
    );
    if (!isConfirmed) return null;
    return call("KeyValue/DeleteKey", { key: entry.key, expectedVersion: entry.version });
  };
  const remove = () => runAction(confirmAndDelete, "Deleted");

  let expiryText = "never";
  if (entry.lease) expiryText = `when the lease ${entry.lease} expires`;
  else if (Number(entry.ttlMs)) expiryText = `${formatExactDuration(Number(entry.ttlMs))} after it was set`;

  return panel(
    entry.key,
    kind,
    h("pre", { tabindex: 0 }, payload.slice(0, MAX_VALUE_CHARS), payload.length > MAX_VALUE_CHARS && " ..."),
    h("dl", { class: "facts" }, fact("Version", formatCount(entry.version)), fact("Expires", expiryText)),
    hasRole("produce") &&
      h("div", { class: "pager" }, actionButton("Edit", edit), actionButton("Delete", remove, "danger")),
  );
}

export async function keysView({ query }, context) {
  const prefix = query.get("prefix") ?? choosePrefix(context.session, query.get("key") ?? undefined);
  const selected = query.get("key");
  const after = query.get("after") ?? "";
  const page = await fetchPage(context.session, prefix, after);

  // The selected key needs its own request only if it can exist without being on this page.
  const isListComplete = !page.more && !after && selected?.startsWith(prefix);
  let entry = page.keys.find(({ key }) => key === selected);
  if (!entry && selected && !isListComplete) entry = await fetchKey(selected);

  const add = () =>
    context.runAction(async () => {
      const created = await showEditDialog(null, async (request) => {
        await call("KeyValue/SetKey", { ...request, expectedVersion: 0 }).catch((error) => {
          throw error.reason === CONFLICT
            ? new Error(`The key ${request.key} exists already. Choose another name, or edit it.`)
            : error;
        });
        return request.key;
      });
      if (created === null) return null;

      location.hash = toKeys({ prefix: created.startsWith(prefix) ? prefix : undefined, key: created });
      return created;
    }, "Saved");

  const row = (item) => {
    const { payload } = formatPayload({ payload: item.value });
    return h(
      "tr",
      { "data-key": item.key, "aria-selected": item.key === selected && "true" },
      h(
        "td",
        { class: "mono" },
        h("a", { href: toKeys({ prefix, after: after || undefined, key: item.key }) }, item.key),
      ),
      h("td", { class: "truncated mono" }, payload.slice(0, PREVIEW_CHARS).replace(/\s+/g, " ")),
      h("td", { class: "num optional" }, formatCount(item.version)),
      h("td", { class: "optional" }, item.lease || h("span", { class: "muted" }, "–")),
    );
  };

  const list = h(
    "section",
    { class: "panel", "aria-label": "Matching keys" },
    page.keys.length
      ? table(["Key", "Value", ["Version", "num optional"], ["Lease", "optional"]], page.keys.map(row))
      : emptyState(
          prefix ? "No matching keys" : "No keys yet",
          prefix ? `No key starts with ${prefix}.` : "Applications can store shared configuration here. Try ",
          !prefix && h("code", {}, "z4t kv set greeting hello"),
        ),
    (page.keys.length > 0 || after) &&
      h(
        "div",
        { class: "pager" },
        plural(page.keys.length, "key"),
        page.more && h("a", { href: toKeys({ prefix, after: page.keys.at(-1).key }) }, "Next"),
        after && h("a", { href: toKeys({ prefix }) }, "First page"),
      ),
  );

  let content = list;
  if (selected) {
    const details = entry
      ? keyPanel(entry, context)
      : panel(selected, "", emptyState("Key not found", "The key was deleted or has expired."));
    content = h("div", { class: "columns task" }, list, details);
  }

  return {
    title: prefix ? `Keys ${prefix}` : "Keys",
    refreshInterval_s: 1,
    nodes: [
      viewHeader(h("h1", {}, "Keys"), context.hasRole("produce") && actionButton("New key", add)),
      h(
        "form",
        {
          class: "filter",
          onsubmit: (event) => {
            event.preventDefault();
            location.hash = toKeys({ prefix: new FormData(event.target).get("prefix") });
          },
        },
        h("label", { class: "field grow" }, "Prefix", h("input", { name: "prefix", value: prefix })),
        h("button", { class: "button" }, "Search"),
      ),
      content,
    ],
  };
}
