// Sends JSON calls to one cluster, through any endpoint at which that cluster responds.

import { Rejected } from "./errors.js";

const INITIAL_BACKOFF_MS = 50,
  MAX_BACKOFF_MS = 500,
  /** The first timeouts are short, because a load balancer may have chosen a frozen peer. Slow attempts raise them. */
  PROBE_TIMEOUT_MS = 1_000,
  CALL_TIMEOUT_MS = 3_000,
  MAX_TIMEOUT_FACTOR = 5,
  /** How long to wait for the other endpoints after one has reported its cluster. */
  PROBE_GRACE_MS = 1_000,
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
  private readonly urls: string[];
  /** The verified endpoints that have not failed since. Calls go to the first one. */
  private usable: string[] = [];
  private probing: Promise<void> | undefined;

  constructor(
    endpoints: string | string[],
    private readonly token: Token,
  ) {
    this.urls = [endpoints].flat().map((item) => (item.includes("://") ? item : `http://${item}`).replace(/\/$/, ""));
    if (!this.urls.length) throw new Error("endpoints: must contain at least one address, such as 127.0.0.1:6355");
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
      let url: string | undefined;
      try {
        if (!this.usable.length) await (this.probing ??= this.probe(factor).finally(() => (this.probing = undefined)));
        signal?.throwIfAborted();
        url = this.usable[0];
        if (url) return await this.callOnce<Result>(url, method, request(), timeoutMs, signal, this.id);
      } catch (error) {
        if (error instanceof Rejected || signal?.aborted || performance.now() + backoffMs >= deadlineMs) throw error;
        this.usable = this.usable.filter((item) => item !== url);
        if (performance.now() - startedMs > PROBE_TIMEOUT_MS / 2) factor = Math.min(1.5 * factor, MAX_TIMEOUT_FACTOR);
      }
      await sleep(backoffMs, signal);
    }
  }

  /** Find the endpoints that belong to the worker's cluster. Throws `Rejected` if they belong to several. */
  private async probe(timeoutFactor: number): Promise<void> {
    const found = new Map<string, Identity>(),
      finished = new AbortController();
    let grace: ReturnType<typeof setTimeout> | undefined,
      failure: unknown = new Error(`no response from ${this.urls.join(", ")}`);
    const probeOne = async (url: string) => {
      try {
        found.set(url, await this.identify(url, timeoutFactor * PROBE_TIMEOUT_MS, finished.signal));
        grace ??= setTimeout(() => finished.abort(), PROBE_GRACE_MS);
      } catch (error) {
        failure = error;
      }
    };
    await Promise.all(this.urls.map(probeOne));
    clearTimeout(grace);
    if (!found.size) throw failure;
    this.adopt(found);
    const members = this.urls.filter((url) => found.get(url)?.clusterId === this.id);
    this.usable = members.length ? members : [...found.keys()];
  }

  /** Adopt the endpoints' cluster, unless it may be an unrelated one that took over some of them. */
  private adopt(found: Map<string, Identity>): void {
    const identified = [...found].filter(([, { clusterId }]) => clusterId),
      owners = identified.map(([url, { clusterId }]) => `${url} to cluster ${clusterId}`).join(", ");
    if (new Set(identified.map(([, { clusterId }]) => clusterId)).size > 1)
      throw new Rejected(
        `the endpoints belong to different clusters (${owners}). Pass the endpoints of one cluster only.`,
        "cluster_mismatch",
      );
    const { clusterId = this.id, formerClusterIds = [] } = identified[0]?.[1] ?? {};
    if (this.id && clusterId !== this.id && !formerClusterIds.includes(this.id) && found.size < this.urls.length)
      throw new Error(`the endpoints no longer belong to cluster ${this.id} (${owners})`);
    this.id = clusterId;
  }

  private async identify(url: string, timeoutMs: number, signal: AbortSignal): Promise<Identity> {
    try {
      // A peer without a leader fails this check and closes the connection, so a load balancer can choose again.
      if (this.urls.length === 1) await this.callOnce(url, "Admin/CheckHealth", {}, timeoutMs, signal, "");
      return await this.callOnce<Identity>(url, "Admin/GetClusterId", {}, timeoutMs, signal, "");
    } catch (error) {
      // The call itself then reports why the endpoint rejects this worker.
      if (error instanceof Rejected) return {};
      throw error;
    }
  }

  private async callOnce<Result>(
    url: string,
    method: string,
    request: object,
    timeoutMs: number,
    signal: AbortSignal | undefined,
    clusterId: string,
  ): Promise<Result> {
    const controller = new AbortController(),
      end = () => controller.abort(),
      timer = setTimeout(() => controller.abort(new Error(`no response from ${url}`)), timeoutMs);
    signal?.addEventListener("abort", end);
    try {
      const token = typeof this.token === "string" ? this.token : await this.token();
      const response = await fetch(`${url}/z4.${method}`, {
        method: "POST",
        headers: {
          "content-type": "application/json",
          ...(clusterId && { "z4-cluster-id": clusterId }),
          ...(token && { authorization: `Bearer ${token}` }),
        },
        body: JSON.stringify(request),
        signal: controller.signal,
      });
      if (response.ok) return (await response.json()) as Result;
      const failure = (await response.json().catch(() => ({}))) as { code?: string; message?: string },
        code = failure.code ?? "unavailable",
        message = failure.message ?? `${method} failed with HTTP status ${response.status}`;
      throw RETRYABLE_CODES.has(code) ? new Error(message) : new Rejected(message, code);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
      // `fetch` frees a connection only in the next loop iteration, and the next call should use the probed one.
      if (!clusterId) await sleep(1);
    }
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
