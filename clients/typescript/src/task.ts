// The task that a handler receives, and its conversion from JSON.

export interface Task {
  id: string;
  namespace: string;
  payload: Uint8Array;
  /** The payload as a string, or undefined if it is not valid UTF-8. */
  text: string | undefined;
  metadata: Record<string, string>;
  /** The number of attempts, including the current one. */
  attempts: number;
  /** The error of the last failed attempt, or an empty string. */
  lastError: string;
  deliverAt: Date;
  createdAt: Date;
  expireAt: Date | undefined;
  priority: number;
  group: string;
  limitKey: string;
  uniqueKey: string;
  batch: string;
  afterBatch: string;
  /** The pattern of the namespaces that share the task's group and batches, or an empty string. */
  scope: string;
  /** How the members of `afterBatch` ended, if the task is a callback. */
  batchResult: Record<BatchState, number> | undefined;
  /** The progress that an earlier attempt reported last, or an empty string. */
  progress: string;
  /**
   * Store progress with the task: a string, or a value to encode as JSON. The call does not wait for the cluster.
   *
   * @throws {RangeError} If the progress is longer than 1,024 bytes.
   */
  reportProgress(progress: unknown): void;
}

type BatchState = "done" | "dead" | "canceled" | "expired";

/** The return value of a handler, at most 64 KiB. A value other than a string or bytes is stored as JSON. */
export type Result = string | Uint8Array | object | number | boolean | null | void;

export interface TaskMessage {
  id: string;
  namespace: string;
  payload: string;
  payloadText?: string;
  metadata: Record<string, string>;
  attempts: number;
  lastError: string;
  deliverAt: string;
  createdAt: string;
  expireAt?: string;
  priority: number;
  group: string;
  limitKey: string;
  uniqueKey: string;
  batch?: string;
  afterBatch?: string;
  scope?: string;
  batchResult?: Record<BatchState, string>;
  lastRetry: string;
  leaseUntil: string;
  progress?: string;
}

export const MAX_RESULT_BYTES = 65_536;

export function decodeTask(message: TaskMessage, reportProgress: Task["reportProgress"]): Task {
  const { id, namespace, metadata, attempts, lastError } = message;
  const { priority, group, limitKey, uniqueKey, batch = "", afterBatch = "", batchResult } = message;
  return {
    id,
    namespace,
    payload: Uint8Array.from(atob(message.payload), (character) => character.charCodeAt(0)),
    text: message.payloadText,
    metadata,
    attempts,
    lastError,
    deliverAt: new Date(message.deliverAt),
    createdAt: new Date(message.createdAt),
    expireAt: message.expireAt ? new Date(message.expireAt) : undefined,
    priority,
    group,
    limitKey,
    uniqueKey,
    batch,
    afterBatch,
    scope: message.scope ?? "",
    batchResult: batchResult && {
      done: Number(batchResult.done),
      dead: Number(batchResult.dead),
      canceled: Number(batchResult.canceled),
      expired: Number(batchResult.expired),
    },
    progress: message.progress ?? "",
    reportProgress,
  };
}

export function toBase64(content: Uint8Array): string {
  return btoa(Array.from(content, (byte) => String.fromCharCode(byte)).join(""));
}
