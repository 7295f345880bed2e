// What a worker says of its leases: what comes up while a call is under way goes together with the next one.

import type { Cluster } from "./cluster.js";

const SETTLE_TIMEOUT_MS = 10_000,
  /** How long it is tried to say how a task ended; then the task comes again. */
  PATIENCE_MS = 60_000;

export interface Saying {
  kind: "acks" | "nacks" | "extensions";
  leaseToken: string;
  result?: string;
  error?: string;
  delayMs?: string;
  dead?: boolean;
  snooze?: boolean;
}

interface Settlement {
  leaseToken: string;
  /** 0: done. 9: the lease had ended before. */
  status: number;
  message: string;
}

interface Waiting {
  saying: Saying;
  /** The cluster that granted the lease. In another cluster, its token may name another task. */
  clusterId: string;
  answered: (settlement: Settlement) => void;
  failed: (error: unknown) => void;
}

export class Leases {
  private waiting: Waiting[] = [];
  private calling = false;

  constructor(
    private readonly cluster: Cluster,
    private readonly namespace: string,
  ) {}

  /** Resolves when it is durable, or refused. */
  say(saying: Saying, clusterId: string): Promise<Settlement> {
    return new Promise((answered, failed) => {
      this.waiting.push({ saying, clusterId, answered, failed });
      if (!this.calling) void this.settle();
    });
  }

  private async settle(): Promise<void> {
    this.calling = true;
    await null; // so that what is said in this turn goes together
    while (this.waiting.length) {
      const some = this.waiting.splice(0, 1000);
      let sent = some;
      const request = () => {
        const message: Record<string, unknown> = { namespaces: [this.namespace] };
        sent = some.filter(({ clusterId }) => !clusterId || clusterId === this.cluster.id);
        for (const { saying } of sent) {
          const { kind, ...fields } = saying;
          ((message[kind] ??= []) as object[]).push(fields);
        }
        return message;
      };
      try {
        const { settled } = await this.cluster.call<{ settled: Settlement[] }>("Queue/Settle", request, {
          timeoutMs: SETTLE_TIMEOUT_MS,
          untilMs: performance.now() + PATIENCE_MS,
        });
        const answers = new Map(settled.map((one) => [one.leaseToken, one]));
        for (const { saying, answered } of sent)
          answered(
            answers.get(saying.leaseToken) ?? { leaseToken: saying.leaseToken, status: 2, message: "no answer" },
          );
        // A promise ignores a second result, so this affects only the leases that were not sent.
        for (const { saying, answered } of some)
          answered({ leaseToken: saying.leaseToken, status: 9, message: "the cluster was replaced" });
      } catch (error) {
        for (const { failed } of some) failed(error);
      }
    }
    this.calling = false;
  }
}
