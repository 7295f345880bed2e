// Sends the progress that a handler reports. Only the newest report of each interval is sent.

import type { Leases } from "./leases.js";

const MAX_PROGRESS_BYTES = 1024,
  INTERVAL_MS = 200;

export class ProgressReporter {
  private unsent: string | undefined;
  private timer: ReturnType<typeof setTimeout> | undefined;
  private isClosed = false;

  constructor(
    private readonly leases: Leases,
    private readonly lease: { leaseToken: string; clusterId: string },
    private readonly log: (message: string) => void,
  ) {}

  /** Send `progress` soon, unless a newer report replaces it. */
  report(progress: unknown): void {
    const text = typeof progress === "string" ? progress : (JSON.stringify(progress) ?? ""),
      content = new TextEncoder().encode(text);
    if (content.length > MAX_PROGRESS_BYTES)
      throw new RangeError(`progress: must be at most ${MAX_PROGRESS_BYTES} bytes, got ${content.length}`);
    if (this.isClosed) return;
    this.unsent = new TextDecoder().decode(content); // Decoding replaces unpaired surrogates.
    this.timer ??= setTimeout(() => void this.sendPeriodically(), 0);
  }

  /** Queue the last report, so that it precedes the ack or nack, and ignore later ones. */
  close(): void {
    this.isClosed = true;
    clearTimeout(this.timer);
    void this.send();
  }

  private async sendPeriodically(): Promise<void> {
    const hasReport = this.unsent !== undefined;
    if (hasReport) await this.send();
    this.timer = hasReport && !this.isClosed ? setTimeout(() => void this.sendPeriodically(), INTERVAL_MS) : undefined;
  }

  private async send(): Promise<void> {
    const { leaseToken, clusterId } = this.lease,
      progress = this.unsent;
    if (progress === undefined) return;
    this.unsent = undefined;
    const { status, message } = await this.leases
      .submit({ kind: "extensions", leaseToken, progress }, clusterId)
      .catch((error) => ({ status: 2, message: String(error) }));
    if (status) this.log(`progress_rejected token=${leaseToken}: ${message}`);
  }
}
