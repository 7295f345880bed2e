// A worker: runs handlers until it is stopped. Its manners are those of the Python worker (docs/how-to/run-a-worker.md).

import { Cluster, pause } from "./cluster.js";
import { Dead, Refused, Retry, Snooze } from "./errors.js";
import { LeaseDeadline } from "./lease-deadline.js";
import { Leases } from "./leases.js";
import type { Saying } from "./leases.js";
import { RESULT_BYTES_MAX, base64, taskOf } from "./task.js";
import type { Result, Task, TaskMessage } from "./task.js";

const WAIT_MS = 10_000,
  /** An answer may be so late. Then another peer is asked: one whose machine is gone never says so. */
  SILENCE_MS = 5_000,
  ANSWER_MS = 10_000,
  CONCURRENCY_MAX = 1_000,
  ERROR_CHARACTERS_MAX = 2_000,
  /** After this part of a lease it is extended: two more tries fit into what is left. */
  EXTEND_AT = 1 / 3,
  RETRY_MS = 20,
  LATE_MS = 1_000;

const INTERRUPTED = {
  kind: "nacks",
  snooze: true,
  delayMs: "0",
  error: "the handler was stopped because its lease could not be confirmed",
} as const;

/** `signal` aborts when the lease has ended or may have ended, or when the worker has to stop. */
export type Handler = (task: Task, signal: AbortSignal) => Result | Promise<Result>;

export interface HandlerOptions {
  /** How many run at once: 10. */
  concurrency?: number;
  /** How long the cluster waits for a sign of life; else the namespace's ack deadline. */
  leaseMs?: number;
}

export interface WorkerOptions {
  /** Shown as the lease owner. */
  name?: string;
  token?: string;
  /** What runs when the worker stops may take so long: 30 s. */
  graceMs?: number;
  /** Told what went wrong, in words. */
  log?: (message: string) => void;
}

export class Worker {
  private readonly cluster: Cluster;
  private readonly crews: Crew[] = [];
  private readonly options: Required<Omit<WorkerOptions, "token">>;
  private readonly stopping = new AbortController();

  /** `endpoints`: peers of the cluster, `HOST:PORT` or with `https://` before it. */
  constructor(endpoints: string | string[] = "127.0.0.1:6355", options: WorkerOptions = {}) {
    const { token = "", name = "", graceMs = 30_000, log = (message) => console.warn(message) } = options;
    this.cluster = new Cluster(endpoints, token);
    this.options = { name, graceMs, log };
  }

  /** Register a handler. One that returns is done with its task; one that throws gives it back. */
  handler(namespace: string, handler: Handler, { concurrency = 10, leaseMs = 0 }: HandlerOptions = {}): this {
    if (!(concurrency >= 1 && concurrency <= CONCURRENCY_MAX))
      throw new RangeError(`concurrency must lie between 1 and ${CONCURRENCY_MAX}`);
    this.crews.push(new Crew(this.cluster, namespace, handler, concurrency, leaseMs, this.options));
    return this;
  }

  /** Take no more, let what runs end within the grace period, give the rest back. */
  stop(): void {
    this.stopping.abort();
  }

  /** Run until `stop`, SIGTERM or SIGINT. Throws `Refused` when the cluster refuses for good. */
  async run(): Promise<void> {
    if (!this.crews.length) throw new Error("the worker has no handlers: register some with worker.handler()");
    const stop = () => this.stop(),
      signals = (globalThis as { process?: Signals }).process;
    for (const name of ["SIGTERM", "SIGINT"]) signals?.once?.(name, stop);
    try {
      await Promise.all(
        this.crews.map(async (crew) => {
          try {
            await crew.take(this.stopping.signal);
          } finally {
            this.stop();
            await crew.finish();
          }
        }),
      );
    } finally {
      for (const name of ["SIGTERM", "SIGINT"]) signals?.off?.(name, stop);
    }
  }
}

interface Signals {
  once?(name: string, heeded: () => void): void;
  off?(name: string, heeded: () => void): void;
}

interface Delivery {
  task: TaskMessage;
  leaseToken: string;
  /** The cluster that granted the lease. */
  clusterId: string;
}

/** A task that this worker has: its handler runs, or it is being said how that went. */
interface Held {
  settled: Promise<void>;
  /** Aborts when the task is not this worker's any more. */
  losing: AbortController;
  /** Aborts when its lease need not be extended any more. */
  keeping: AbortController;
}

/** One handler, and what runs of it. */
class Crew {
  private readonly leases: Leases;
  private readonly held = new Map<Delivery, Held>();
  private readonly session = base64(crypto.getRandomValues(new Uint8Array(16)));
  private calls = 0;
  private reached = false;
  private busy = 0;
  private freed: () => void = () => undefined;

  constructor(
    private readonly cluster: Cluster,
    private readonly namespace: string,
    private readonly handler: Handler,
    private readonly concurrency: number,
    private readonly leaseMs: number,
    private readonly options: Required<Omit<WorkerOptions, "token">>,
  ) {
    this.leases = new Leases(cluster, namespace);
  }

  /** Lease no more tasks than handlers can run, until `signal` aborts. */
  async take(signal: AbortSignal): Promise<void> {
    signal.addEventListener("abort", () => this.freed(), { once: true });
    while (!signal.aborted) {
      const free = this.concurrency - this.busy;
      if (!free) {
        await new Promise<void>((resolve) => (this.freed = resolve));
        continue;
      }
      try {
        for (const delivery of await this.lease(free, signal)) this.begin(delivery);
      } catch (error) {
        if (!signal.aborted) throw error;
      }
    }
  }

  /** What was on its way when the last call was given up goes back, then what runs may end. */
  async finish(): Promise<void> {
    await this.lease(0).catch((error) => this.options.log(`leases_not_given_back: ${textOf(error)}`));
    await this.allSettled(this.options.graceMs);
    for (const { losing } of this.held.values()) losing.abort();
    await this.allSettled(LATE_MS);
    for (const [{ leaseToken, clusterId }, { keeping }] of this.held) {
      keeping.abort();
      const error = "given back: the worker stopped before it was done";
      await this.leases.say({ kind: "nacks", leaseToken, delayMs: "0", error }, clusterId).catch(() => undefined);
    }
  }

  /** Wait for that, for so long at most. */
  private async allSettled(ms: number): Promise<void> {
    const over = new AbortController();
    await Promise.race([Promise.all([...this.held.values()].map((one) => one.settled)), pause(ms, over.signal)]);
    over.abort();
  }

  private async lease(maxTasks: number, signal?: AbortSignal): Promise<Delivery[]> {
    let clusterId = "";
    const request = () => {
      clusterId = this.cluster.id;
      const held = [...this.held.keys()].filter((one) => !one.clusterId || one.clusterId === clusterId);
      return {
        namespaces: [this.namespace],
        consumer: this.options.name,
        leaseMs: this.leaseMs,
        maxTasks,
        waitMs: maxTasks ? WAIT_MS : 0,
        session: this.session,
        sessionCall: ++this.calls,
        ...(held.length && { held: held.map((one) => one.leaseToken) }),
      };
    };
    const { deliveries } = await this.cluster.call<{ deliveries: Delivery[] }>("Queue/Lease", request, {
      timeoutMs: WAIT_MS + SILENCE_MS,
      // Once it was there, a cluster is waited for.
      ...(!(signal && this.reached) && { untilMs: performance.now() + ANSWER_MS }),
      ...(signal && { signal }),
    });
    this.reached = true;
    return deliveries.map((delivery) => ({ ...delivery, clusterId }));
  }

  private begin(delivery: Delivery): void {
    const { task, leaseToken, clusterId } = delivery,
      losing = new AbortController(),
      keeping = new AbortController();
    this.busy++;
    const deadline = new LeaseDeadline(Date.parse(task.leaseUntil) - Date.parse(task.lastRetry), keeping.signal);
    deadline.signal.addEventListener("abort", () => {
      this.options.log(`lease_unconfirmed task=${task.id}: the lease may have expired`);
      losing.abort();
    });
    void this.keep(delivery, deadline, losing, keeping.signal);
    const settled = this.handle(task, losing.signal)
      .then((saying) => {
        keeping.abort();
        this.busy--;
        this.freed();
        // If the lease is still valid, the interruption must not cost the task an attempt.
        const isInterrupted = deadline.signal.aborted && saying.kind === "nacks";
        return this.leases.say({ leaseToken, ...(isInterrupted ? INTERRUPTED : saying) }, clusterId);
      })
      .then(({ status, message }) => {
        if (status) this.options.log(`not_settled task=${task.id}: ${message}`);
      })
      .catch((error) => this.options.log(`settling_failed task=${task.id}: ${textOf(error)}`))
      .finally(() => this.held.delete(delivery));
    this.held.set(delivery, { settled, losing, keeping });
  }

  /** Run the handler; what is to be said of the task. */
  private async handle(task: TaskMessage, signal: AbortSignal): Promise<Omit<Saying, "leaseToken">> {
    try {
      const result = contentOf(await this.handler(taskOf(task), signal));
      if (result.length <= RESULT_BYTES_MAX) return { kind: "acks", result: base64(result) };
      this.options.log(`result_not_kept task=${task.id}: has ${result.length} bytes; the limit is ${RESULT_BYTES_MAX}`);
      return { kind: "acks" };
    } catch (error) {
      if (!(error instanceof Retry || error instanceof Snooze || error instanceof Dead))
        this.options.log(`handler_failed task=${task.id}: ${textOf(error)}`);
      return { kind: "nacks", ...verdictOf(error) };
    }
  }

  /** Extend a lease until `signal` aborts. When it had ended all the same, `losing` does. */
  private async keep(
    { leaseToken, clusterId }: Delivery,
    deadline: LeaseDeadline,
    losing: AbortController,
    signal: AbortSignal,
  ): Promise<void> {
    for (;;) {
      await pause(Math.max(deadline.lengthMs * EXTEND_AT - deadline.elapsedMs(), RETRY_MS), signal);
      if (signal.aborted) return;
      const sent = LeaseDeadline.now(),
        answer = await this.leases.say({ kind: "extensions", leaseToken }, clusterId).catch(() => undefined);
      if (answer && !answer.status) deadline.confirm(sent);
      if (answer?.status && !signal.aborted) {
        this.options.log(`lease_lost token=${leaseToken}: ${answer.message}`);
        losing.abort();
        return;
      }
    }
  }
}

function contentOf(result: Result): Uint8Array {
  if (typeof result === "string") return new TextEncoder().encode(result);
  return result instanceof Uint8Array ? result : new Uint8Array();
}

function verdictOf(error: unknown): Omit<Saying, "kind" | "leaseToken"> {
  const text = textOf(error).slice(0, ERROR_CHARACTERS_MAX);
  if (error instanceof Dead) return { dead: true, error: text };
  if (!(error instanceof Retry || error instanceof Snooze)) return { error: text };
  const delay = error.afterMs === undefined ? {} : { delayMs: String(Math.ceil(error.afterMs)) };
  return { error: error.message, ...delay, ...(error instanceof Snooze && { snooze: true }) };
}

function textOf(error: unknown): string {
  if (error instanceof Refused || error instanceof Dead) return error.message;
  return error instanceof Error ? `${error.name}: ${error.message}` : String(error);
}
