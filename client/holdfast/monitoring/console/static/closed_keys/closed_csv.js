// The CSV of closed keys, as `holdfast closed --csv` writes it and `holdfast resolve --from` reads it.
import { getErrorClass, getState } from "./closed_keys.js";

const HEADER = "key,token,state,since,owner,context,error,later_attempts,last_attempt,last_error,arguments,stored_result,decision,result,note,payment,reference,second_reference,reason,booked,next_step";
// The start of a month's name in the larger European languages, which makes `March/12` a date.
const MONTH = /^(jan|jän|ene|gen|f[eé]b|f[eé]v|m[aä]r|maa|a[pbv]r|ma[iyjg]|ju[nli]|giu|lug|aug|ago|ao[uû]|se[pt]|o[cktu]t|nov|d[eéi][cz])/i;
const UNKNOWN = "unknown"; // a holder or time that the node no longer has
const DOWNLOAD_MS_MAX = 60_000;

// Add an apostrophe to text that a spreadsheet might read as a formula, number, date or truth value.
function protect(text) {
  if (text === "" || text.startsWith("{")) return text;
  const isWord = /^\p{L}\P{N}*$/u.test(text) && !/^(true|false)\s*$/i.test(text);
  const isPath = /^\p{L}{4,}\//u.test(text) && !MONTH.test(text);
  return isWord || isPath ? text : `'${text}`;
}

// Write control and invisible characters, except for line breaks, as Python's escape sequences.
const escapeUnprintable = (text) =>
  text.replace(/(?![ \n])[\p{C}\p{Z}]/gu, (character) => {
    const hex = character.codePointAt(0).toString(16);
    const [letter, width] = hex.length <= 2 ? ["x", 2] : hex.length <= 4 ? ["u", 4] : ["U", 8];
    return { "\t": "\\t", "\r": "\\r" }[character] ?? `\\${letter}${hex.padStart(width, "0")}`;
  });

const formatText = (text) => protect(escapeUnprintable(text ?? ""));

// Spreadsheets also split at semicolons and tabs.
const quote = (cell) => (/[",;\t\r\n]/.test(cell) ? `"${cell.replaceAll('"', '""')}"` : cell);
const formatUtc = (unixMs) => (unixMs ? `${new Date(unixMs).toISOString().slice(0, 19)}Z` : "");

function formatRow(closed) {
  const { doubt, payment = {} } = closed;
  const since = formatUtc(closed.ended_wall_ms);
  const cells = [
    protect(closed.key), `t${closed.token}`, getState(closed), since || UNKNOWN,
    formatText(closed.owner || (since ? "" : UNKNOWN)), formatText(closed.context), formatText(getErrorClass(closed)),
    doubt ? String(doubt.later_attempts) : "", formatUtc(doubt?.later_wall_ms), formatText(doubt?.later_error),
    formatText(doubt?.arguments), formatText(closed.result), "", "", "",
    payment.label ?? "", ...[payment.reference, payment.second_reference, payment.reason].map(formatText), payment.booked ?? "", payment.next_step ?? "",
  ];
  return `${cells.map(quote).join(",")}\r\n`;
}

// Return one part of a file. The browser may keep a Blob on disk, so a long list need not fit in the page's memory.
export const encodeRows = (keys) => new Blob(keys.map(formatRow));

// Download the parts as one file, and return its name.
export function saveCsv(parts) {
  const href = URL.createObjectURL(new Blob([`\ufeff${HEADER}\r\n`, ...parts], { type: "text/csv" }));
  const download = `closed-keys-${formatUtc(Date.now()).replaceAll(":", "")}.csv`;
  Object.assign(document.createElement("a"), { href, download }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS_MAX);
  return download;
}
