// The key-value view, which lists keys by prefix and shows the selected key.

import { asked, changing, confirmed, empty, h, panel, table } from "./dom.js";
import { toKeys } from "./links.js";
import { call } from "./peer.js";
import { field, payloadOf } from "./task.js";
import { count, plural, span } from "./times.js";

const SHOWN = 200,
  CUT = 160,
  WHOLE_MAX = 65_536;

// Default to the user's first namespace, because a user restricted to some namespaces cannot list all keys.
const ownPrefix = ({ namespaces }) => (namespaces.includes("*") ? "" : (namespaces[0] ?? "").replace(/\*$/, ""));

const writing = (found, run) => {
  const { editable } = found ? payloadOf({ payload: found.value }) : { editable: "" };
  const value = field(editable ?? "", "value", { rows: 8, spellcheck: "false", "aria-label": "Value" });
  return asked({
    title: found ? `Edit ${found.key}` : "New key",
    deed: "Save",
    body: [
      !found && h("label", { class: "typed" }, "Key", h("input", { name: "key", required: true, autocomplete: "off" })),
      h("label", { class: "typed" }, "Value", value),
      editable === null && h("p", {}, "The current value is binary. Saving replaces it with this text."),
    ],
    run: async (form) => {
      if (editable === null && !value.text()) throw new Error("Enter a new value to replace the binary value.");
      return run({ key: found?.key ?? form.get("key"), valueText: value.text() });
    },
  });
};

function one(found, { may, act, again }) {
  const { kind, payload } = payloadOf({ payload: found.value }),
    ends = { lease: found.lease, ttlMs: found.ttlMs };
  const set = (request) => call("KeyValue/SetKey", { ...ends, ...request });
  const former = { key: found.key, value: found.value };
  const edit = () =>
    act(
      () => writing(found, (request) => set({ ...request, expectedVersion: found.version })),
      "Saved",
      ({ version }) => set({ ...former, expectedVersion: version }),
    );
  const remove = () =>
    act(
      async () =>
        (await confirmed(`Delete ${found.key}?`, "Clients that watch this key are notified immediately.", "Delete")) &&
        call("KeyValue/DeleteKey", { key: found.key, expectedVersion: found.version }),
      "Deleted",
      () => set({ ...former, expectedVersion: 0 }),
    );
  const ending = found.lease
    ? `when the lease ${found.lease} expires`
    : Number(found.ttlMs)
      ? `${span(Number(found.ttlMs))} after it was set`
      : "never";
  return panel(
    found.key,
    kind,
    h("pre", { tabindex: 0 }, payload.slice(0, WHOLE_MAX), payload.length > WHOLE_MAX && " ..."),
    h(
      "dl",
      { class: "facts" },
      h("dt", {}, "Version"),
      h("dd", {}, count(found.version)),
      h("dt", {}, "Expires"),
      h("dd", {}, ending),
    ),
    may("produce") && h("div", { class: "pager" }, changing("Edit", edit), changing("Delete", remove, "danger")),
  );
}

export async function keys({ query }, help) {
  const prefix = query.get("prefix") ?? ownPrefix(help.session),
    picked = query.get("key"),
    after = query.get("after") ?? "";
  const page = await call("KeyValue/ListKeys", { prefix, after, limit: SHOWN });
  const isAll = !page.more && !after && picked?.startsWith(prefix);
  const found =
    page.keys.find(({ key }) => key === picked) ??
    (picked &&
      !isAll &&
      (await call("KeyValue/GetKey", { key: picked }).catch((error) => {
        if (error.status !== 404) throw error;
      })));
  const add = () =>
    help.act(async () => {
      const made = await writing(null, async (request) => {
        await call("KeyValue/SetKey", { ...request, expectedVersion: 0 });
        return request.key;
      });
      if (made !== null) location.hash = toKeys({ prefix: made.startsWith(prefix) ? prefix : "", key: made });
      return made;
    }, "Saved");
  const row = (each) => {
    const { payload } = payloadOf({ payload: each.value });
    return h(
      "tr",
      { "aria-selected": each.key === picked && "true" },
      h("td", { class: "mono" }, h("a", { href: toKeys({ prefix, after, key: each.key }) }, each.key)),
      h("td", { class: "cut mono" }, payload.slice(0, CUT).replace(/\s+/g, " ")),
      h("td", { class: "num less" }, count(each.version)),
      h("td", { class: "less" }, each.lease || h("span", { class: "muted" }, "–")),
    );
  };
  const list = h(
    "section",
    { class: "panel", "aria-label": "Matching keys" },
    page.keys.length
      ? table(["Key", "Value", ["Version", "num less"], ["Lease", "less"]], page.keys.map(row))
      : empty(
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
  return {
    title: prefix ? `Keys ${prefix}` : "Keys",
    every_s: 1,
    nodes: [
      h(
        "div",
        { class: "top" },
        h("h1", {}, "Keys"),
        h("span", { class: "grow" }),
        h("span", { class: "live" }),
        help.may("produce") && changing("New key", add),
      ),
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
      picked
        ? h(
            "div",
            { class: "columns task" },
            list,
            found ? one(found, help) : panel(picked, "", empty("Key not found", "The key was deleted or has expired.")),
          )
        : list,
    ],
  };
}
