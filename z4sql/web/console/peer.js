// The client for the JSON and SQL APIs of the peer that served this page. Credentials are stored in memory and shared
// with other tabs.

// The value of the `authorization` header, or null if the user is not signed in.
let shown = null;
const tabs = new BroadcastChannel("z4-authorization");
tabs.addEventListener("message", ({ data }) => {
  if (data === "wanted") shown && tabs.postMessage({ shown });
  else if (data === "signed out") shown = null;
  else if (!shown) shown = data.shown;
});
const bytes = (text) => Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
export const base64 = (text) => btoa(bytes(text));
export const bytesOf = (coded) => Uint8Array.from(atob(coded), (letter) => letter.charCodeAt(0));
// Decode base64 to a string, or return null if the bytes are not valid UTF-8.
export const textOf = (coded) => {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytesOf(coded));
  } catch {
    return null;
  }
};
// Sign in and resolve to the session. A password is sent only once, in exchange for a session token.
export const signIn = async ({ token, user, password }) => {
  shown = token ? `Bearer ${token}` : `Basic ${base64(`${user}:${password}`)}`;
  try {
    const known = await session();
    if (known.token) shown = `Bearer ${known.token}`;
    tabs.postMessage({ shown });
    return known;
  } catch (error) {
    shown = null;
    throw error;
  }
};
export const signOut = () => {
  shown = null;
  tabs.postMessage("signed out");
};
// Request credentials from other tabs, waiting 100 ms. Resolves to true if there are credentials.
export const askOtherTabs = async () => {
  tabs.postMessage("wanted");
  await new Promise((resolve) => setTimeout(resolve, 100));
  return shown !== null;
};

export class Refused extends Error {
  constructor(status, told) {
    super(told.message ?? `the peer responded with HTTP status ${status}`);
    Object.assign(this, { status, code: told.code, reason: told.reason, corrected: told.corrected });
  }
}
// The MySQL error code for a query timeout.
export const TOOK_TOO_LONG = 3024;
export class Silent extends Error {}
export class Stopped extends Error {}

// Aborts the current view's requests. The peer cancels a query when its client disconnects.
let view = new AbortController();
export const stopReading = () => {
  view.abort();
  view = new AbortController();
};

async function ask(
  path,
  body,
  { ofView = false, patience_ms = 35_000, silence = "This peer is not responding." } = {},
) {
  const headers = shown ? { authorization: shown } : {},
    signal = AbortSignal.timeout(patience_ms),
    ends = ofView ? view.signal : null;
  if (body !== undefined) headers["content-type"] = "application/json";
  let answer, text;
  try {
    answer = await fetch(path, {
      method: body === undefined ? "GET" : "POST",
      headers,
      credentials: "omit",
      signal: ends ? AbortSignal.any([signal, ends]) : signal,
      ...(body === undefined ? {} : { body: JSON.stringify(body) }),
    });
    text = await answer.text();
  } catch {
    if (ends?.aborted) throw new Stopped("Stopped.");
    throw new Silent(silence);
  }
  let told;
  try {
    told = JSON.parse(text);
  } catch {
    told = { message: text.trim() };
  }
  if (!answer.ok) throw new Refused(answer.status, told);
  return told;
}
export const session = () => ask("v1/session");
export const overview = () => ask("v1/overview", undefined, { ofView: true });
export const history = (brief = false) => ask(`v1/cluster/history${brief ? "?points=0" : ""}`);
export const explain = (namespace, id) =>
  ask(`v1/explain?${new URLSearchParams({ namespace, task_id: id })}`, undefined, { ofView: true });
export const call = (method, request = {}, patience_ms) => ask(`z4.${method}`, request, { patience_ms });
// SQL runs in a separate process, which can hang while the peer itself still responds.
export const sql = (query, params = [], { ofView = true, timeout_ms = 2000, ...options } = {}) =>
  ask(
    "v1/sql",
    { query, params, timeout_ms, ...options },
    { ofView, patience_ms: timeout_ms + 8000, silence: "The SQL process on this peer is not responding." },
  );
const named = ({ columns, rows: found }) =>
  found.map((row) => Object.fromEntries(row.map((cell, at) => [columns[at].name, cell])));
export const rows = async (query, params, options) => named(await sql(query, params, options));
// Return [rows, truncated]. A response is truncated at the row limit or at 16 MiB.
export const rowsAndMore = async (query, params, options) => {
  const answer = await sql(query, params, options);
  return [named(answer), answer.truncated];
};
export const places = (values) => values.map(() => "?").join(", ");
