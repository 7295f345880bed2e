// The public API of the z4 worker, which runs a handler for each task that becomes due.

export { Dead, Rejected, Retry, Snooze } from "./errors.js";
export type { Result, Task } from "./task.js";
export { Worker } from "./worker.js";
export type { Handler, HandlerOptions, Middleware, WorkerOptions } from "./worker.js";
