// Formats payloads, results and the values of keys exactly as they are stored.

import { decodeBytes, decodeText } from "./api.js";
import { formatCount, plural } from "./times.js";

const MAX_HEX_BYTES = 1024;
const LINE_BYTES = 16;
const MAX_INDENT = 40;
// A string, an empty container, or a character that affects the layout.
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*\]|\{\s*\}|[[\]{},:]|\s+/g;

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

// Change only the white space of valid JSON. Parsing it would convert its numbers, and reorder or drop its members.
function indentJson(text) {
  let depth = 0;
  const startLine = (change) => {
    depth += change;
    return `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  };
  return text.replace(JSON_TOKEN, (token) => {
    if (token === "{" || token === "[") return `${token}${startLine(1)}`;
    if (token === "}" || token === "]") return `${startLine(-1)}${token}`;
    if (token === ",") return `,${startLine(0)}`;
    return token === ":" ? ": " : token.trim();
  });
}

export function hexDump(bytes) {
  const lines = [];
  for (let start = 0; start < bytes.length; start += LINE_BYTES) {
    const lineBytes = bytes.slice(start, start + LINE_BYTES);
    const pairs = Array.from(lineBytes, (byte) => byte.toString(16).padStart(2, "0"));
    lines.push(pairs.join(" "));
  }
  return lines.join("\n");
}

// Format a payload for display. `editable` is the original text, or null if the payload is binary.
export function formatPayload({ payload: encoded = "" }) {
  const bytes = decodeBytes(encoded);
  const text = decodeText(encoded);
  const size = plural(bytes.length, "byte");
  if (!bytes.length) return { kind: "empty", payload: "", editable: "" };

  if (text === null) {
    return {
      kind: bytes.length > MAX_HEX_BYTES ? `first ${formatCount(MAX_HEX_BYTES)} of ${size}` : `${size}, in hexadecimal`,
      payload: hexDump(bytes.slice(0, MAX_HEX_BYTES)),
      editable: null,
    };
  }

  if (isJson(text)) return { kind: `JSON, ${size}`, payload: indentJson(text), editable: text };
  return { kind: `text, ${size}`, payload: text, editable: text };
}
