// Sends JSON calls to one cluster, through any endpoint at which that cluster responds.

import { Endpoint } from "./endpoint.js";
import { Rejected } from "./errors.js";

const INITIAL_BACKOFF_MS = 50,
  MAX_BACKOFF_MS = 500,
  /** The first timeouts are short, because a load balancer may have chosen a frozen peer. Slow attempts raise them. */
  PROBE_TIMEOUT_MS = 1_000,
  CALL_TIMEOUT_MS = 3_000,
  MAX_TIMEOUT_FACTOR = 5,
  /** How long to wait for the other endpoints after one has reported its cluster. */
  PROBE_GRACE_MS = 1_000,
  /** An outage is logged once it has lasted longer than an election takes, and then once a minute. */
  OUTAGE_MS = 5_000,
  WARNING_INTERVAL_MS = 60_000,
  /** The error codes of calls that may succeed if they are retried, possibly on another peer. */
  RETRYABLE_CODES = new Set([
    "unavailable",
    "deadline_exceeded",
    "resource_exhausted",
    "canceled",
    "internal",
    "aborted",
  ]);

interface Identity {
  /** Empty if the peer belongs to no cluster. */
  clusterId?: string;
  formerClusterIds?: string[];
}

/** An access token, or a function that returns the current one before each call. */
export type Token = string | (() => string | Promise<string>);

export class Cluster {
  /** The ID of the worker's cluster. Empty until an endpoint has reported one. */
  id = "";
  private readonly endpoints: Endpoint[];
  /** The verified endpoints that have not failed since. Calls go to the first one. */
  private usable: Endpoint[] = [];
  private probing: Promise<void> | undefined;
  /** When calls started to fail, and when that was last logged. It is undefined while calls succeed. */
  private outage: { startedMs: number; warnedMs?: number } | undefined;

  constructor(
    endpoints: string | string[],
    private readonly token: Token,
    private readonly log: (message: string) => void,
  ) {
    this.endpoints = [endpoints].flat().map((address) => new Endpoint(address));
    if (!this.endpoints.length) throw new Error("endpoints: must contain at least one address, such as 127.0.0.1:6355");
  }

  /**
   * Send a call, and retry it until a peer responds, `signal` aborts or `performance.now()` reaches `deadlineMs`.
   *
   * `request` builds the message for each attempt. `waitMs` is how long a peer may hold the request.
   *
   * @throws {Rejected} If the cluster rejects the call permanently.
   */
  async call<Result>(
    method: string,
    request: () => object,
    { waitMs = 0, deadlineMs = Infinity, signal }: { waitMs?: number; deadlineMs?: number; signal?: AbortSignal },
  ): Promise<Result> {
    let factor = 1;
    for (let backoffMs = INITIAL_BACKOFF_MS; ; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
      const startedMs = performance.now(),
        timeoutMs = waitMs + factor * CALL_TIMEOUT_MS;
      let endpoint: Endpoint | undefined;
      try {
        if (!this.usable.length) await (this.probing ??= this.probe(factor).finally(() => (this.probing = undefined)));
        signal?.throwIfAborted();
        endpoint = this.usable[0];
        if (endpoint) {
          const result = await this.callOnce<Result>(endpoint, method, request(), timeoutMs, signal, this.id);
          this.onSuccess();
          return result;
        }
      } catch (error) {
        if (error instanceof Rejected || signal?.aborted || performance.now() + backoffMs >= deadlineMs) throw error;
        this.onFailure(error, startedMs + waitMs);
        this.usable = this.usable.filter((item) => item !== endpoint);
        if (performance.now() - startedMs > PROBE_TIMEOUT_MS / 2) factor = Math.min(1.5 * factor, MAX_TIMEOUT_FACTOR);
      }
      await sleep(backoffMs, signal);
    }
  }

  private onSuccess(): void {
    if (this.outage?.warnedMs !== undefined) this.log(`cluster_reconnected endpoints=${this.endpoints}`);
    this.outage = undefined;
  }

  /** Record the failure of an attempt whose response was due at `dueMs`, and log an outage that lasts. */
  private onFailure(error: unknown, dueMs: number): void {
    const nowMs = performance.now(),
      outage = (this.outage ??= { startedMs: Math.min(dueMs, nowMs) }),
      durationMs = nowMs - outage.startedMs;
    if (durationMs < OUTAGE_MS || nowMs - (outage.warnedMs ?? -Infinity) < WARNING_INTERVAL_MS) return;

    outage.warnedMs = nowMs;
    const cause = error instanceof Error ? error.message : String(error);
    this.log(`cluster_unreachable endpoints=${this.endpoints} duration_s=${Math.round(durationMs / 1000)}: ${cause}`);
  }

  /** Find the endpoints that belong to the worker's cluster. Throws `Rejected` if they belong to several. */
  private async probe(timeoutFactor: number): Promise<void> {
    const found = new Map<Endpoint, Identity>(),
      finished = new AbortController();
    let grace: ReturnType<typeof setTimeout> | undefined,
      failure: unknown = new Error(`no response from ${this.endpoints.join(", ")}`);
    const probeOne = async (endpoint: Endpoint) => {
      try {
        found.set(endpoint, await this.identify(endpoint, timeoutFactor * PROBE_TIMEOUT_MS, finished.signal));
        grace ??= setTimeout(() => finished.abort(), PROBE_GRACE_MS);
      } catch (error) {
        failure = error;
      }
    };
    await Promise.all(this.endpoints.map(probeOne));
    clearTimeout(grace);
    if (!found.size) throw failure;
    this.adopt(found);
    const members = this.endpoints.filter((endpoint) => found.get(endpoint)?.clusterId === this.id);
    this.usable = members.length ? members : [...found.keys()];
  }

  /** Adopt the endpoints' cluster, unless it may be an unrelated one that took over some of them. */
  private adopt(found: Map<Endpoint, Identity>): void {
    const identified = [...found].filter(([, { clusterId }]) => clusterId),
      owners = identified.map(([endpoint, { clusterId }]) => `${endpoint} to cluster ${clusterId}`).join(", ");
    if (new Set(identified.map(([, { clusterId }]) => clusterId)).size > 1)
      throw new Rejected(
        `the endpoints belong to different clusters (${owners}). Pass the endpoints of one cluster only.`,
        "cluster_mismatch",
      );
    const { clusterId = this.id, formerClusterIds = [] } = identified[0]?.[1] ?? {};
    if (this.id && clusterId !== this.id && !formerClusterIds.includes(this.id) && found.size < this.endpoints.length)
      throw new Error(`the endpoints no longer belong to cluster ${this.id} (${owners})`);
    this.id = clusterId;
  }

  private async identify(endpoint: Endpoint, timeoutMs: number, signal: AbortSignal): Promise<Identity> {
    try {
      // A peer without a leader fails this check, which closes the connection, so a load balancer can choose again.
      if (this.endpoints.length === 1) await this.callOnce(endpoint, "Admin/CheckHealth", {}, timeoutMs, signal, "");
      return await this.callOnce<Identity>(endpoint, "Admin/GetClusterId", {}, timeoutMs, signal, "");
    } catch (error) {
      // The call itself then reports why the endpoint rejects this worker.
      if (error instanceof Rejected) return {};
      throw error;
    }
  }

  private async callOnce<Result>(
    endpoint: Endpoint,
    method: string,
    request: object,
    timeoutMs: number,
    signal: AbortSignal | undefined,
    clusterId: string,
  ): Promise<Result> {
    const token = typeof this.token === "string" ? this.token : await this.token(),
      headers = {
        ...(clusterId && { "z4-cluster-id": clusterId }),
        ...(token && { authorization: `Bearer ${token.trim()}` }),
      },
      { status, body } = await endpoint.post(`/z4.${method}`, headers, JSON.stringify(request), timeoutMs, signal);
    if (status === 200) return JSON.parse(body) as Result;

    const { code = "unavailable", message = `${method} failed with HTTP status ${status}` } = parseFailure(body);
    if (!RETRYABLE_CODES.has(code)) throw new Rejected(message, code);
    endpoint.disconnect();
    throw new Error(message);
  }
}

/** Return the fields of a peer's error. The error page of a proxy has none. */
function parseFailure(body: string): { code?: string; message?: string } {
  try {
    return JSON.parse(body) ?? {};
  } catch {
    return {};
  }
}

/** Wait for `ms` milliseconds. Resolve early, without an error, if `signal` aborts. */
export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, ms);
    signal?.addEventListener("abort", end);
    if (signal?.aborted) end();
  });
}
