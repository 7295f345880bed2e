// Detects that a lease may have expired, using only the worker's own clock.

/** The part of a lease that its holder relies on. The rest covers clock drift and the time to react. */
const SAFE_FRACTION = 0.9,
  /** Replaces `SAFE_FRACTION` until the first extension, because a lease starts before its task is received. */
  FIRST_SAFE_FRACTION = 0.8,
  /** Timers stop while the machine is suspended, so the clocks are read this often. */
  POLL_MS = 250;

/** The monotonic clock stops during a suspend and the wall clock can be set back, so both are used. */
interface Timestamp {
  monotonicMs: number;
  wallMs: number;
}

export class LeaseDeadline {
  private readonly expiry = new AbortController();
  /** Aborts when the lease may have expired. */
  readonly signal = this.expiry.signal;
  private start = LeaseDeadline.now();
  private fraction = FIRST_SAFE_FRACTION;
  private timer: ReturnType<typeof setTimeout> | undefined;

  /** Watch a lease of `durationMs` that has just been received, until `finished` aborts. */
  constructor(
    readonly durationMs: number,
    finished: AbortSignal,
  ) {
    finished.addEventListener("abort", () => clearTimeout(this.timer), { once: true });
    this.check();
  }

  static now(): Timestamp {
    return { monotonicMs: performance.now(), wallMs: Date.now() };
  }

  /** Record that the extension that was sent at `sent` is confirmed. */
  confirm(sent: Timestamp): void {
    this.start = sent;
    this.fraction = SAFE_FRACTION;
  }

  /** Return the time since the last confirmed extension was sent, or since the task was received. */
  elapsedMs(): number {
    return Math.max(performance.now() - this.start.monotonicMs, Date.now() - this.start.wallMs);
  }

  private check(): void {
    const remainingMs = this.durationMs * this.fraction - this.elapsedMs();
    if (remainingMs <= 0) this.expiry.abort();
    else this.timer = setTimeout(() => this.check(), Math.min(remainingMs, POLL_MS));
  }
}
