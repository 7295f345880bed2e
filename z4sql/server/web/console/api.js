// The client for the JSON and SQL APIs of the peer that served this page. Credentials are stored in memory and shared
// with other tabs.

// The value of the `authorization` header, or null if the user is not signed in.
/** @type {string | null} */
let authorization = null;
const tabs = new BroadcastChannel("z4-authorization");
tabs.addEventListener("message", ({ data }) => {
  if (data === "wanted") {
    if (authorization) tabs.postMessage({ authorization });
  } else if (data === "signed out") {
    authorization = null;
  } else if (!authorization) {
    authorization = data.authorization;
  }
});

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

// Sign in and resolve to the session. A password is sent only once, in exchange for a session token.
export const signIn = async ({ token = "", user = "", password = "" }) => {
  authorization = token ? `Bearer ${token}` : `Basic ${encodeBase64(`${user}:${password}`)}`;
  try {
    const current = await fetchSession();
    if (current.token) authorization = `Bearer ${current.token}`;
    tabs.postMessage({ authorization });
    return current;
  } catch (error) {
    authorization = null;
    throw error;
  }
};

export const signOut = () => {
  authorization = null;
  tabs.postMessage("signed out");
};

// Request credentials from other tabs, waiting 100 ms. Resolves to true if there are credentials.
export const requestCredentialsFromTabs = async () => {
  tabs.postMessage("wanted");
  await new Promise((resolve) => setTimeout(resolve, 100));
  return authorization !== null;
};

export class ApiError extends Error {
  constructor(status, content) {
    super(content.message ?? `the peer responded with HTTP status ${status}`);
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

async function sendRequest(
  path,
  body,
  {
    reason = "",
    cancelWithView = false,
    requestTimeout_ms = 35_000,
    unreachableMessage = "This peer is not responding.",
  } = {},
) {
  /** @type {Record<string, string>} */
  const headers = authorization ? { authorization } : {};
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
      method: body === undefined ? "GET" : "POST",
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

  let content;
  try {
    content = JSON.parse(text);
  } catch {
    content = { message: text.trim() };
  }

  if (!response.ok) throw new ApiError(response.status, content);
  return content;
}

// How long a finished task stays in the SQL view `recent_failures` of this peer.
export let recentHours;

export async function fetchSession() {
  const session = await sendRequest("v1/session");
  recentHours = session.recent_hours;
  return session;
}

export const fetchOverview = () => sendRequest("v1/overview", undefined, { cancelWithView: true });
export const fetchHistory = (brief = false) => sendRequest(`v1/cluster/history${brief ? "?points=0" : ""}`);

export const fetchExplanation = (namespace, id) =>
  sendRequest(`v1/explain?${new URLSearchParams({ namespace, task_id: id })}`, undefined, { cancelWithView: true });

// Call an RPC. The `reason` of a change is sent as a header, because every method accepts one.
export async function call(method, message = {}, requestTimeout_ms) {
  const { reason, ...request } = message;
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
    { query, params, timeout_ms, ...options },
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

// Substitute the parameters into a query, so that the user can run it in another client.
export const inlineParams = (query, params) => {
  let index = 0;
  return query.replace(STRING_OR_PLACEHOLDER, (token) => {
    if (token !== "?") return token;

    const value = params[index];
    index += 1;
    if (typeof value === "number") return String(value);

    const escaped = String(value).replace(/\\/g, "\\\\").replace(/'/g, "''");
    return `'${escaped}'`;
  });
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

// Return [rows, truncated]. A response is truncated at the row limit or at 16 MiB.
export const queryPage = async (query, params, options) => {
  const response = await runQuery(query, params, options);
  return [toObjects(response), response.truncated];
};

export const placeholders = (values) => values.map(() => "?").join(", ");

// All stored columns of `tasks`, including the invisible ones. A view would also return several copies of the payload.
export const TASK_COLUMNS = `tasks.*,
  lease_owner, lease_until, last_attempt_at, request_id, expire_at, lateness_ms, lease_token, priority, group_name,
  limit_key, result, progress, batch, after_batch, traceback, batch_result, scope, error_fingerprint, failures,
  last_step, steps, schedule, created_by, producer_host, producer_process, producer_release, worker_name,
  worker_release, error_kind`;
