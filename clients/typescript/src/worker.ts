// The worker, which runs handlers until it is stopped. It follows the same rules as the Python worker.

import { Cluster, sleep } from "./cluster.js";
import type { Token } from "./cluster.js";
import { Dead, Rejected, Retry, Snooze } from "./errors.js";
import { LeaseDeadline } from "./lease-deadline.js";
import { Leases } from "./leases.js";
import type { LeaseChange } from "./leases.js";
import { ProgressReporter } from "./progress.js";
import { MAX_RESULT_BYTES, toBase64, decodeTask } from "./task.js";
import type { Result, Task, TaskMessage } from "./task.js";

const LONG_POLL_MS = 10_000,
  CONNECT_TIMEOUT_MS = 10_000,
  MAX_CONCURRENCY = 1_000,
  MAX_ERROR_CHARACTERS = 2_000,
  /** The fraction of a lease after which it is extended. This leaves time for two retries. */
  EXTEND_AT = 1 / 3,
  RETRY_MS = 20,
  /** How often a worker without a free slot asks whether its tasks were canceled. */
  REVOCATION_POLL_MS = 500,
  MAX_TIMEOUT_MS = 2 ** 31 - 1,
  MAX_TRACEBACK_CHARACTERS = 4_000,
  ABORT_TIMEOUT_MS = 1_000;

const INTERRUPTED = {
  kind: "nacks",
  snooze: true,
  delayMs: "0",
  error: "the handler was stopped because its lease could not be confirmed",
} as const;

const STOPPING = new DOMException("the worker is stopping", "AbortError");
const STOPPED = { ...INTERRUPTED, error: "the worker stopped before the handler finished" } as const;

/**
 * A function that processes a task. `signal` aborts when the task is canceled or deleted, the attempt times out,
 * the lease may have ended, or the worker must stop. A result that is returned after that is discarded.
 */
export type Handler = (task: Task, signal: AbortSignal) => Result | Promise<Result>;

/** A function that wraps each attempt. It calls `next` to run the handler, and returns the result. */
export type Middleware = (task: Task, next: () => Promise<Result>) => Result | Promise<Result>;

export interface HandlerOptions {
  /** Middleware for this handler, which runs inside the worker's (default: none). */
  middleware?: Middleware[];
  /** The maximum number of tasks that run concurrently, from 1 to 1,000 (default: 10). */
  concurrency?: number;
  /** The lease duration, which the worker renews while the handler runs (default: the namespace's ack deadline). */
  leaseMs?: number;
  /** The time after which an attempt fails (default: none). If the namespace has one too, the shorter applies. */
  timeoutMs?: number;
}

export interface WorkerOptions {
  /** The name that is recorded as the lease owner of each task (default: assigned by the leader). */
  name?: string;
  /** The access token, or a function that returns the current one (default: none). */
  token?: Token;
  /** Middleware for all handlers, outermost first (default: none). */
  middleware?: Middleware[];
  /** How long running handlers may continue after the worker is stopped (default: 30,000). */
  graceMs?: number;
  /** The function that receives warnings (default: `console.warn`). */
  log?: (message: string) => void;
}

export class Worker {
  private readonly cluster: Cluster;
  private readonly runners: HandlerRunner[] = [];
  private readonly options: Required<Omit<WorkerOptions, "token">>;
  private readonly processId = toBase64(crypto.getRandomValues(new Uint8Array(16)));
  private readonly stopping = new AbortController();

  /** Create a worker. Each endpoint is the address of a peer: `HOST:PORT`, or `https://HOST:PORT` for TLS. */
  constructor(endpoints: string | string[] = "127.0.0.1:6355", options: WorkerOptions = {}) {
    const { token = "", name = "", graceMs = 30_000, middleware = [] } = options,
      { log = (message) => console.warn(message) } = options;
    this.cluster = new Cluster(endpoints, token, log);
    this.options = { name, graceMs, middleware, log };
  }

  /**
   * Register the handler of a namespace, a pattern such as `mail.*`, or a list of them that share `concurrency`.
   * If the handler returns, the task is done. If it throws, the attempt fails.
   */
  handler(namespace: string | string[], handler: Handler, options: HandlerOptions = {}): this {
    const { concurrency = 10, leaseMs = 0, timeoutMs = 0, middleware = [] } = options;
    if (!(concurrency >= 1 && concurrency <= MAX_CONCURRENCY))
      throw new RangeError(`concurrency: must be between 1 and ${MAX_CONCURRENCY}, got ${concurrency}`);
    if (!(Number.isInteger(timeoutMs) && timeoutMs >= 0 && timeoutMs <= MAX_TIMEOUT_MS))
      throw new RangeError(`timeoutMs: must be an integer between 0 and ${MAX_TIMEOUT_MS}, got ${timeoutMs}`);
    const shared = { ...this.options, processId: this.processId, timeoutMs };
    const wrapped = [...this.options.middleware, ...middleware].reduceRight<Handler>(
      (inner, wrap) => (task, signal) => wrap(task, async () => inner(task, signal)),
      handler,
    );
    this.runners.push(new HandlerRunner(this.cluster, [namespace].flat(), wrapped, concurrency, leaseMs, shared));
    return this;
  }

  /** Stop accepting tasks, let running handlers finish within the grace period, and return the remaining tasks. */
  stop(): void {
    this.stopping.abort();
  }

  /** Run until `stop`, SIGTERM or SIGINT. Throw `Rejected` if the cluster rejects the worker permanently. */
  async run(): Promise<void> {
    if (!this.runners.length) throw new Error("the worker has no handlers; register one with worker.handler()");
    const stop = () => this.stop();
    for (const name of ["SIGTERM", "SIGINT"]) process.once(name, stop);
    try {
      await Promise.all(
        this.runners.map(async (runner) => {
          try {
            await runner.consume(this.stopping.signal);
          } finally {
            this.stop();
            await runner.finish();
          }
        }),
      );
    } finally {
      for (const name of ["SIGTERM", "SIGINT"]) process.off(name, stop);
    }
  }
}

interface Delivery {
  task: TaskMessage;
  leaseToken: string;
  /** The cluster that granted the lease. */
  clusterId: string;
}

interface LeaseResponse {
  deliveries: Delivery[];
  revoked?: { leaseToken: string; reason: string }[];
}

/** A leased task whose handler is running or whose ack or nack is in flight. */
interface HeldTask {
  settled: Promise<void>;
  /** Aborts when the lease is lost or the grace period has expired. */
  interruption: AbortController;
  /** Aborts when the lease no longer needs to be extended. */
  renewal: AbortController;
}

/** Leases the tasks of one registered handler, and runs the handler for each of them. */
class HandlerRunner {
  private readonly leases: Leases;
  private readonly held = new Map<Delivery, HeldTask>();
  private readonly session = toBase64(crypto.getRandomValues(new Uint8Array(16)));
  private calls = 0;
  private hasConnected = false;
  private running = 0;
  private onSlotFreed: () => void = () => undefined;

  constructor(
    private readonly cluster: Cluster,
    private readonly namespaces: string[],
    private readonly handler: Handler,
    private readonly concurrency: number,
    private readonly leaseMs: number,
    private readonly options: Required<Omit<WorkerOptions, "token">> & { processId: string; timeoutMs: number },
  ) {
    this.leases = new Leases(cluster, namespaces);
  }

  /** Lease and start tasks, up to the concurrency limit, until `signal` aborts. */
  async consume(signal: AbortSignal): Promise<void> {
    signal.addEventListener("abort", () => this.onSlotFreed(), { once: true });
    while (!signal.aborted) {
      if (this.running === this.concurrency) {
        const freed = new AbortController();
        this.onSlotFreed = () => freed.abort();
        await sleep(REVOCATION_POLL_MS, freed.signal);
        if (signal.aborted) return;
      }
      try {
        // Request no tasks in the first call. That call has a deadline, and a long poll on an empty namespace
        // would exceed it.
        const maxTasks = this.hasConnected ? this.concurrency - this.running : 0;
        for (const delivery of await this.lease(maxTasks, signal)) this.start(delivery);
      } catch (error) {
        if (!signal.aborted) throw error;
      }
    }
  }

  /** Release the tasks that were in transit, wait for the running handlers, and return the unfinished tasks. */
  async finish(): Promise<void> {
    await this.lease(0).catch((error) => this.options.log(`release_failed: ${formatError(error)}`));
    await this.waitUntilSettled(this.options.graceMs);
    for (const { interruption } of this.held.values()) interruption.abort(STOPPING);
    await this.waitUntilSettled(ABORT_TIMEOUT_MS);
    for (const [{ leaseToken, clusterId }, { renewal }] of this.held) {
      renewal.abort();
      await this.leases.submit({ leaseToken, ...STOPPED }, clusterId).catch(() => undefined);
    }
  }

  /** Wait until all held tasks are settled, for at most `ms` milliseconds. */
  private async waitUntilSettled(ms: number): Promise<void> {
    const finished = new AbortController();
    await Promise.race([Promise.all([...this.held.values()].map((item) => item.settled)), sleep(ms, finished.signal)]);
    finished.abort();
  }

  private async lease(maxTasks: number, signal?: AbortSignal): Promise<Delivery[]> {
    const waitMs = maxTasks ? LONG_POLL_MS : 0;
    let clusterId = "";
    const request = () => {
      const { timeoutMs, processId } = this.options;
      clusterId = this.cluster.id;
      const held = [...this.held.keys()].filter((item) => !item.clusterId || item.clusterId === clusterId);
      return {
        namespaces: this.namespaces,
        consumer: this.options.name,
        leaseMs: this.leaseMs,
        maxTasks,
        timeoutMs,
        processId,
        waitMs,
        session: this.session,
        sessionCall: ++this.calls,
        ...(held.length && { held: held.map((item) => item.leaseToken) }),
      };
    };
    const { deliveries, revoked = [] } = await this.cluster.call<LeaseResponse>("Queue/Lease", request, {
      waitMs,
      // After the first successful call, retry indefinitely, so that the worker survives an outage.
      ...(!(signal && this.hasConnected) && { deadlineMs: performance.now() + CONNECT_TIMEOUT_MS }),
      ...(signal && { signal }),
    });
    this.hasConnected = true;
    for (const { leaseToken, reason } of revoked)
      for (const [delivery, { interruption, renewal }] of this.held) {
        if (delivery.leaseToken !== leaseToken) continue;
        renewal.abort();
        interruption.abort(new DOMException(reason, "AbortError"));
      }
    return deliveries.map((delivery) => ({ ...delivery, clusterId }));
  }

  private start(delivery: Delivery): void {
    const { task, leaseToken, clusterId } = delivery,
      interruption = new AbortController(),
      renewal = new AbortController();
    this.running++;
    const deadline = new LeaseDeadline(Date.parse(task.leaseUntil) - Date.parse(task.lastRetry), renewal.signal);
    deadline.signal.addEventListener("abort", () => {
      this.options.log(`lease_unconfirmed task=${task.id}: the lease may have expired`);
      interruption.abort();
    });
    const { timeoutMs } = this.options,
      timeout = new DOMException(`the attempt timed out after ${timeoutMs / 1000} s`, "TimeoutError"),
      timer = timeoutMs ? setTimeout(() => interruption.abort(timeout), timeoutMs) : undefined;
    void this.renew(delivery, deadline, interruption, renewal.signal);
    const settled = this.handle(delivery, interruption.signal)
      .then((change) => {
        clearTimeout(timer);
        renewal.abort();
        this.running--;
        this.onSlotFreed();
        const { aborted, reason } = interruption.signal;
        if (reason === timeout) change = { kind: "nacks", error: timeout.message };
        // A handler may react to the signal by returning early, so a result does not prove that it finished.
        // If the lease is still valid, the interruption must not cost the task an attempt.
        else if (aborted) change = reason === STOPPING ? STOPPED : INTERRUPTED;
        return this.leases.submit({ leaseToken, ...change }, clusterId);
      })
      .then(({ status, message }) => {
        if (status) this.options.log(`settlement_rejected task=${task.id}: ${message}`);
      })
      .catch((error) => this.options.log(`settlement_failed task=${task.id}: ${formatError(error)}`))
      .finally(() => this.held.delete(delivery));
    this.held.set(delivery, { settled, interruption, renewal });
  }

  /** Run the handler, and return the ack or nack to send. */
  private async handle(delivery: Delivery, signal: AbortSignal): Promise<Omit<LeaseChange, "leaseToken">> {
    const { task } = delivery,
      progress = new ProgressReporter(this.leases, delivery, this.options.log);
    try {
      const decoded = decodeTask(task, (value) => progress.report(value));
      return { kind: "acks", result: toBase64(encodeResult(await this.handler(decoded, signal))) };
    } catch (error) {
      if (!(error instanceof Retry || error instanceof Snooze || error instanceof Dead))
        this.options.log(`handler_failed task=${task.id}: ${formatError(error)}`);
      return { kind: "nacks", ...buildNack(error) };
    } finally {
      progress.close();
    }
  }

  /** Extend a lease until `signal` aborts. If the lease has already ended, abort `interruption`. */
  private async renew(
    { leaseToken, clusterId }: Delivery,
    deadline: LeaseDeadline,
    interruption: AbortController,
    signal: AbortSignal,
  ): Promise<void> {
    for (;;) {
      await sleep(Math.max(deadline.durationMs * EXTEND_AT - deadline.elapsedMs(), RETRY_MS), signal);
      if (signal.aborted) return;
      const sent = LeaseDeadline.now(),
        response = await this.leases.submit({ kind: "extensions", leaseToken }, clusterId).catch(() => undefined);
      if (response && !response.status) deadline.confirm(sent);
      if (response?.status && !signal.aborted) {
        this.options.log(`lease_lost token=${leaseToken}: ${response.message}`);
        interruption.abort();
        return;
      }
    }
  }
}

/** Return the bytes to store. Throw `Dead` if there are none, because a retry would repeat the work and fail again. */
function encodeResult(result: Result): Uint8Array {
  try {
    const value = result instanceof ArrayBuffer ? new Uint8Array(result) : (result ?? "");
    const content =
      value instanceof Uint8Array
        ? value
        : new TextEncoder().encode(typeof value === "string" ? value : JSON.stringify(value));
    if (content.length <= MAX_RESULT_BYTES) return content;
    throw new RangeError(`result: must be at most ${MAX_RESULT_BYTES} bytes, got ${content.length}`);
  } catch (error) {
    throw new Dead(`the handler finished, but its result cannot be stored: ${formatError(error)}`);
  }
}

function buildNack(error: unknown): Omit<LeaseChange, "kind" | "leaseToken"> {
  const text = formatError(error).slice(0, MAX_ERROR_CHARACTERS);
  // The innermost frames come first in a JavaScript stack, so its start is the part to store.
  const traceback = (error instanceof Error && error.stack?.slice(0, MAX_TRACEBACK_CHARACTERS)) || "";
  if (error instanceof Dead) return { dead: true, error: text, traceback };
  if (!(error instanceof Retry || error instanceof Snooze)) return { error: text, traceback };
  const delay = error.afterMs === undefined ? {} : { delayMs: String(Math.ceil(error.afterMs)) };
  return { error: error.message, ...delay, ...(error instanceof Snooze && { snooze: true }) };
}

function formatError(error: unknown): string {
  if (error instanceof Rejected || error instanceof Dead) return error.message;
  return error instanceof Error ? `${error.name}: ${error.message}` : String(error);
}
