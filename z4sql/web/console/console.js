// The console's entry point. It renders the sidebar, handles sign-in and routing, and refreshes the visible view.

import { cluster, members } from "./cluster.js";
import { h, hinder, icon, logo, mark } from "./dom.js";
import { listen } from "./keyboard.js";
import { keys } from "./keys.js";
import { route, toCluster, toKeys, toNamespaces, toSql, toTask, toTasks } from "./links.js";
import { namespace, namespaces } from "./namespaces.js";
import { overview } from "./overview.js";
import {
  Refused,
  Silent,
  Stopped,
  askOtherTabs,
  call,
  signIn as identify,
  session as askSession,
  signOut,
  stopReading,
} from "./peer.js";
import { isPinned, pin, pinned, unpin } from "./pins.js";
import { isId, taskOfId } from "./searching.js";
import { sql } from "./sql.js";
import { task } from "./task.js";
import { tasks } from "./tasks.js";
import { clock, count, isLocal, setLocal } from "./times.js";

// The views, keyed by the first segment of their URL. Pressing `g` and then a view's `key` opens it.
const VIEWS = {
  overview: {
    show: overview,
    title: "Overview",
    href: "#/",
    key: "o",
    sign: "M2 12.5V8.5M6 12.5v-9M10 12.5V6.5M14 12.5v-11",
  },
  tasks: {
    show: (at, help) => (at.names.length === 2 ? task : tasks)(at, help),
    title: "Tasks",
    href: toTasks(),
    key: "t",
    sign: "M2 4h1M6 4h8M2 8h1M6 8h8M2 12h1M6 12h8",
  },
  namespaces: {
    show: (at, help) => (at.names.length === 1 ? namespace : namespaces)(at, help),
    title: "Namespaces",
    href: toNamespaces(),
    key: "n",
    sign: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3",
  },
  cluster: {
    show: cluster,
    title: "Cluster",
    href: toCluster(),
    key: "c",
    sign: "M8 2.2a1.8 1.8 0 1 0 0 3.6a1.8 1.8 0 1 0 0-3.6M3.5 10.2a1.8 1.8 0 1 0 0 3.6a1.8 1.8 0 1 0 0-3.6M12.5 10.2a1.8 1.8 0 1 0 0 3.6a1.8 1.8 0 1 0 0-3.6M7 5.5l-2.6 4.9M9 5.5l2.6 4.9M5.3 12h5.4",
  },
  keys: {
    show: keys,
    title: "Keys",
    href: toKeys(),
    key: "k",
    sign: "M5 5a3 3 0 1 0 0 6a3 3 0 1 0 0-6M8 8h6M11.5 8v2.5M14 8v2",
  },
  sql: { show: sql, title: "SQL", href: toSql(), key: "s", sign: "M2.5 4l4 4-4 4M8 12.5h5.5" },
};
const EVERY_S = 5,
  SHARE = 20,
  REST_MAX_S = 30,
  RETRY_MAX_S = 10,
  NOTE_MS = 10_000,
  WATCH_MS = 2000,
  WATCH_PATIENCE_MS = 5000,
  READING_MS = 400;

let session = null,
  shownAt = 0,
  turn = 0,
  timer = 0,
  failures = 0,
  alerts = 0,
  namespacesTotal = 0,
  leader = null,
  silent = false,
  placed = "",
  // True if the view has never loaded and only an error message is displayed.
  unread = false,
  others = [];
const main = h("main", { id: "main", tabindex: -1 }),
  notes = h("div", { class: "notes", role: "status" }),
  outage = h("div", { role: "alert" }),
  stale = h("div", { role: "alert" });
const foot = h("div", {}),
  nav = h("nav", { class: "nav", "aria-label": "Views" }),
  pins = h("div", {}),
  whose = h("span", {}, location.hostname);

const may = (role) => session.roles.includes(role);
const note = (text, undo) => {
  const line = h(
    "div",
    {},
    text,
    undo &&
      h(
        "button",
        {
          type: "button",
          class: "button quiet",
          onclick: () => {
            line.remove();
            act(undo, "Undone");
          },
        },
        "Undo",
      ),
  );
  notes.replaceChildren(line);
  setTimeout(() => line.remove(), NOTE_MS);
};
const copy = async (text) => {
  try {
    await navigator.clipboard.writeText(text);
    note("Copied");
  } catch {
    // The Clipboard API is unavailable on pages that are served without TLS.
    const area = h("textarea", {}, text);
    document.body.append(area);
    area.select();
    note(document.execCommand("copy") ? "Copied" : "This browser does not allow access to the clipboard");
    area.remove();
  }
};
// Run `change`, report the outcome in a toast and refresh the view. `change` resolves to null if the user dismissed its
// dialog. Its result is passed to `undo`, and to `done` if that is a function.
async function act(change, done, undo) {
  const begun = location.hash;
  try {
    const result = await change();
    if (result === null) return;
    note(typeof done === "function" ? done(result) : done, undo && (() => undo(result)));
  } catch (error) {
    note(error.message);
    return show();
  }
  // Do not force a refresh if the user has navigated away, because they may be typing in the new view.
  show({ anew: location.hash === begun });
}

const busy = () => {
  const selected = getSelection();
  return (
    document.hidden ||
    document.querySelector("dialog[open]") ||
    main.querySelector("form.reschedule:not([hidden]), .picked:not([hidden])") ||
    (main.contains(document.activeElement) && document.activeElement.matches("input, textarea")) ||
    [...main.querySelectorAll("input:not([type=checkbox]), textarea")].some(
      (field) => field.value !== field.defaultValue,
    ) ||
    (!selected.isCollapsed && main.contains(selected.anchorNode))
  );
};
// Update the "Live" indicator, which shows the timestamp of the displayed data.
const lively = (rests) => {
  const [look, words] = silent
    ? ["lost", "Disconnected, last updated"]
    : rests
      ? ["rests", "Refresh paused, last updated"]
      : ["", "Live,"];
  for (const live of main.querySelectorAll(".live")) {
    live.className = `live ${look}`;
    live.replaceChildren(`${words} ${clock(shownAt)}${isLocal() ? "" : " UTC"}`);
  }
};

// Render the navigation links, with the current view highlighted and the alert and namespace counts.
const mapped = (view) =>
  nav.replaceChildren(
    ...Object.entries(VIEWS).map(([name, { title, href, sign }]) =>
      h(
        "a",
        { href, "aria-current": name === view && "page" },
        icon(sign),
        title,
        name === "overview" && alerts > 0 && h("span", { class: "n bad" }, alerts),
        name === "namespaces" && namespacesTotal > 0 && h("span", { class: "n" }, count(namespacesTotal)),
      ),
    ),
  );

function place({ title, nodes, alerts: counted, namespaces: total, share, at: dataAt }, at, anew) {
  const focused =
    main.contains(document.activeElement) &&
    (document.activeElement.getAttribute("href") ?? document.activeElement.textContent);
  main.replaceChildren(...nodes.flat().filter(Boolean));
  main.removeAttribute("aria-busy");
  placed = location.hash;
  unread = false;
  shownAt = dataAt ?? Date.now();
  lively(false);
  const top = main.querySelector(".top"),
    here = location.hash || "#/";
  const pinning = () =>
    h(
      "button",
      {
        type: "button",
        class: "button less",
        "aria-pressed": String(isPinned(here)),
        onclick: (event) => {
          isPinned(here) ? unpin(here) : pin(here, title);
          pins.replaceChildren(pinned(repin));
          event.target.replaceWith(pinning());
        },
      },
      isPinned(here) ? "Unpin" : "Pin",
    );
  const repin = () => {
    pins.replaceChildren(pinned(repin));
    top?.querySelector("[aria-pressed]")?.replaceWith(pinning());
  };
  pins.replaceChildren(pinned(repin));
  top?.append(
    (at.view !== "overview" && pinning()) || "",
    h(
      "button",
      {
        type: "button",
        class: "button",
        onclick: () => copy(new URL(share ?? (location.hash || "#/"), location.href).href),
      },
      "Copy link",
    ),
  );
  if (counted !== undefined) alerts = counted;
  if (total !== undefined) namespacesTotal = total;
  document.title = `${alerts ? `(${alerts}) ` : ""}${title} - ${session.cluster || "z4"}`;
  mapped(at.view);
  if (focused && !anew)
    [...main.querySelectorAll("a, button")]
      .find((each) => (each.getAttribute("href") ?? each.textContent) === focused)
      ?.focus({ preventScroll: true });
}

async function show({ anew = false } = {}) {
  clearTimeout(timer);
  const mine = ++turn,
    at = route(),
    begun = performance.now();
  if (!VIEWS[at.view]) return location.replace("#/");
  let every_s = EVERY_S,
    rests = SHARE;
  if (anew || !busy()) {
    // If the new view is slow to load, replace the previous one with a progress message.
    const progress = h("span", { role: "status" }, "Loading...");
    const reading =
      (location.hash !== placed || !main.firstChild) &&
      setTimeout(() => {
        if (mine !== turn) return;
        mapped(at.view);
        main.replaceChildren(
          h(
            "p",
            { class: "empty" },
            progress,
            " ",
            h("button", { type: "button", class: "button", onclick: stopReading }, "Stop"),
          ),
        );
      }, READING_MS);
    const help = {
      session,
      may,
      act,
      copy,
      anew,
      again: () => show({ anew: true }),
      tell: (text) => progress.replaceChildren(text),
    };
    try {
      const shown = await VIEWS[at.view].show(at, help);
      if (mine !== turn) return;
      failures = 0;
      every_s = shown.every_s ?? EVERY_S;
      rests = shown.waited ? 1 : SHARE;
      if (anew || !busy()) place(shown, at, anew);
      stale.replaceChildren();
    } catch (error) {
      if (mine !== turn) return;
      if (error.status === 401) return signIn(error.message);
      if (error instanceof Stopped) return stopped(at);
      failures += 1;
      failed(error, at, anew);
    } finally {
      clearTimeout(reading);
    }
  } else lively(!document.hidden);
  if (!document.hidden) standing();
  const took_s = (performance.now() - begun) / 1000;
  const wait_s = failures
    ? Math.min(2 ** (failures - 1), RETRY_MAX_S)
    : Math.max(every_s, Math.min(took_s * rests, REST_MAX_S));
  if (every_s) timer = setTimeout(show, wait_s * 1000);
}

const instead = (title, ...content) => ({
  title,
  nodes: [h("section", { class: "panel" }, h("div", { class: "empty" }, h("h1", {}, title), content))],
});
const stopped = (at) =>
  place(
    instead(
      "Stopped",
      h("p", {}, "Loading was stopped before the view was complete."),
      h("button", { type: "button", class: "button", onclick: () => show({ anew: true }) }, "Reload"),
    ),
    at,
    true,
  );
function failed(error, at, anew) {
  if (!(error instanceof Refused || error instanceof Silent)) console.error(error);
  const said = /[.!?]$/.test(error.message) ? error.message : `${error.message}.`;
  if (anew || unread) {
    place(
      instead(
        error.status === 404 ? "Not found" : error.status === 403 ? "Permission denied" : "Cannot load this view",
        h("p", {}, said),
        h("p", {}, "Retrying automatically."),
      ),
      at,
      anew,
    );
    unread = true;
  } else if (!(error instanceof Silent))
    stale.replaceChildren(
      h(
        "div",
        { class: "notice bad-notice" },
        mark("dead"),
        `${said} The data shown may be stale. Retrying automatically.`,
      ),
    );
}

// Poll the cluster, and show a banner above the view while this peer is unreachable or there is no leader.
async function watch() {
  const former = leader,
    wasSilent = silent;
  let problem;
  try {
    const info = document.hidden ? null : await call("Admin/GetClusterInfo", {}, WATCH_PATIENCE_MS);
    if (info) {
      silent = false;
      leader = info.leaderId;
      others = info.members.filter(({ id, serviceAddress }) => id !== session.peer && serviceAddress);
      problem = leader
        ? null
        : `No leader since ${clock(Date.now())}. Writes and deliveries are stopped until a quorum (${Math.floor(info.members.filter(({ voter }) => voter).length / 2) + 1} of ${info.members.length} peers) is reachable.`;
    }
  } catch (error) {
    if (error instanceof Silent) {
      silent = true;
      leader = "";
      const there = (address) => `${location.protocol}//${address}/${location.hash}`;
      const links = others.map(({ id, serviceAddress }) => [
        " ",
        h(
          "a",
          {
            href: there(serviceAddress),
            onclick: (event) => {
              event.target.href = there(serviceAddress);
            },
          },
          id,
        ),
      ]);
      problem = [
        "This peer is not responding. Retrying automatically.",
        links.length > 0 && [" Open this view on", links],
      ];
    }
  }
  const changed = former !== leader || wasSilent !== silent;
  if (problem !== undefined && (changed || !problem)) {
    outage.replaceChildren(
      ...(problem ? [h("div", { class: "notice bad-notice" }, mark("dead"), h("span", {}, problem))] : []),
    );
    hinder(problem && (silent ? "This peer is not responding" : "Changes are disabled while there is no leader"));
  }
  if (wasSilent !== silent) lively(false);
  if (former !== null && changed) show();
  setTimeout(watch, WATCH_MS);
}

const reader = () =>
  h(
    "div",
    {},
    session.user
      ? [
          `${session.user} (roles: ${may("admin") ? "admin" : session.roles.join(", ") || "none"}). `,
          h("button", { type: "button", class: "button quiet", onclick: leave }, "Sign out"),
        ]
      : "Authentication is disabled",
  );

// Show the leader, the number of reachable peers and the current user at the bottom of the sidebar.
async function standing() {
  try {
    const { info, peers, silent } = await members(true);
    foot.replaceChildren(
      h(
        "div",
        {},
        h("b", {}, info.leaderId ? `${peers.length - silent.length} of ${peers.length} peers` : "No leader"),
        info.leaderId ? `, leader ${info.leaderId}` : ` (${peers.length} peers)`,
      ),
      h("div", {}, `Served by ${session.peer}, z4 ${session.version}`),
      reader(),
    );
  } catch (error) {
    foot.replaceChildren(
      error instanceof Refused
        ? h("div", {}, `Served by ${session.peer}, z4 ${session.version}`)
        : h("div", { class: "bad" }, "This peer is not responding"),
      reader(),
    );
  }
}

function signIn(problem) {
  const refusal = h("p", { class: "bad", role: "alert" }, problem);
  const field = (title, attributes) => h("label", {}, title, h("input", attributes));
  const ways = {
    token: [field("Token", { name: "token", type: "password", required: true, autocomplete: "current-password" })],
    password: [
      field("User", { name: "user", required: true, autocomplete: "username", autocapitalize: "none" }),
      field("Password", { name: "password", type: "password", required: true, autocomplete: "current-password" }),
    ],
  };
  const fields = h("div", {});
  const choose = (way) => {
    fields.replaceChildren(
      ...ways[way],
      h(
        "button",
        { type: "button", class: "button quiet", onclick: () => choose(way === "token" ? "password" : "token") },
        way === "token" ? "Use a password instead" : "Use a token instead",
      ),
    );
    fields.querySelector("input").focus();
  };
  const submitted = async (event) => {
    event.preventDefault();
    const given = Object.fromEntries(new FormData(event.target));
    try {
      session = await identify({ ...given, token: given.token?.trim() });
      signedIn();
    } catch (error) {
      const unknown = given.token ? "Invalid token." : "Invalid user name or password.";
      refusal.replaceChildren(error.status === 401 ? unknown : error.message);
    }
  };
  main.removeAttribute("aria-busy");
  main.replaceChildren(
    h(
      "section",
      { class: "panel sign" },
      h(
        "form",
        { class: "empty", onsubmit: submitted },
        h("h1", {}, "Sign in"),
        h(
          "p",
          {},
          "Use a token from ",
          h("code", {}, "z4 user add"),
          ", or your SQL user name and password. Credentials are stored only in this browser's memory, until you close the last tab.",
        ),
        fields,
        refusal,
        h("button", { class: "button main" }, "Sign in"),
      ),
    ),
  );
  choose("token");
}

// Sign out in all tabs. The other tabs show the sign-in form after their next request.
function leave() {
  signOut();
  clearTimeout(timer);
  turn += 1;
  foot.replaceChildren();
  signIn();
}

async function find(event) {
  event.preventDefault();
  const field = event.target.elements.find,
    text = field.value.trim();
  if (!text) return;
  field.blur();
  const found = isId(text) && (await taskOfId(text).catch(() => null)),
    copied = /#(\/tasks\/\S+)$/.exec(text);
  location.hash = found ? toTask(found.namespace, found.id) : copied ? copied[1] : toTasks({ q: text });
  field.value = "";
}

function frame() {
  const choice = (name, options, now, choose) => {
    const buttons = options.map(([value, text, title]) =>
      h(
        "button",
        {
          type: "button",
          "aria-pressed": String(value === now()),
          "aria-label": title,
          onclick: () => {
            choose(value);
            buttons.forEach((each, at) => each.setAttribute("aria-pressed", String(options[at][0] === now())));
          },
        },
        text,
      ),
    );
    return h("div", { class: "switch", role: "group", "aria-label": name }, buttons);
  };
  const root = document.documentElement,
    dark = matchMedia("(prefers-color-scheme: dark)");
  const kept = localStorage.getItem("z4-theme");
  if (kept) root.dataset.theme = kept;
  document.body.replaceChildren(
    h(
      "aside",
      { class: "side" },
      h(
        "a",
        {
          class: "skip",
          href: "#main",
          onclick: (event) => {
            event.preventDefault();
            main.focus();
          },
        },
        "Skip to content",
      ),
      h("a", { class: "brand", href: "#/" }, logo(), h("div", {}, h("b", {}, "z4"), whose)),
      h(
        "form",
        { class: "find", role: "search", onsubmit: find },
        h("input", {
          name: "find",
          placeholder: "Find a task",
          "aria-label": "Find a task by ID, link or metadata value",
          autocomplete: "off",
        }),
        h("kbd", {}, "/"),
      ),
      nav,
      pins,
      h(
        "div",
        { class: "foot" },
        foot,
        h(
          "div",
          { class: "both" },
          choice(
            "Time zone",
            [
              ["utc", "UTC"],
              ["local", "Local", `Local: ${Intl.DateTimeFormat().resolvedOptions().timeZone}`],
            ],
            () => (isLocal() ? "local" : "utc"),
            (value) => {
              setLocal(value === "local");
              show({ anew: true });
            },
          ),
          choice(
            "Theme",
            [
              ["light", "☀", "Light"],
              ["dark", "☾", "Dark"],
            ],
            () => root.dataset.theme ?? (dark.matches ? "dark" : "light"),
            (value) => {
              root.dataset.theme = value;
              localStorage.setItem("z4-theme", value);
            },
          ),
        ),
      ),
    ),
    h("div", { class: "page" }, outage, stale, main),
    notes,
  );
}

listen(main, Object.values(VIEWS));
addEventListener("hashchange", () => {
  // Open dialogs and in-flight requests belong to the previous view.
  document.querySelectorAll("dialog[open]").forEach((dialog) => dialog.close());
  stopReading();
  scrollTo(0, 0);
  document.activeElement.blur();
  if (!session) return;
  main.setAttribute("aria-busy", "true");
  show({ anew: true });
});
document.addEventListener("visibilitychange", () => !document.hidden && session && show());

async function start() {
  try {
    session = await askSession();
  } catch (error) {
    if (error.status !== 401) {
      main.replaceChildren(h("p", {}, `${error.message} Retrying automatically.`));
      return setTimeout(start, 2000);
    }
    if (await askOtherTabs()) session = await askSession().catch(() => null);
    if (!session) return signIn();
  }
  signedIn();
}
function signedIn() {
  if (session.cluster) whose.replaceChildren(session.cluster);
  show({ anew: true });
  leader === null && watch();
}
frame();
start();
