// The client for the JSON and SQL APIs of the peer that served this page. Credentials are stored in memory and shared
// with other tabs.

// The value of the `authorization` header, or null if the user is not signed in.
/** @type {string | null} */
let authorization = null;
// True once this page may display a user's data. From then on, only a reload changes the user.
let hasSession = false;
// True if the token came from a password login. The peer forgets such a token when it restarts.
let isPasswordLogin = false;
// The key in `sessionStorage` that tells the reloaded page why it asks the user to sign in.
export const SESSION_ENDED = "z4-session-ended";

// Discard the page with all its data. `hash` is the view to open after the next sign-in.
function restart(hash = location.hash) {
  authorization = null;
  document.body.replaceChildren();
  history.replaceState(history.state, "", `${location.pathname}${hash}`);
  location.reload();
}

let onCredentials = () => {};
const tabs = new BroadcastChannel("z4-authorization");
tabs.addEventListener("message", ({ data }) => {
  if (data === "wanted") {
    if (hasSession && authorization) tabs.postMessage({ authorization, isPasswordLogin });
  } else if (data === "signed out") {
    restart("");
  } else if (data === "signed in") {
    restart();
  } else if (!authorization) {
    ({ authorization, isPasswordLogin } = data);
    onCredentials();
  }
});

// The theme and the time zone describe the browser. Everything else that is stored belongs to a user.
export function clearStorage() {
  const kept = ["z4-theme", "z4-zone"];
  for (const name of Object.keys(localStorage)) if (!kept.includes(name)) localStorage.removeItem(name);
}

const toBinaryString = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

export const encodeBase64 = (text) => btoa(toBinaryString(text));
export const decodeBytes = (encoded) => Uint8Array.from(atob(encoded), (character) => character.charCodeAt(0));

// Decode base64 to a string, or return null if the bytes are not valid UTF-8.
export const decodeText = (encoded) => {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(decodeBytes(encoded));
  } catch {
    return null;
  }
};

const toBasic = (user, password) => `Basic ${encodeBase64(`${user}:${password}`)}`;

// Sign in and resolve to the session. A password is sent only once, in exchange for a session token.
export const signIn = async ({ token = "", user = "", password = "" }) => {
  // A header cannot contain other characters, and no token does.
  if (/[^ -~]/.test(token)) throw new ApiError(401, {});

  authorization = token ? `Bearer ${token}` : toBasic(user, password);
  isPasswordLogin = !token;
  try {
    const current = await fetchSession();
    if (current.token) authorization = `Bearer ${current.token}`;
    tabs.postMessage("signed in");
    return current;
  } catch (error) {
    authorization = null;
    throw error;
  }
};

// Replace the token of a password login that has ended, without reloading the page.
export async function renewSession(user, password) {
  const { token } = await sendRequest("v1/session", undefined, { login: toBasic(user, password) });
  authorization = `Bearer ${token}`;
}

// `ask` is called when a password login has ended. It resolves to true after `renewSession`, or else to false.
/** @type {{ask: () => Promise<boolean>, asking: Promise<boolean> | null}} */
export const renewal = { ask: async () => false, asking: null };

// Resolve to true if the session has been renewed. Otherwise, discard the page.
async function handleEndedSession() {
  if (isPasswordLogin) {
    renewal.asking ??= renewal.ask();
    const isRenewed = await renewal.asking;
    renewal.asking = null;
    if (isRenewed) return true;
  }
  sessionStorage.setItem(SESSION_ENDED, "true");
  restart();
  return false;
}

// Return true if a session's user has access to a name, or to all names that match a pattern.
export const isGranted = ({ namespaces }, name) =>
  namespaces.some((granted) => (granted.endsWith("*") ? name.startsWith(granted.slice(0, -1)) : granted === name));

// End the session in every tab, and revoke the token of a password login.
export async function signOut() {
  hasSession = false;
  const revoking = sendRequest("v1/session", undefined, { method: "DELETE", requestTimeout_ms: 5000 });
  authorization = null;
  document.body.replaceChildren();
  clearStorage();
  tabs.postMessage("signed out");

  const isRevoked = await revoking.then(
    () => true,
    ({ status }) => status === 401,
  );
  restart(isRevoked ? "" : "#/?unrevoked");
}

// Request credentials from other tabs, and call `callback` if one sends them.
export function requestCredentialsFromTabs(callback) {
  onCredentials = callback;
  tabs.postMessage("wanted");
}

// The peer's messages for these reasons name request fields that the user has never seen.
const CONFLICTS = {
  KEY_CHANGED: "Another user has changed or deleted this key in the meantime. Nothing was changed.",
  WRONG_ETAG: "This task has changed in the meantime. Nothing was changed.",
};

export class ApiError extends Error {
  constructor(status, content) {
    super(CONFLICTS[content.reason] ?? content.message ?? `the peer responded with HTTP status ${status}`);
    this.status = status;
    this.code = content.code;
    this.reason = content.reason;
    this.corrected = content.corrected;
  }
}

// The MySQL error code for a query timeout.
export const QUERY_TIMEOUT = 3024;
// The longest timeout that a query can request. The peer shortens it to its statement timeout.
export const LONG_TIMEOUT_MS = 3_600_000;
export class UnreachableError extends Error {}
export class AbortedError extends Error {}

// Return true if a query failed because the peer's SQL process is disabled, starting or not responding.
export const isSqlDown = (error) =>
  error instanceof UnreachableError || ["SQL_OFF", "SQL_STARTING"].includes(error.reason);

// Aborts the current view's requests. The peer cancels a query when its client disconnects.
let viewController = new AbortController();

export const abortViewRequests = () => {
  viewController.abort();
  viewController = new AbortController();
};

// How far the oldest data of the current view may be behind the cluster. The console accepts stale data, and says so.
export const staleness = { lag_ms: 0 };

async function sendRequest(path, body, options = {}) {
  const {
    method = body === undefined ? "GET" : "POST",
    reason = "",
    login = "",
    cancelWithView = false,
    requestTimeout_ms = 35_000,
    unreachableMessage = "This peer is not responding.",
    returnsText = false,
  } = options;
  const credentials = login || authorization;
  /** @type {Record<string, string>} */
  const headers = credentials ? { authorization: credentials } : {};
  if (body !== undefined) headers["content-type"] = "application/json";
  if (reason?.trim()) {
    headers["z4-reason"] = encodeURIComponent(reason.trim().toWellFormed());
    headers["z4-reason-kind"] = "other";
  }

  const timeoutSignal = AbortSignal.timeout(requestTimeout_ms);
  const viewSignal = cancelWithView ? viewController.signal : null;
  let response;
  let text;
  try {
    response = await fetch(path, {
      method,
      headers,
      credentials: "omit",
      signal: viewSignal ? AbortSignal.any([timeoutSignal, viewSignal]) : timeoutSignal,
      ...(body === undefined ? {} : { body: JSON.stringify(body) }),
    });
    text = await response.text();
  } catch {
    if (viewSignal?.aborted) throw new AbortedError("Stopped.");
    throw new UnreachableError(unreachableMessage);
  }

  if (returnsText && response.ok) return text;

  let content;
  try {
    content = JSON.parse(text);
  } catch {
    content = { message: text.trim() };
  }

  // The token has expired or was removed. The peer has not executed the request, so it can be repeated.
  if (response.status === 401 && hasSession && !login) {
    const isRenewed = authorization !== null && (authorization !== credentials || (await handleEndedSession()));
    if (isRenewed) return sendRequest(path, body, options);
  }
  if (!response.ok) throw new ApiError(response.status, content);

  staleness.lag_ms = Math.max(staleness.lag_ms, Number(content.lag_ms ?? response.headers.get("z4-lag-ms")));
  return content;
}

// How long a finished task stays in the SQL view `recent_failures` of this peer.
export let recentHours;

export async function fetchSession() {
  const session = await sendRequest("v1/session");
  hasSession = true;
  recentHours = session.recent_hours;
  return session;
}

export const fetchOverview = () => sendRequest("v1/overview", undefined, { cancelWithView: true });
export const fetchHistory = () => sendRequest("v1/cluster/history");
export const fetchHealth = () => sendRequest("v1/cluster/history?points=0", undefined, { requestTimeout_ms: 5000 });

export const fetchExplanation = (namespace, id) =>
  sendRequest(`v1/explain?${new URLSearchParams({ namespace, task_id: id })}`, undefined, { cancelWithView: true });

// `ids` has the IDs of each namespace, separated by commas.
export const fetchExport = (ids) =>
  sendRequest("v1/export", ids, { requestTimeout_ms: LONG_TIMEOUT_MS, returnsText: true });

// The RPCs that can read stale data.
const MAY_BE_STALE = /\/(GetTask|GetNamespace|ListLimits|ListQuotas|ListSchedules)$/;

// Call an RPC. The `reason` of a change is sent as a header, because every method accepts one.
export async function call(method, message = {}, requestTimeout_ms) {
  const allowsStale = MAY_BE_STALE.test(method) && !("linearizable" in message);
  const { reason, ...request } = allowsStale ? { ...message, allowStale: true } : message;
  const response = await sendRequest(`z4.${method}`, request, { reason, requestTimeout_ms });

  // A follower may not have applied the change yet. A linearizable read makes it catch up before the view reloads.
  const isRead = /\/(Get|List)/.test(method);
  if (!isRead) {
    const read = { pageSize: 1, linearizable: true };
    await sendRequest("z4.Schedules/ListSchedules", read, { requestTimeout_ms: 2000 }).catch(() => {});
  }
  return response;
}

// SQL runs in a separate process, which can hang while the peer itself still responds.
export const runQuery = (query, params = [], settings = {}) => {
  const { cancelWithView = true, timeout_ms = 2000, ...options } = settings;
  return sendRequest(
    "v1/sql",
    { query, params, timeout_ms, consistency: "local", ...options },
    {
      cancelWithView,
      requestTimeout_ms: timeout_ms + 8000,
      unreachableMessage: "The SQL process on this peer is not responding.",
    },
  );
};

const toObjects = ({ columns, rows }) =>
  rows.map((row) => Object.fromEntries(row.map((cell, index) => [columns[index].name, cell])));

// In `a = 'why?' AND b = ?`, this matches the whole string and then the placeholder.
const STRING_OR_PLACEHOLDER = /'(?:[^'\\]|\\.)*'|\?/gs;

// Write a string or a number as a SQL literal.
export const literal = (value) =>
  typeof value === "number" ? String(value) : `'${value.replaceAll("\\", "\\\\").replaceAll("'", "''")}'`;

// Substitute the parameters into a query, so that the user can run it in another client.
export const inlineParams = (query, params) => {
  const remaining = [...params];
  return query.replace(STRING_OR_PLACEHOLDER, (token) => (token === "?" ? literal(remaining.shift()) : token));
};

const TRUNCATED_WARNING = 1265;
// The reasons why the rows that `queryRows` returned for the current view are incomplete.
export const truncationNotes = new Set();

// Resolve to the rows as objects. The array's `sql` property is the statement, with the parameters filled in.
export const queryRows = async (query, params, options) => {
  const response = await runQuery(query, params, options);
  for (const { code, message } of response.warnings) if (code === TRUNCATED_WARNING) truncationNotes.add(`${message}.`);
  if (response.truncated) truncationNotes.add(`This view uses only the first ${response.rows.length} rows of a query.`);
  return Object.assign(toObjects(response), { sql: inlineParams(query, params ?? []) });
};

// Describe the rows of a query with LIMIT, which must select COUNT(*) OVER () AS row_count.
export const describeShown = (rows, order) =>
  rows[0]?.row_count > rows.length ? `${order} (${rows.length} of ${rows[0].row_count})` : order;

const PAGE_ROWS = 10_000;

// Return at most `limit` rows. `buildQuery` returns the query for the rows after a row, or for the first ones.
export async function queryAll(buildQuery, limit, options) {
  const rows = [];
  while (rows.length < limit) {
    const pageRows = Math.min(PAGE_ROWS, limit - rows.length);
    const response = await runQuery(`${buildQuery(rows.at(-1))} LIMIT ${pageRows}`, [], {
      ...options,
      max_rows: PAGE_ROWS,
    });
    rows.push(...toObjects(response));

    // A response is also truncated at 16 MiB.
    if (!response.truncated && response.rows.length < pageRows) break;
  }
  return rows;
}

export const placeholders = (values) => values.map(() => "?").join(", ");

// All stored columns of `tasks`, including the invisible ones. A view would also return several copies of the payload.
export const TASK_COLUMNS = `tasks.*,
  lease_owner, lease_until, last_attempt_at, request_id, expire_at, lateness_ms, lease_token, priority, group_name,
  limit_key, result, progress, batch, after_batch, traceback, batch_result, scope, error_fingerprint, failures,
  last_step, steps, schedule, created_by, producer_host, producer_process, producer_release, worker_name,
  worker_release, error_kind, is_failing, first_lateness_ms`;
