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
}

/** The return value of a handler. It is stored as the task's result if it is at most 4 KiB. */
export type Result = string | Uint8Array | void;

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
  lastRetry: string;
  leaseUntil: string;
}

export const MAX_RESULT_BYTES = 4096;

export function decodeTask(message: TaskMessage): Task {
  const { id, namespace, metadata, attempts, lastError } = message;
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
  };
}

export function toBase64(content: Uint8Array): string {
  return btoa(Array.from(content, (byte) => String.fromCharCode(byte)).join(""));
}
