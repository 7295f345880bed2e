// The task view, which explains a task's status and shows its history, data and available actions.

import { moments } from "./charts.js";
import { asked, changing, confirmed, h, mark, panel } from "./dom.js";
import { inQuery, toNamespace, toSql, toTask, toTasks } from "./links.js";
import { base64, bytesOf, call, explain, rows, textOf } from "./peer.js";
import { exactly, isId, spelled } from "./searching.js";
import { away, both, bound, clock, count, forSql, full, plural, read, span, told, written, zone } from "./times.js";

const AS_SQL = "SELECT * FROM tasks WHERE namespace = ? AND id = ?";
const IDS = /\b([0-9A-HJKMNP-TV-Z]{26})\b/;
const PAYLOAD_SHOWN = 65_536,
  BYTES_SHOWN = 1024,
  LINE_BYTES = 16,
  LATE_MS = 1000,
  OTHERS_MS = 30_000;
let counted = new Map();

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
  redriven: ["failing", () => "Redriven: due again, attempt count reset"],
};
const ERRORS = ["nacked", "dead", "snoozed"];
const ENDS = {
  acked: ["done", "succeeded"],
  nacked: ["dead", "failed"],
  dead: ["dead", "failed permanently"],
  released: ["scheduled", "was released without processing"],
  snoozed: ["scheduled", "was snoozed"],
  lease_expired: ["late", "timed out: the lease expired"],
};

// Convert events to history entries, merging each lease and its outcome into one attempt.
function entriesOf(events) {
  const entries = [];
  for (const event of events) {
    const at = read(event.at),
      former = entries.at(-1),
      why = ERRORS.includes(event.kind) ? event.detail : "";
    if (former?.owner && event.kind in ENDS) {
      const [look, words] = ENDS[event.kind];
      Object.assign(former, {
        look,
        why,
        text: `Attempt ${event.attempt} by ${former.owner} ${words}`,
        took: `after ${span(at - former.at)}`,
        owner: null,
      });
    } else {
      const [look, words] = EVENTS[event.kind] ?? ["created", () => event.kind];
      entries.push({ at, look, text: words(event), why, owner: event.kind === "leased" ? event.detail : null });
    }
  }
  return entries;
}

function life(task) {
  const due = read(task.nextAttemptAt ?? task.deliverAt),
    entries = entriesOf(task.events);
  // The server retains only the first event and the most recent ones.
  const gap = task.events[0]?.kind !== "created" ? 0 : task.events[1]?.attempt > 1 ? 1 : -1;
  if (gap >= 0) entries.splice(gap, 0, { look: "created", text: "Older events were discarded" });
  if (task.state === "scheduled" && due > Date.now())
    entries.push({
      at: due,
      look: "scheduled",
      text: task.attempts ? `Attempt ${task.attempts + 1} scheduled` : "Due",
      soon: true,
      took: away(due),
    });
  let newer = "";
  const marks = entries.filter(({ at, look }) => at && look !== "created"),
    ends = marks.map(({ at }) => at);
  const picture =
    marks.length > 1 &&
    moments(marks, Math.min(...ends), Math.max(...ends, task.state === "scheduled" ? Date.now() : 0));
  return [
    picture,
    h(
      "ol",
      { class: "life" },
      entries.reverse().map(({ at, look, text, why, took, soon }) => {
        const same = why && why === newer;
        newer = why || newer;
        return h(
          "li",
          { class: soon && "soon" },
          h(
            "time",
            { title: at && both(at) },
            at
              ? clock(at)
                  .split(" ")
                  .map((part) => h("span", {}, part))
              : "",
          ),
          h("span", { class: "at" }, mark(look)),
          h(
            "span",
            {},
            text,
            same && h("span", { class: "muted" }, ", same error"),
            why && !same && h("span", { class: "why" }, why),
          ),
          h("span", { class: "took" }, took ?? ""),
        );
      }),
    ),
  ];
}

const hexadecimal = (bytes) =>
  Array.from({ length: Math.ceil(bytes.length / LINE_BYTES) }, (_, line) =>
    Array.from(bytes.slice(line * LINE_BYTES, (line + 1) * LINE_BYTES), (byte) =>
      byte.toString(16).padStart(2, "0"),
    ).join(" "),
  ).join("\n");

// Format a payload for display. `editable` is the original text, or null if the payload is binary.
export function payloadOf({ payload: coded = "" }) {
  const bytes = bytesOf(coded),
    text = textOf(coded),
    size = plural(bytes.length, "byte");
  if (!bytes.length) return { kind: "empty", payload: "", editable: "" };
  if (text === null)
    return {
      kind: bytes.length > BYTES_SHOWN ? `first ${count(BYTES_SHOWN)} of ${size}` : `${size}, in hexadecimal`,
      payload: hexadecimal(bytes.slice(0, BYTES_SHOWN)),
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

const LOOKS = { leased: "leased", done: "done", dead: "dead", expired: "expired", canceled: "canceled" };

// Create a text field. Browsers normalize line breaks, so its `text()` returns the original string if it is unedited.
export const field = (text, name, attributes) => {
  const lines = attributes.rows || /[\r\n]/.test(text),
    made = h(lines ? "textarea" : "input", { name, ...attributes });
  made.value = text;
  made.text = () => (made.value === text.replace(/\r\n?/g, "\n") ? text : made.value);
  return made;
};

// Show the dialog for editing metadata and a text payload. `save` receives the update and the task that it is based on.
// On an etag conflict, `reload` fetches the task. If its metadata and payload are unchanged, the save is retried.
// Otherwise the concurrent edits are merged into the untouched fields for the user to review.
function editing(task, save, again) {
  const pair = ([name, value]) =>
    h(
      "div",
      { class: "pair" },
      field(name, "name", { "aria-label": "Name", placeholder: "name" }),
      field(value, "value", { "aria-label": "Value", placeholder: "value" }),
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
    text = payload !== null && field(payload, "payload", { rows: 8, spellcheck: "false", "aria-label": "Payload" });
    content.replaceChildren(text || h("p", {}, "The payload is binary and cannot be edited here."));
  };
  const typed = () => {
    const texts = (name) => [...pairs.querySelectorAll(`[name=${name}]`)].map((each) => each.text()),
      values = texts("value"),
      names = texts("name"),
      twice = names.find((name, at) => names.indexOf(name) !== at);
    if (twice !== undefined) throw new Error(`Duplicate metadata key: ${twice || "(empty)"}.`);
    return Object.fromEntries(names.map((name, at) => [name, values[at]]));
  };
  const merge = (now) => {
    const [old, mine, theirs] = [before.metadata ?? {}, typed(), now.metadata ?? {}],
      others = [...new Set([...Object.keys(old), ...Object.keys(theirs)])].filter((name) => old[name] !== theirs[name]);
    for (const name of others)
      if (mine[name] === old[name]) {
        if (name in theirs) mine[name] = theirs[name];
        else delete mine[name];
      }
    const [was, is] = [payloadOf(before).editable, payloadOf(now).editable],
      touched = text && text.text() !== was;
    if ((before.payload ?? "") !== (now.payload ?? "")) others.push("the payload");
    const payload = touched ? text.text() : is;
    before = now;
    if (others.length) show(mine, payload);
    return others;
  };
  const run = async () => {
    const payload = payloadOf(before).editable,
      update = {
        metadata: { pairs: typed() },
        ...(text && text.text() !== payload && { payload: base64(text.text()) }),
      };
    try {
      return await save(update, before);
    } catch (error) {
      if (error.reason !== "WRONG_ETAG") throw error;
    }
    const others = merge(await again());
    if (!others.length) return run();
    throw new Error(
      `Another user changed ${others.join(", ")} while you were editing. The fields that you did not edit have been updated. Review them and save again.`,
    );
  };
  show(task.metadata ?? {}, payloadOf(task).editable);
  return asked({
    title: "Edit this task",
    deed: "Save",
    body: [
      h("h2", {}, "Metadata"),
      pairs,
      h(
        "button",
        {
          type: "button",
          class: "button quiet",
          onclick: () => {
            pairs.append(pair(["", ""]));
            pairs.lastChild.querySelector("input").focus();
          },
        },
        "Add a key",
      ),
      h("h2", {}, "Payload"),
      content,
    ],
    run,
  });
}

// Rethrow `error`. If the task was not found, add the namespace's retention period to the message.
const gone = async (error, namespace) => {
  if (error.status === 404) {
    const { retentionSeconds: kept } = await call("Admin/GetNamespace", { namespace }).catch(() => ({}));
    if (kept !== undefined)
      error.message += `; ${namespace} retains ${kept ? `tasks for ${span(kept * 1000)}` : "no tasks"} after they finish`;
  }
  throw error;
};

export async function task({ names: [namespaceName, id] }, { may, act, copy }) {
  const get = () => call("Collection/GetTask", { namespace: namespaceName, taskId: id });
  const [found, { lines, error }] = await Promise.all([get(), explain(namespaceName, id)]).catch((error) =>
    gone(error, namespaceName),
  );
  const now = Date.now(),
    due = read(found.nextAttemptAt ?? found.deliverAt),
    open = ["scheduled", "leased"].includes(found.state);
  const look = LOOKS[found.state] ?? (due < now - LATE_MS ? "late" : found.attempts ? "failing" : "scheduled");
  const { kind, payload, editable } = payloadOf(found),
    pairs = Object.entries(found.metadata ?? {}).sort();
  // Use one request ID per render, so that a double click applies the change only once.
  const requestId = crypto.randomUUID?.() ?? `${now}-${Math.random()}`;
  const changed = (what, etag) =>
    call("Collection/ChangeTask", {
      namespace: namespaceName,
      taskId: id,
      requestId: etag ? "" : `${requestId}-${Object.keys(what)[0]}`,
      etag: etag ?? "",
      ...what,
    });
  const change = (what, done) => act(() => changed(what), done);
  const runNow = async () => {
    if (
      due > now &&
      !found.attempts &&
      !(await confirmed("Deliver now?", `This task is due ${away(due)}, at ${full(due)}.`, "Deliver now"))
    )
      return;
    change({ runNow: {} }, "Due now");
  };
  const cancel = async () =>
    (await confirmed(
      "Cancel this task?",
      "The task will not be delivered. You can redrive it later, which makes it due immediately.",
      "Cancel the task",
    )) && change({ cancel: {} }, "Canceled");
  const remove = async () =>
    (await confirmed("Delete this task?", "The task and its history are deleted permanently.", "Delete the task")) &&
    act(async () => {
      await changed({ remove: {} });
      location.hash = toTasks({ ns: inQuery(namespaceName) });
    }, "Deleted");
  const edit = () =>
    act(
      () => {
        const save = async (update, former) => ({ ...(await changed({ update }, former.etag)), former });
        return editing(found, save, get);
      },
      "Saved",
      ({ task: after, former: { metadata = {}, payload: content = "" } }) =>
        changed({ update: { metadata: { pairs: metadata }, payload: content } }, after.etag),
    );
  const sendAgain = () =>
    act(async () => {
      const made = await call("Collection/CreateTask", {
        namespace: namespaceName,
        metadata: found.metadata ?? {},
        payload: found.payload ?? "",
        priority: found.priority,
        group: found.group,
        limitKey: found.limitKey,
        requestId,
      });
      location.hash = toTask(namespaceName, made.task.id);
    }, "Created a copy of the task");
  const when = h(
    "form",
    {
      class: "reschedule",
      hidden: true,
      onsubmit: (event) => {
        event.preventDefault();
        const given = new FormData(event.target).get("at"),
          at = bound(given);
        act(
          () => {
            if (at === null) throw new Error(`Invalid time ${given} (examples: +2h, ${full(now).slice(0, 16)})`);
            if (at < Date.now())
              throw new Error(`${full(at)} is in the past. Use Run now to deliver the task immediately.`);
            when.hidden = true;
            return changed({ reschedule: new Date(at).toISOString() });
          },
          `Due at ${full(at ?? now)}`,
          // For a task that has failed, undo must restore its next attempt time, not its original due time.
          ({ task: after }) =>
            changed({ reschedule: found.attempts ? found.nextAttemptAt : found.deliverAt }, after.etag),
        );
      },
    },
    h(
      "label",
      { class: "field" },
      "Due at",
      h("input", { name: "at", required: true, value: written(new Date(Math.max(due, now)).toISOString()) }),
    ),
    h("button", { class: "button" }, "Set"),
  );
  const fact = (name, at) =>
    at && [h("dt", {}, name), h("dd", { title: both(at) }, full(at), h("span", { class: "muted" }, away(at)))];
  const others = (q) => {
    const href = toTasks({ ns: inQuery(namespaceName), from: "-7d", to: "+7d", q });
    return h("a", { class: "more", href }, "find matching");
  };
  const shared = (name, value) => value && [h("dt", {}, name), h("dd", {}, value, others(exactly(value)))];
  // Turn the IDs of other tasks into links. The task's last error is displayed verbatim.
  const linked = (text) =>
    text
      .split(IDS)
      .map((part) => (isId(part) && part !== id ? h("a", { href: toTask(namespaceName, part) }, part) : part));
  const sentence = (line) =>
    error && line.endsWith(error)
      ? [linked(told(line.slice(0, -error.length))), h("code", {}, error)]
      : linked(told(line));
  const [title, ...said] = lines.map(sentence),
    text = lines
      .map((line) =>
        sentence(line)
          .flat()
          .map((part) => part.textContent ?? part)
          .join(""),
      )
      .join("\n");
  return {
    title: `${namespaceName} …${id.slice(-7)}`,
    every_s: open ? 2 : 10,
    nodes: [
      h(
        "div",
        { class: "top" },
        h(
          "div",
          { class: "crumbs" },
          h("a", { href: toTasks() }, "Tasks"),
          " / ",
          h("a", { href: toNamespace(namespaceName) }, namespaceName),
          " / ",
          h("span", { class: "mono" }, id),
        ),
        h("span", { class: "grow" }),
        h("span", { class: "live" }),
        h("a", { class: "button less", href: toSql(spelled(AS_SQL, [namespaceName, id])) }, "Open as SQL"),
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
        "section",
        { class: "panel answer" },
        mark(look),
        h(
          "div",
          {},
          h("h1", {}, title),
          said.map((line) => h("p", {}, line)),
          sameError(found),
          h(
            "div",
            { class: "acts" },
            may("produce") && [
              found.state === "scheduled" && [
                changing("Run now", runNow, "main"),
                changing("Reschedule", () => {
                  when.hidden = !when.hidden;
                  when.hidden || when.elements.at.focus();
                }),
                changing("Edit", edit),
              ],
              ["dead", "expired", "canceled"].includes(found.state) &&
                changing("Redrive", () => change({ redrive: {} }, "Due now, attempt count reset"), "main"),
              found.state === "done" && changing("Send again", sendAgain),
              open ? changing("Cancel", cancel, "danger") : changing("Delete", remove, "danger"),
            ],
          ),
          may("produce") && found.state === "scheduled" && when,
        ),
      ),
      h(
        "div",
        { class: "columns task" },
        panel("History", `${zone()}, newest first`, life(found)),
        h(
          "div",
          {},
          h(
            "section",
            { class: "panel" },
            h("header", {}, h("h2", {}, "Metadata")),
            pairs.length
              ? h(
                  "dl",
                  { class: "facts" },
                  pairs.map(([name, value]) => [h("dt", {}, name), h("dd", {}, value, others(exactly(value, name)))]),
                )
              : h("p", { class: "facts muted" }, "none"),
          ),
          h(
            "section",
            { class: "panel next" },
            h(
              "header",
              {},
              h("h2", {}, "Payload"),
              payload && h("span", { class: "muted" }, kind),
              h("span", { class: "grow" }),
              payload &&
                h(
                  "button",
                  {
                    type: "button",
                    class: "button quiet",
                    onclick: () => copy(editable ?? hexadecimal(bytesOf(found.payload))),
                  },
                  "Copy",
                ),
            ),
            payload
              ? h(
                  "pre",
                  { tabindex: 0 },
                  payload.slice(0, PAYLOAD_SHOWN),
                  payload.length > PAYLOAD_SHOWN &&
                    `\n... ${count(payload.length - PAYLOAD_SHOWN)} more characters. Use Copy to get the full payload.`,
                )
              : h("p", { class: "nothing muted" }, "Empty"),
          ),
          h(
            "section",
            { class: "panel next" },
            h("header", {}, h("h2", {}, "Task")),
            h(
              "dl",
              { class: "facts" },
              fact("Due", read(found.deliverAt)),
              fact("Created", read(found.createdAt)),
              fact("Expires", read(found.expireAt)),
              fact("Finished", read(found.finishedAt)),
              found.priority > 0 && [h("dt", {}, "Priority"), h("dd", {}, found.priority)],
              shared("Group", found.group),
              shared("Limit key", found.limitKey),
              shared("Unique key", found.uniqueKey),
              found.result && [
                h("dt", {}, "Result"),
                h("dd", { class: "mono" }, payloadOf({ payload: found.result }).payload),
              ],
              found.requestId && [h("dt", {}, "Request ID"), h("dd", { class: "mono" }, found.requestId)],
              h("dt", {}, "ID"),
              h("dd", { class: "mono" }, id),
            ),
          ),
        ),
      ),
    ],
  };
}

// Render the number of other tasks due within a day of now that have the same error. The count loads asynchronously.
function sameError({ namespace, lastError: error, id }) {
  if (!error) return null;
  const line = h("p", { class: "muted others" }),
    now = Date.now(),
    last = counted.get(id);
  const show = (n) =>
    n > 0 &&
    line.replaceChildren(
      `${plural(n, "other task")} in ${namespace} ${n === 1 ? "has" : "have"} the same error. `,
      h(
        "a",
        { href: toTasks({ ns: inQuery(namespace), from: "-1d", to: "+1d", q: exactly(error, "error") }) },
        "View tasks",
      ),
    );
  if (last) show(last.n);
  if (!last || now - last.at > OTHERS_MS)
    rows(
      "SELECT COUNT(*) AS n FROM tasks WHERE namespace = ? AND deliver_at >= ? AND deliver_at < ? AND last_error = ? AND id <> ?",
      [namespace, forSql(now - 864e5), forSql(now + 864e5), error, id],
    )
      .then(([{ n }]) => {
        counted = new Map([[id, { n, at: now }]]);
        show(n);
      })
      .catch(() => null);
  return line;
}
