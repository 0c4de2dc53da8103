// The unreleased locks of one key, and the releases by key that could have come from the holder of any of them.
//
// A key has several locks if one was lost, is not yet released, and another has been granted. The loss may still be unnoticed.
// An *ambiguous* release is then counted, and not given to one of them, because either order of the workers is possible:
//
//     time 0   A's lock is lost, and B is granted the key.
//     time 1   One of them releases by key. If that is A, B still works, so the key stays held.
//     time 2   The other releases, by key or by its `Lock`. Both are done, so the key is freed.
//
// Invariant: locks end here only when each of them has a counted release of its own, which was made after its grant.

import type { Lock } from "./grant.js";

export interface ReleaseOptions {
  failed?: boolean;
}

interface Entry {
  readonly lock: Lock;
  /** The ambiguous releases that may be meant for this lock or an older one, but not for a newer one. */
  readonly releases: ReleaseOptions[];
}

export class UnreleasedLocks {
  /** Oldest first. Only the newest can still be held. */
  readonly #entries: Entry[] = [];

  get count(): number {
    return this.#entries.length;
  }

  get newest(): Lock | undefined {
    return this.#entries.at(-1)?.lock;
  }

  add(lock: Lock): void {
    this.#entries.push({ lock, releases: [] });
  }

  /** Count an ambiguous release. If that ends the locks, return the result of the newest one's release. */
  countRelease(options: ReleaseOptions): Promise<boolean> | undefined {
    this.#entries.at(-1)?.releases.push({ ...options });
    return this.#releaseFinished();
  }

  /** Drop a lock that was released. The counted releases were then meant for others; if that ends those, return their release. */
  remove(lock: Lock): Promise<boolean> | undefined {
    const index = this.#findIndex(lock);
    if (index === -1) return undefined;
    const [{ releases }] = this.#entries.splice(index, 1) as [Entry];
    this.#entries[index - 1]?.releases.push(...releases);
    return this.#releaseFinished();
  }

  /** Release a lost lock without its holder. A counted release that may be that holder's goes with it, and so frees no other lock. */
  abandon(lock: Lock): void {
    const sinceGrant = this.#entries.slice(this.#findIndex(lock));
    sinceGrant.find((each) => each.releases.length > 0)?.releases.pop();
    void lock.release({ failed: true });
  }

  #findIndex(lock: Lock): number {
    return this.#entries.findIndex((each) => each.lock === lock);
  }

  /** Release the oldest locks, as far as there are as many counted releases as locks. */
  #releaseFinished(): Promise<boolean> | undefined {
    let releaseCount = 0;
    let finishedCount = 0;
    for (const [index, { releases }] of this.#entries.entries()) {
      releaseCount += releases.length;
      if (releaseCount > index) finishedCount = index + 1;
    }
    if (finishedCount === 0) return undefined;

    const finished = this.#entries.splice(0, finishedCount);
    // Any of the releases may be that of the newest lock's holder, and the next holder must learn of unfinished work.
    const failed = finished.some(({ releases }) => releases.some((each) => each.failed));
    const releasing = finished.map(({ lock }) => lock.release({ failed }));
    return Promise.all(releasing).then((results) => results.at(-1) === true);
  }
}
