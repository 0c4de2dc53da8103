// The last data of the screens that were open recently. During an outage, a screen shows it with its true age.
const SCREENS_KEPT = 50;

const readings = new Map();
const identify = (route) => JSON.stringify([route.screen, route.name, route.find, route.kind]);

// `reading` is { value, at }, where `at` is the time of the request by performance.now().
export function keepReading(route, { value, at }) {
  readings.delete(identify(route));
  readings.set(identify(route), { value, at });
  if (readings.size > SCREENS_KEPT) readings.delete(readings.keys().next().value);
}

export const findReading = (route) => readings.get(identify(route)) ?? null;
export const forgetReadings = () => readings.clear();
