// The CSV of closed keys, as `holdfast closed --csv` writes it and `holdfast resolve --from` reads it.
import { getErrorClass, getState } from "./closed_keys.js";

const HEADER = "key,token,state,since,owner,context,error,later_attempts,last_attempt,last_error,arguments,stored_result,decision,result,note";
const MONTHS = /^(jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?|sep(t|tember)?|oct(ober)?|nov(ember)?|dec(ember)?)$/i;
const DOWNLOAD_MS_MAX = 60_000;

// Add an apostrophe to text that a spreadsheet might read as a formula, number, date or truth value.
function protect(text) {
  if (!text) return "";
  const word = /^(\p{L}{4,})\//u.exec(text)?.[1];
  const isWords = /^\p{L}/u.test(text) && !/^(true|false)$/i.test(text) && (!/\p{Nd}/u.test(text) || (word && !MONTHS.test(word)));
  return isWords || text.startsWith("{") ? text : `'${text}`;
}

const quote = (cell) => (/[",\r\n]/.test(cell) ? `"${cell.replaceAll('"', '""')}"` : cell);
const formatUtc = (unixMs) => (unixMs ? `${new Date(unixMs).toISOString().slice(0, 19)}Z` : "");

function formatRow(closed) {
  const { doubt } = closed;
  const cells = [
    protect(closed.key), `t${closed.token}`, getState(closed), formatUtc(closed.ended_wall_ms),
    protect(closed.owner), protect(closed.context), protect(getErrorClass(closed)),
    doubt ? String(doubt.later_attempts) : "", formatUtc(doubt?.later_wall_ms), protect(doubt?.later_error),
    protect(doubt?.arguments), protect(closed.result), "", "", "",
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
