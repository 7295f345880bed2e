// CSV export and file downloads.

// Matches the start of "=1+1", " @SUM(A1)", "-2+3" and text that starts with a tab, but not "-5" or "-0.25".
const FORMULA_START = /^([\t\r\n]|\s*[=+@]|\s*-(?!(?:\d*\.)?\d+(?:e-?\d+)?$))/;

// Prefix values that a spreadsheet would evaluate as formulas (CSV injection). Negative numbers are left unchanged.
const escapeFormula = (text) => (FORMULA_START.test(text) ? `'${text}` : text);

export const CSV_NOTE =
  'In CSV, NULL is an empty field and the empty string is "". Text that a spreadsheet would run as a formula gets a leading apostrophe.';

const quoteCell = (value) => {
  if (value === null || value === undefined) return "";

  const text = typeof value === "string" ? escapeFormula(value) : String(value);
  return /^$|[",\n\r]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
};

export const toCsv = (names, rows) => [names, ...rows].map((row) => `${row.map(quoteCell).join(",")}\r\n`).join("");

// Download `text` as a file. CSV files get a byte order mark, which Excel needs to detect UTF-8.
export function download(name, text, type = "text/csv") {
  const url = URL.createObjectURL(new Blob([type === "text/csv" ? "\ufeff" : "", text], { type }));
  const link = document.createElement("a");
  Object.assign(link, { href: url, download: name });
  link.click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}
