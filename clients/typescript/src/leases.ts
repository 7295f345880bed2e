// Sends acks, nacks and lease extensions. Requests that arrive during a call are batched into the next one.

import type { Cluster } from "./cluster.js";

/** How long a call is retried. If it still fails, the lease expires and the task is redelivered. */
const RETRY_TIMEOUT_MS = 60_000,
  MAX_CHANGES_PER_CALL = 1_000,
  /** The total length of results at which a call ends. */
  RESULT_CHARACTERS_PER_CALL = 1 << 20;

export interface LeaseChange {
  kind: "acks" | "nacks" | "extensions";
  leaseToken: string;
  result?: string;
  progress?: string;
  error?: string;
  traceback?: string;
  delayMs?: string;
  dead?: boolean;
  snooze?: boolean;
}

interface Settlement {
  leaseToken: string;
  /** The gRPC status code: 0 if the change was applied, or 9 if the lease had already ended. */
  status: number;
  message: string;
}

interface PendingChange {
  change: LeaseChange;
  /** The cluster that granted the lease. In another cluster, its token may name another task. */
  clusterId: string;
  resolve: (settlement: Settlement) => void;
  reject: (error: unknown) => void;
}

export class Leases {
  private pending: PendingChange[] = [];
  private isSending = false;

  constructor(
    private readonly cluster: Cluster,
    private readonly namespaces: string[],
  ) {}

  /** Queue `change`, and resolve once the cluster has committed or rejected it. */
  submit(change: LeaseChange, clusterId: string): Promise<Settlement> {
    return new Promise((resolve, reject) => {
      this.pending.push({ change, clusterId, resolve, reject });
      if (!this.isSending) void this.settle();
    });
  }

  /** Remove and return the changes for one call. A lease occurs only once, so that its changes apply in order. */
  private takeBatch(): PendingChange[] {
    const tokens = new Set<string>();
    let size = 0;
    for (const { change } of this.pending) {
      if (tokens.has(change.leaseToken) || tokens.size >= MAX_CHANGES_PER_CALL || size >= RESULT_CHARACTERS_PER_CALL)
        break;
      tokens.add(change.leaseToken);
      size += change.result?.length ?? 0;
    }
    return this.pending.splice(0, tokens.size);
  }

  private async settle(): Promise<void> {
    this.isSending = true;
    await null; // Yield, so that requests from the same tick share one call.
    while (this.pending.length) {
      const batch = this.takeBatch();
      let sent = batch;
      const request = () => {
        const message: Record<string, unknown> = { namespaces: this.namespaces };
        sent = batch.filter(({ clusterId }) => !clusterId || clusterId === this.cluster.id);
        for (const { change } of sent) {
          const { kind, ...fields } = change;
          ((message[kind] ??= []) as object[]).push(fields);
        }
        return message;
      };
      try {
        const { settled } = await this.cluster.call<{ settled: Settlement[] }>("Queue/Settle", request, {
          deadlineMs: performance.now() + RETRY_TIMEOUT_MS,
        });
        const settlements = new Map(settled.map((item) => [item.leaseToken, item]));
        for (const { change, resolve } of sent)
          resolve(
            settlements.get(change.leaseToken) ?? { leaseToken: change.leaseToken, status: 2, message: "no result" },
          );
        // A promise ignores a second result, so this affects only the leases that were not sent.
        for (const { change, resolve } of batch)
          resolve({ leaseToken: change.leaseToken, status: 9, message: "the cluster was replaced" });
      } catch (error) {
        for (const { reject } of batch) reject(error);
      }
    }
    this.isSending = false;
  }
}
