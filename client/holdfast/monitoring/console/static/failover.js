// Finds a reachable node when the node that served this page stops responding.
const PROBE_MS_MAX = 3000;

// Return the reachable addresses. Each is probed by loading an image, because cross-origin requests are forbidden.
export async function findReachableNodes(addresses) {
  const found = await Promise.all(addresses.map(async (address) => ((await isReachable(address)) ? address : null)));
  return found.filter((address) => address !== null);
}

const isReachable = (address) =>
  new Promise((resolve) => {
    const image = new Image();
    image.onload = () => resolve(true);
    image.onerror = () => resolve(false);
    setTimeout(() => resolve(false), PROBE_MS_MAX);
    image.src = `${address}/ui/icon.svg?${Date.now()}`;
  });
