// The console's entry point. It renders the sidebar, handles sign-in and routing, and refreshes the visible view.

import { capitalize, clusterView } from "./cluster.js";
import { expireDeferred, resetDeferred } from "./deferred.js";
import { UNCHANGED, button, h, disableActions, icon, logo, readField, showDialog, stateIcon } from "./dom.js";
import { errorListView, errorView } from "./errors.js";
import { findTaskAddress } from "./filters.js";
import { installShortcuts } from "./keyboard.js";
import { keysView } from "./keys.js";
import {
  parseRoute,
  toCluster,
  toErrors,
  toKeys,
  toNamespaces,
  toSchedules,
  toSql,
  toTasks,
  toWorkers,
} from "./links.js";
import { namespaceView } from "./namespace.js";
import { namespaceListView } from "./namespaces.js";
import { overviewView } from "./overview.js";
import {
  ApiError,
  UnreachableError,
  AbortedError,
  SESSION_ENDED,
  requestCredentialsFromTabs,
  clearStorage,
  fetchHealth,
  renewSession,
  renewal,
  signIn as authenticate,
  fetchSession,
  signOut,
  staleness,
  abortViewRequests,
  truncationNotes,
} from "./api.js";
import { findSelectedElement, patchChildren } from "./patch.js";
import { isPinned, pin, pinList, unpin } from "./pins.js";
import { schedulesView } from "./schedules.js";
import { InvalidSelection } from "./selection.js";
import { sqlView } from "./sql.js";
import { taskView } from "./task.js";
import { taskListView } from "./tasks.js";
import { formatDuration, formatTime, formatCount, isLocal, setLocal } from "./times.js";
import { workersView } from "./workers.js";

// The views, keyed by the first segment of their URL. Pressing `g` and then a view's `key` opens it.
/**
 * @type {Record<string, {load: (route, context) => Promise<Page>, title: string, href: string, key: string,
 *   iconPath: string}>}
 */
const VIEWS = {
  overview: {
    load: overviewView,
    title: "Overview",
    href: "#/",
    key: "o",
    iconPath: "M2 12.5V8.5M6 12.5v-9M10 12.5V6.5M14 12.5v-11",
  },
  tasks: {
    load: (currentRoute, context) => (currentRoute.names.length === 2 ? taskView : taskListView)(currentRoute, context),
    title: "Tasks",
    href: toTasks(),
    key: "t",
    iconPath: "M2 4h1M6 4h8M2 8h1M6 8h8M2 12h1M6 12h8",
  },
  errors: {
    load: (currentRoute, context) =>
      (currentRoute.names.length === 1 ? errorView : errorListView)(currentRoute, context),
    title: "Errors",
    href: toErrors(),
    key: "e",
    iconPath: "M8 2l6.5 11.5h-13zM8 6.5v3.2M8 11.5v.2",
  },
  workers: {
    load: workersView,
    title: "Workers",
    href: toWorkers(),
    key: "w",
    iconPath: "M2.5 3h11v4h-11zM2.5 9h11v4h-11zM5 5v.1M5 11v.1",
  },
  namespaces: {
    load: (currentRoute, context) =>
      (currentRoute.names.length === 1 ? namespaceView : namespaceListView)(currentRoute, context),
    title: "Namespaces",
    href: toNamespaces(),
    key: "n",
    iconPath: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3",
  },
  schedules: {
    load: schedulesView,
    title: "Schedules",
    href: toSchedules(),
    key: "r",
    iconPath: "M2.5 3.5h11v10h-11zM2.5 6.5h11M5.5 2v3M10.5 2v3",
  },
  cluster: {
    load: clusterView,
    title: "Cluster",
    href: toCluster(),
    key: "c",
    iconPath:
      "M8 2.2a1.8 1.8 0 1 0 0 3.6a1.8 1.8 0 1 0 0-3.6M3.5 10.2a1.8 1.8 0 1 0 0 3.6a1.8 1.8 0 1 0 0-3.6M12.5 10.2a1.8 1.8 0 1 0 0 3.6a1.8 1.8 0 1 0 0-3.6M7 5.5l-2.6 4.9M9 5.5l2.6 4.9M5.3 12h5.4",
  },
  keys: {
    load: keysView,
    title: "Keys",
    href: toKeys(),
    key: "k",
    iconPath: "M5 5a3 3 0 1 0 0 6a3 3 0 1 0 0-6M8 8h6M11.5 8v2.5M14 8v2",
  },
  sql: { load: sqlView, title: "SQL", href: toSql(), key: "s", iconPath: "M2.5 4l4 4-4 4M8 12.5h5.5" },
};
const DEFAULT_REFRESH_S = 5;
const REFRESH_BACKOFF_FACTOR = 20;
const MAX_REFRESH_S = 30;
const MAX_RETRY_S = 10;
const TOAST_MS = 10_000;
const HEALTH_POLL_MS = 2000;
// An ordinary failover causes a shorter lag.
const STALE_MS = 5000;
const LOADING_DELAY_MS = 400;

/**
 * The result of loading a view. A page that `isStatic` is never loaded again, and `isMessage` replaces a view that
 * could not be loaded. A page that `hasWaited` for the peer is not refreshed less often if it was slow.
 * @typedef {{title: string, nodes: unknown[], refreshInterval_s?: number, share?: string, at?: number, alerts?: number,
 *   namespaces?: number, hasWaited?: boolean, isStatic?: boolean, isMessage?: boolean}} Page
 */

/** @type {{peer: string, cluster: string, version: string, user: string | null, roles: string[]}} Set by signing in. */
let session;
/** @type {Page | null} The page that is displayed for the current URL, or null until one has been rendered. */
let displayedPage = null;
/** @type {any} The peer's latest verdict on the cluster, or null before the first one. */
let health = null;
// The value of `performance.now()` at which the displayed data was current, and whether it was old on arrival.
let currentAt = 0;
let wasStale = false;
let dataTimestamp = 0;
let latestRenderId = 0;
let timer = 0;
let failures = 0;
let alerts = 0;
let namespacesTotal = 0;
let isDisconnected = false;
// The state that the current view preserves across refreshes.
let viewState = {};
const main = h("main", { id: "main", tabindex: -1 });
const toasts = h("div", { class: "toasts", role: "status" });
const outage = h("div", { role: "alert" });
const stale = h("div", { role: "alert" });
const age = h("div", { role: "alert" });
const footer = h("div", {});
const nav = h("nav", { class: "nav", "aria-label": "Views" });
const pins = h("div", {});
const clusterName = h("span", {}, location.hostname);

const hasRole = (role) => session.roles.includes(role);

const showToast = (text, undo) => {
  const onUndo = () => {
    line.remove();
    runAction(undo, "Undone");
  };
  const line = h("div", {}, text, undo && button("Undo", onUndo, "quiet"));

  toasts.replaceChildren(line);
  setTimeout(() => line.remove(), TOAST_MS);
};

const copy = async (text) => {
  try {
    await navigator.clipboard.writeText(text);
    showToast("Copied");
  } catch {
    // The Clipboard API is unavailable on pages that are served without TLS.
    const area = h("textarea", {}, text);
    document.body.append(area);
    area.select();
    showToast(document.execCommand("copy") ? "Copied" : "This browser does not allow access to the clipboard");
    area.remove();
  }
};

// Run `change`, report the outcome in a toast and refresh the view. `change` resolves to null if the user dismissed its
// dialog. Its result is passed to `done` if that is a function, and to `undo`. Without `done`, the result is the
// message. Without `undo`, the result can have one.
async function runAction(change, done, undo) {
  try {
    const result = await change();
    if (result === null) return;
    if (result === UNCHANGED) return showToast("Nothing was changed");
    showToast(typeof done === "function" ? done(result) : (done ?? result), undo ? () => undo(result) : result?.undo);
  } catch (error) {
    showToast(error.message);
    return refresh();
  }
  refresh({ force: true });
}

// Update the "Live" indicator, which shows the timestamp of the displayed data.
const updateLiveIndicator = () => {
  const selected = findSelectedElement();
  const isSelectionInView = selected && (main.contains(selected) || selected.contains(main));

  let variant = "";
  let label = "Live,";
  if (isDisconnected) {
    variant = "disconnected";
    label = "Disconnected, last updated";
  } else if (health?.outage) {
    variant = "disconnected";
    label = "Without a leader, last read";
  } else if (isSelectionInView) {
    variant = "paused";
    label = "Live except for the selected text,";
  }

  for (const live of main.querySelectorAll(".live")) {
    live.className = `live ${variant}`;
    patchChildren(live, `${label} ${formatTime(dataTimestamp)}${isLocal() ? "" : " UTC"}`);
  }
};

// State the age of the displayed data if this peer may be behind the cluster.
function updateAgeNote() {
  const age_ms = performance.now() - currentAt;
  const isStale = displayedPage && (wasStale || health?.behind_ms >= STALE_MS) && age_ms >= STALE_MS;

  // A screen reader announces the note, but not each change of the age.
  const text = h(
    "span",
    { "aria-live": "off" },
    `This peer cannot confirm that it is current. The data shown may be up to ${formatDuration(age_ms)} old.`,
  );
  patchChildren(age, isStale && h("div", { class: "notice" }, stateIcon("late"), text));
}

// Render the navigation links, with the current view highlighted and the alert and namespace counts.
const renderNav = (view) =>
  patchChildren(
    nav,
    Object.entries(VIEWS).map(([name, { title, href, iconPath }]) =>
      h(
        "a",
        { href, "aria-current": name === view && "page" },
        icon(iconPath),
        title,
        name === "overview" && alerts > 0 && h("span", { class: "n bad" }, alerts),
        name === "namespaces" && namespacesTotal > 0 && h("span", { class: "n" }, formatCount(namespacesTotal)),
      ),
    ),
  );

// Render the pinned views, and the button that pins the current one.
function renderPins() {
  patchChildren(pins, pinList(renderPins));
  const toggle = main.querySelector(".pin");
  const isOn = isPinned(location.hash);
  toggle?.setAttribute("aria-pressed", String(isOn));
  toggle?.replaceChildren(isOn ? "Unpin" : "Pin");
}

/** @param {Page} page */
function renderView(page, currentRoute) {
  const { title, nodes, alerts: alertCount, namespaces: total, share, at: dataAt } = page;
  const content = h("div", {}, nodes.flat().filter(Boolean));

  const togglePin = () => {
    if (isPinned(location.hash)) unpin(location.hash);
    else pin(location.hash, title);
    renderPins();
  };
  content.querySelector(".top")?.append(
    currentRoute.view === "overview"
      ? ""
      : h("button", { type: "button", class: "button optional pin", "data-key": "pin", onclick: togglePin }),
    button("Copy link", () => copy(new URL(share ?? (location.hash || "#/"), location.href).href)),
  );

  if (!displayedPage) main.replaceChildren();
  patchChildren(main, [...content.childNodes]);
  main.removeAttribute("aria-busy");
  displayedPage = page;
  dataTimestamp = (dataAt ?? Date.now()) - staleness.lag_ms;
  currentAt = performance.now() - staleness.lag_ms;
  wasStale = staleness.lag_ms >= STALE_MS;
  updateAgeNote();
  updateLiveIndicator();
  renderPins();

  if (alertCount !== undefined) alerts = alertCount;
  if (total !== undefined) namespacesTotal = total;
  document.title = `${alerts ? `(${alerts}) ` : ""}${title} - ${session.cluster || "z4"}`;
  renderNav(currentRoute.view);
}

// Forget the displayed view, so that the next one starts without its input and selection.
function resetView() {
  displayedPage = null;
  viewState = {};
  resetDeferred();
  stale.replaceChildren();
  updateAgeNote();
}

// Replace the previous view with a message and a button that stops the loading.
function showLoading(currentRoute) {
  renderNav(currentRoute.view);
  main.replaceChildren(
    h("p", { class: "empty" }, h("span", { role: "status" }, "Loading..."), " ", button("Stop", abortViewRequests)),
  );
}

// Return the number of seconds until the next refresh. Failures back off exponentially, and a view that was slow to
// load is refreshed less often.
function chooseWait_s(refreshInterval_s, elapsed_s, backoffFactor) {
  if (failures) return Math.min(2 ** (failures - 1), MAX_RETRY_S);

  const backoff_s = Math.min(elapsed_s * backoffFactor, MAX_REFRESH_S);
  return Math.max(refreshInterval_s, backoff_s);
}

// Load the current view and update it in place. `force` marks a refresh that the user has caused, which reloads every
// section and may take longer.
async function refresh({ force = false } = {}) {
  clearTimeout(timer);
  // A later refresh makes the outcome of this one obsolete.
  latestRenderId += 1;
  const renderId = latestRenderId;
  const currentRoute = parseRoute();
  const startedAt = performance.now();
  if (!VIEWS[currentRoute.view]) return location.replace("#/");

  let refreshInterval_s = DEFAULT_REFRESH_S;
  let backoffFactor = REFRESH_BACKOFF_FACTOR;
  if (displayedPage?.isStatic) {
    refreshInterval_s = 0;
  } else if (force || !document.hidden) {
    const loadingTimer = setTimeout(() => {
      if (renderId === latestRenderId && !displayedPage) showLoading(currentRoute);
    }, LOADING_DELAY_MS);
    const context = { session, hasRole, runAction, copy, force, viewState, reload: () => refresh({ force: true }) };

    try {
      truncationNotes.clear();
      staleness.lag_ms = 0;
      if (force) expireDeferred();
      const page = await VIEWS[currentRoute.view].load(currentRoute, context);
      if (renderId !== latestRenderId) return;

      for (const note of truncationNotes) page.nodes?.push(h("p", { class: "notice" }, note));
      failures = 0;
      refreshInterval_s = page.refreshInterval_s ?? DEFAULT_REFRESH_S;
      // During an outage, a view is slow because it waits for the leader.
      backoffFactor = page.hasWaited || health?.outage ? 1 : REFRESH_BACKOFF_FACTOR;

      renderView(page, currentRoute);
      stale.replaceChildren();
    } catch (error) {
      if (renderId !== latestRenderId) return;
      if (error instanceof InvalidSelection)
        return renderView(messageView("Invalid link", h("p", {}, error.message)), currentRoute);
      if (error instanceof AbortedError) return showStopped(currentRoute);
      failures += 1;
      showError(error, currentRoute);
    } finally {
      clearTimeout(loadingTimer);
    }
  }

  const elapsed_s = (performance.now() - startedAt) / 1000;
  const wait_s = chooseWait_s(refreshInterval_s, elapsed_s, backoffFactor);
  if (refreshInterval_s) timer = setTimeout(refresh, wait_s * 1000);
}

const messageView = (title, ...content) => ({
  title,
  isMessage: true,
  nodes: [h("section", { class: "panel" }, h("div", { class: "empty" }, h("h1", {}, title), content))],
});

const showStopped = (currentRoute) =>
  renderView(
    messageView(
      "Stopped",
      h("p", {}, "Loading was stopped before the view was complete."),
      button("Reload", () => refresh({ force: true })),
    ),
    currentRoute,
  );

const ERROR_TITLES = { 403: "Permission denied", 404: "Not found" };

// Show an error instead of the view, or above it if there is earlier data to keep.
function showError(error, currentRoute) {
  if (!(error instanceof ApiError || error instanceof UnreachableError)) console.error(error);
  const message = /[.!?]$/.test(error.message) ? error.message : `${error.message}.`;

  const hasData = displayedPage && !displayedPage.isMessage;
  if (!hasData) {
    const title = ERROR_TITLES[error.status] ?? "Cannot load this view";
    renderView(messageView(title, h("p", {}, message), h("p", {}, "Retrying automatically.")), currentRoute);
    return;
  }

  // While this peer is unreachable, the banner of `pollHealth` already reports that.
  patchChildren(
    stale,
    !isDisconnected &&
      h(
        "div",
        { class: "notice bad-notice" },
        stateIcon("dead"),
        `${message} The data shown may be stale. Retrying automatically.`,
      ),
  );
}

// Report that this peer is unreachable, with links to the current view on the other peers.
function describeDisconnection() {
  const urlOnPeer = (address) => `${location.protocol}//${address}/${location.hash}`;
  const peers = Object.values(health?.peers ?? {});
  const otherPeers = peers.filter(({ id, serviceAddress }) => id !== session.peer && serviceAddress);
  const links = otherPeers.map(({ id, serviceAddress }) => [
    " ",
    h(
      "a",
      {
        href: urlOnPeer(serviceAddress),
        onclick: (event) => {
          // The user may have opened another view since the link was rendered.
          event.target.href = urlOnPeer(serviceAddress);
        },
      },
      id,
    ),
  ]);
  return ["This peer is not responding. Retrying automatically.", links.length > 0 && [" Open this view on", links]];
}

// Show `problem` in the banner and disable all actions. If it is null, remove the banner and enable them.
function showOutage(problem) {
  if (!problem) {
    outage.replaceChildren();
    disableActions("");
    return;
  }

  outage.replaceChildren(h("div", { class: "notice bad-notice" }, stateIcon("dead"), h("span", {}, problem)));
  disableActions(isDisconnected ? "This peer is not responding" : "Changes are disabled while there is no leader");
}

// Poll the verdict on the cluster, and refresh the view when it changes.
async function pollHealth() {
  const previous = health;
  const wasDisconnected = isDisconnected;
  try {
    if (!document.hidden) {
      health = await fetchHealth();
      isDisconnected = false;
    }
  } catch (error) {
    if (error instanceof UnreachableError) isDisconnected = true;
  }

  // A problem is rendered only when it starts, so that a screen reader announces it once.
  if (wasDisconnected !== isDisconnected || previous?.outage !== health?.outage) {
    showOutage(isDisconnected ? describeDisconnection() : health?.outage && `${capitalize(health.outage)}.`);
    updateLiveIndicator();
  }
  updateFooter();

  const keys = ["summary", "outage", "leader", "is_healthy"];
  const hasChanged = previous && keys.some((key) => previous[key] !== health[key]);
  if (hasChanged || wasDisconnected !== isDisconnected) refresh();
  setTimeout(pollHealth, HEALTH_POLL_MS);
}

function userInfo() {
  if (!session.user) return h("div", {}, "Authentication is disabled");

  const roles = hasRole("admin") ? "admin" : session.roles.join(", ") || "none";
  return h("div", {}, `${session.user} (roles: ${roles}). `, button("Sign out", signOut, "quiet"));
}

// Show the leader, the number of available voters and the current user at the bottom of the sidebar.
function updateFooter() {
  const cluster = health?.leader
    ? [h("b", {}, health.availability), `, leader ${health.leader}`]
    : h("b", {}, "No leader");

  patchChildren(
    footer,
    isDisconnected ? h("div", { class: "bad" }, "This peer is not responding") : health && h("div", {}, cluster),
    h("div", {}, `Served by ${session.peer}, z4 ${session.version}`),
    userInfo(),
  );
}

const UNREVOKED =
  "You are signed out in this browser, but the peer did not confirm it. The token of a password login may remain valid for up to a day.";

const ENDED = "Your session has ended, because the peer has restarted or your token is no longer valid.";

// Ask for the password instead of reloading the page, if that would discard a form or a query.
renewal.ask = async () => {
  if (!document.querySelector("dialog[open], .editor, .reschedule:not([hidden])")) return false;

  const password = h("input", { name: "password", type: "password", required: true, autocomplete: "current-password" });
  const renewing = showDialog({
    title: "Sign in again",
    body: [
      h("p", {}, `${ENDED} Sign in to continue with what you have entered.`),
      h("label", { class: "labeled-input" }, `Password of ${session.user}`, password),
    ],
    submitLabel: "Sign in",
    run: async () => {
      await renewSession(session.user, password.value).catch((error) => {
        throw error.status === 401 ? new Error("Invalid password.") : error;
      });
      return true;
    },
  });
  password.closest("dialog")?.classList.add("concealing");
  password.focus();
  return Boolean(await renewing);
};

function showSignIn() {
  const errorMessage = h("p", { class: "bad", role: "alert" });
  if (parseRoute().query.has("unrevoked")) errorMessage.append(UNREVOKED);
  else if (sessionStorage.getItem(SESSION_ENDED)) errorMessage.append(ENDED);
  const field = (title, attributes) => h("label", {}, title, h("input", attributes));
  const methods = {
    token: [field("Token", { name: "token", type: "password", required: true, autocomplete: "current-password" })],
    password: [
      field("User", { name: "user", required: true, autocomplete: "username", autocapitalize: "none" }),
      field("Password", { name: "password", type: "password", required: true, autocomplete: "current-password" }),
    ],
  };

  const fields = h("div", {});
  const onSelect = (method) => {
    const other = method === "token" ? "password" : "token";
    fields.replaceChildren(
      ...methods[method],
      button(`Use a ${other} instead`, () => onSelect(other), "quiet"),
    );
    fields.querySelector("input")?.focus();
  };

  const onSubmit = async (event) => {
    event.preventDefault();
    const input = Object.fromEntries(new FormData(event.target));
    try {
      onSignedIn(await authenticate({ ...input, token: readField(event.target, "token") }));
    } catch (error) {
      const unknown = input.token ? "Invalid token." : "Invalid user name or password.";
      errorMessage.replaceChildren(error.status === 401 ? unknown : error.message);
    }
  };

  main.replaceChildren(
    h(
      "section",
      { class: "panel sign-in" },
      h(
        "form",
        { class: "empty", onsubmit: onSubmit },
        h("h1", {}, "Sign in"),
        h(
          "p",
          {},
          "Use a token from ",
          h("code", {}, "z4 user add"),
          ", or your SQL user name and password. Credentials are stored only in this browser's memory, until you close or reload the last tab.",
        ),
        fields,
        errorMessage,
        h("button", { class: "button main" }, "Sign in"),
      ),
    ),
  );
  onSelect("token");
}

async function onSearch(event) {
  event.preventDefault();
  const field = event.target.elements.find;
  const text = field.value.trim();
  if (!text) return;
  field.blur();

  location.hash = (await findTaskAddress(text)) ?? toTasks({ q: text });
  field.value = "";
}

// Render buttons of which one is pressed. Each option is [value, text, optional label for screen readers].
function toggleGroup(name, options, getValue, onSelect) {
  const buttons = options.map(([value, text, title]) =>
    h(
      "button",
      {
        type: "button",
        "aria-pressed": String(value === getValue()),
        "aria-label": title,
        onclick: () => {
          onSelect(value);
          for (const [index, [optionValue]] of options.entries()) {
            buttons[index].setAttribute("aria-pressed", String(optionValue === getValue()));
          }
        },
      },
      text,
    ),
  );
  return h("div", { class: "switch", role: "group", "aria-label": name }, buttons);
}

function renderLayout() {
  const root = document.documentElement;
  const dark = matchMedia("(prefers-color-scheme: dark)");
  const savedTheme = localStorage.getItem("z4-theme");
  if (savedTheme) root.dataset.theme = savedTheme;

  document.body.replaceChildren(
    h(
      "aside",
      { class: "sidebar" },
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
      h("a", { class: "brand", href: "#/" }, logo(), h("div", {}, h("b", {}, "z4"), clusterName)),
      h(
        "form",
        { class: "find", role: "search", onsubmit: onSearch },
        h("input", {
          name: "find",
          placeholder: "Find a task",
          "aria-label": "Find a task by ID, link, argument or metadata value",
          autocomplete: "off",
        }),
        h("kbd", {}, "/"),
      ),
      nav,
      pins,
      h(
        "div",
        { class: "footer" },
        footer,
        h(
          "div",
          { class: "switches" },
          toggleGroup(
            "Time zone",
            [
              ["utc", "UTC"],
              ["local", "Local", `Local: ${Intl.DateTimeFormat().resolvedOptions().timeZone}`],
            ],
            () => (isLocal() ? "local" : "utc"),
            (value) => {
              setLocal(value === "local");
              if (session) refresh({ force: true });
            },
          ),
          toggleGroup(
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
    h("div", { class: "page" }, outage, stale, age, main),
    toasts,
  );
}

// A page cannot delete the entries of its history, whose addresses contain searches and queries. Each entry therefore
// gets an ID that is deleted with the user's other data, and loses its address if it is visited after that.
function guardHistoryEntry() {
  const owner = localStorage.getItem("z4-history");
  if (history.state && history.state !== owner) history.replaceState(null, "", "#/");
  if (session) history.replaceState(owner, "");
}

installShortcuts(main, Object.values(VIEWS));
addEventListener("hashchange", () => {
  guardHistoryEntry();
  // Open dialogs and in-flight requests belong to the previous view.
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  abortViewRequests();
  scrollTo(0, 0);
  if (document.activeElement instanceof HTMLElement) document.activeElement.blur();
  getSelection()?.removeAllRanges();
  resetView();
  if (!session) return;
  main.setAttribute("aria-busy", "true");
  refresh({ force: true });
});
document.addEventListener("visibilitychange", () => {
  if (!document.hidden && session) refresh();
});

async function start() {
  try {
    onSignedIn(await fetchSession());
  } catch (error) {
    if (error.status !== 401) {
      main.replaceChildren(h("p", {}, `${error.message} Retrying automatically.`));
      return setTimeout(start, 2000);
    }
    showSignIn();
    return requestCredentialsFromTabs(() => fetchSession().then(onSignedIn, () => {}));
  }
}

function onSignedIn(newSession) {
  session = newSession;
  if (session.cluster) clusterName.replaceChildren(session.cluster);

  // The previous user may have left without signing out. The address can contain that user's search or query.
  const user = session.user ?? "";
  if ((localStorage.getItem("z4-user") ?? user) !== user) {
    clearStorage();
    history.replaceState(null, "", "#/");
  }
  localStorage.setItem("z4-user", user);
  localStorage.setItem("z4-history", localStorage.getItem("z4-history") ?? String(Math.random()));
  guardHistoryEntry();
  sessionStorage.removeItem(SESSION_ENDED);

  main.replaceChildren();
  refresh({ force: true });
  pollHealth();
  setInterval(updateAgeNote, 1000);
}

guardHistoryEntry();
renderLayout();
start();
