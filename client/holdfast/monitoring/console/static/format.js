// Formatting of durations, numbers, times and owner names.
const number = new Intl.NumberFormat("en");
const clock = new Intl.DateTimeFormat("en-GB", { hour: "2-digit", minute: "2-digit", second: "2-digit" });
const day = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const fullDay = new Intl.DateTimeFormat("en-GB", { weekday: "short", day: "numeric", month: "short", year: "numeric" });

export const count = (value) => number.format(value);

// "1 lock", "2 locks"
export const pluralize = (value, noun, nouns = `${noun}s`) => `${count(value)} ${value === 1 ? noun : nouns}`;

// "0.4 s", "12 s", "4 min 5 s", "3 h 12 min", "2 d 3 h". A store's row may lack its times.
export function duration(ms) {
  if (Number.isNaN(ms)) return "an unknown time";
  const seconds = Math.max(0, ms) / 1000;
  if (seconds < 0.0995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 9.95) return `${seconds.toFixed(1)} s`;
  const whole = Math.round(seconds);
  if (whole < 60) return `${whole} s`;
  if (whole < 3600) return joined(whole, 60, "min", 1, "s");
  if (whole < 86400) return joined(whole, 3600, "h", 60, "min");
  return joined(whole, 86400, "d", 3600, "h");
}

function joined(seconds, large, largeUnit, small, smallUnit) {
  const rest = Math.floor((seconds % large) / small);
  const first = `${Math.floor(seconds / large)} ${largeUnit}`;
  return rest === 0 ? first : `${first} ${rest} ${smallUnit}`;
}

// Format a time in the browser's time zone, adding the date unless it is today.
export function formatTime(unixMs) {
  const then = new Date(unixMs);
  const time = clock.format(then);
  return then.toDateString() === new Date().toDateString() ? time : `${day.format(then)} ${time}`;
}

// Format a time in the browser's time zone with its full date.
export const formatDateTime = (unixMs) => `${fullDay.format(unixMs)} ${clock.format(unixMs)}`;

// Return the owner's name, or the session reference if there is none.
export const formatOwner = (client) => client.owner || (client.redis ? "a Redis client" : `session ${client.session_ref}`);

export const list = (names) =>
  names.length < 2 ? names.join("") : `${names.slice(0, -1).join(", ")} and ${names.at(-1)}`;
