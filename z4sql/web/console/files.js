// Files that a reader takes home.

// A spreadsheet takes what begins like a formula for one, whoever wrote it. A negative number is none.
const harmless = (text) => (/^([\t\r\n]|\s*[=+@]|\s*-(?!\d*\.?\d+$))/.test(text) ? `'${text}` : text);
const quoted = (value) => {
  const text = value === null || value === undefined ? "" : typeof value === "string" ? harmless(value) : String(value);
  return /[",\n\r]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
};
export const csv = (names, rows) => [names, ...rows].map((row) => row.map(quoted).join(",")).join("\r\n");

// Without the mark before a table Excel reads its letters as those of another alphabet.
export function download(name, text, type = "text/csv") {
  const address = URL.createObjectURL(new Blob([type === "text/csv" ? "\ufeff" : "", text], { type }));
  const link = document.createElement("a");
  Object.assign(link, { href: address, download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}
