// Estimates whether a holder is alive from its last lease renewal. Clients renew after a third of the TTL, or sooner.
const OVERDUE_FRACTION = 0.5; // fraction of the TTL after which a renewal is overdue
const RECENT_RENEWAL_MS = 30_000; // a holder with a long lease counts as alive only if it renewed this recently

// Return { state, ttl, silent, left } in milliseconds. `state` is alive, unheard (no renewal is due yet), late or ended.
// `passed` is the age of the data. Renewals since then are unknown, so that time never changes the state, and it counts only
// for a holder that was late already: any other has probably renewed.
export function assessLease({ ttl_ms: ttl, remaining_ms: remaining }, passed = 0) {
  const sinceRenewal = ttl - remaining;
  const state = remaining <= 0 ? "ended" : sinceRenewal > OVERDUE_FRACTION * ttl ? "late" : sinceRenewal > RECENT_RENEWAL_MS ? "unheard" : "alive";
  const counted = state === "ended" || state === "late" ? passed : 0;
  return { state, ttl, silent: sinceRenewal + counted, left: Math.max(0, remaining - counted) };
}
