// Calls one cluster as JSON, through any of the given endpoints at which that cluster responds.

import { Refused } from "./errors.js";

const PAUSE_FIRST_MS = 50,
  PAUSE_MAX_MS = 2_000,
  PROBE_TIMEOUT_MS = 5_000,
  /** How long to wait for the other endpoints after one has reported its cluster. */
  PROBE_GRACE_MS = 1_000,
  /** Ends of calls that may go otherwise at another time, or through another peer. */
  PASSING = new Set(["unavailable", "deadline_exceeded", "resource_exhausted", "canceled", "internal", "aborted"]);

interface Identity {
  /** Empty if the peer belongs to no cluster, or runs release 0.2.0 and denies the call. */
  clusterId?: string;
  formerClusterIds?: string[];
}

export class Cluster {
  /** The ID of the worker's cluster. Empty until an endpoint has reported one. */
  id = "";
  private readonly urls: string[];
  /** The verified endpoints that have not failed since. Calls go to the first one. */
  private usable: string[] = [];
  private probing: Promise<void> | undefined;

  constructor(
    endpoints: string | string[],
    private readonly token: string,
  ) {
    this.urls = [endpoints].flat().map((one) => (one.includes("://") ? one : `http://${one}`).replace(/\/$/, ""));
    if (!this.urls.length) throw new Error("name a peer of the cluster, for example 127.0.0.1:6355");
  }

  /** Call until a peer answers, `signal` aborts or `untilMs` (by `performance.now()`) is over. Throws `Refused`. */
  async call<Answer>(
    method: string,
    request: () => object,
    { timeoutMs, untilMs = Infinity, signal }: { timeoutMs: number; untilMs?: number; signal?: AbortSignal },
  ): Promise<Answer> {
    for (let pauseMs = PAUSE_FIRST_MS; ; pauseMs = Math.min(2 * pauseMs, PAUSE_MAX_MS)) {
      let url: string | undefined;
      try {
        if (!this.usable.length) await (this.probing ??= this.probe().finally(() => (this.probing = undefined)));
        signal?.throwIfAborted();
        url = this.usable[0];
        if (url) return await this.callOnce<Answer>(url, method, request(), timeoutMs, signal, this.id);
      } catch (error) {
        if (error instanceof Refused || signal?.aborted || performance.now() + pauseMs >= untilMs) throw error;
        this.usable = this.usable.filter((one) => one !== url);
      }
      await pause(pauseMs, signal);
    }
  }

  /** Find the endpoints that belong to the worker's cluster. Throws `Refused` if they belong to several. */
  private async probe(): Promise<void> {
    const found = new Map<string, Identity>(),
      finished = new AbortController();
    let grace: ReturnType<typeof setTimeout> | undefined,
      problem: unknown = new Error(`no peer of ${this.urls.join(", ")} responded`);
    const probeOne = async (url: string) => {
      try {
        found.set(url, await this.identify(url, finished.signal));
        grace ??= setTimeout(() => finished.abort(), PROBE_GRACE_MS);
      } catch (error) {
        problem = error;
      }
    };
    await Promise.all(this.urls.map(probeOne));
    clearTimeout(grace);
    if (!found.size) throw problem;
    this.adopt(found);
    const members = this.urls.filter((url) => found.get(url)?.clusterId === this.id);
    this.usable = members.length ? members : [...found.keys()];
  }

  /** Adopt the endpoints' cluster, unless it may be an unrelated one that took over some of them. */
  private adopt(found: Map<string, Identity>): void {
    const named = [...found].filter(([, { clusterId }]) => clusterId),
      owners = named.map(([url, { clusterId }]) => `${url} to cluster ${clusterId}`).join(", ");
    if (new Set(named.map(([, { clusterId }]) => clusterId)).size > 1)
      throw new Refused(
        `the endpoints belong to different clusters (${owners}). Pass the endpoints of one cluster only.`,
        "cluster_mismatch",
      );
    const { clusterId = this.id, formerClusterIds = [] } = named[0]?.[1] ?? {};
    if (this.id && clusterId !== this.id && !formerClusterIds.includes(this.id) && found.size < this.urls.length)
      throw new Error(`the endpoints no longer belong to cluster ${this.id} (${owners})`);
    this.id = clusterId;
  }

  private async identify(url: string, signal: AbortSignal): Promise<Identity> {
    // Release 0.2.0 reports its cluster ID only in the second call.
    for (const method of ["Admin/GetClusterId", "Admin/GetClusterInfo"]) {
      try {
        return await this.callOnce<Identity>(url, method, {}, PROBE_TIMEOUT_MS, signal, "");
      } catch (error) {
        if (!(error instanceof Refused)) throw error;
      }
    }
    return {};
  }

  private async callOnce<Answer>(
    url: string,
    method: string,
    request: object,
    timeoutMs: number,
    signal: AbortSignal | undefined,
    clusterId: string,
  ): Promise<Answer> {
    const ending = new AbortController(),
      end = () => ending.abort(),
      timer = setTimeout(end, timeoutMs);
    signal?.addEventListener("abort", end);
    try {
      const answer = await fetch(`${url}/z4.${method}`, {
        method: "POST",
        headers: {
          "content-type": "application/json",
          ...(clusterId && { "z4-cluster-id": clusterId }),
          ...(this.token && { authorization: `Bearer ${this.token}` }),
        },
        body: JSON.stringify(request),
        signal: ending.signal,
      });
      if (answer.ok) return (await answer.json()) as Answer;
      const problem = (await answer.json().catch(() => ({}))) as { code?: string; message?: string },
        code = problem.code ?? "unavailable",
        message = problem.message ?? `${method} was answered with status ${answer.status}`;
      throw PASSING.has(code) ? new Error(message) : new Refused(message, code);
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", end);
    }
  }
}

/** Ends early, without an error, when `signal` aborts. */
export function pause(ms: number, signal?: AbortSignal): Promise<void> {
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
