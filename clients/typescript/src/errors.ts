// The errors that a handler throws to decide what happens to its task, and the error that stops a worker.

/** Fails the attempt. The task is retried after `afterMs` milliseconds (default: the namespace's backoff). */
export class Retry extends Error {
  constructor(
    message = "the handler requested a retry",
    readonly afterMs?: number,
  ) {
    super(message);
  }
}

/** Postpones the task by `afterMs` milliseconds (default: the minimum backoff). The attempt does not count. */
export class Snooze extends Error {
  constructor(
    readonly afterMs?: number,
    reason = "",
  ) {
    super(reason);
  }
}

/** Fails the task permanently. It is not retried. */
export class Dead extends Error {}

/** The cluster rejected a call permanently, for example because the namespace is invalid or permission is denied. */
export class Rejected extends Error {
  constructor(
    message: string,
    readonly code: string,
  ) {
    super(message);
  }
}
