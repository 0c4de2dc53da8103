// A *waiter* is an acquire with `waitMs` above 0. This file leads it from its first place to its answer. Places, lines, seats
// and turns are introduced in admission.ts.
//
// Keys are *busy* if waiting may get them: they are held, or closed for a delay. Any other answer, whether a grant or a final
// refusal such as "already done", ends the waiter at once. So does an error, such as an abort.
//
// The usual way
// -------------
// A waiter first takes a place. In two cases it uses that to ask without waiting (`#shouldAskFirst`), but mostly it frees the
// place unused. It joins the line of its keys, reaches the front, takes a seat, and waits at the cluster for the rest of its
// wait. On an idle client, none of these steps queues:
//
//     AWAITING_PLACE -> HAS_PLACE -> IN_LINE -> AWAITING_SEAT -> SEATED -> ENDED
//
// Turns
// -----
// If the waiter may not keep its seat, it waits at the cluster only for a turn. It then asks without waiting, to learn who
// holds the keys, which decides the length of its next turn. Then it queues for a seat again. It stays at the front throughout:
//
//     AWAITING_SEAT -> ON_TURN -> AWAITING_PLACE -> HAS_PLACE -> AWAITING_SEAT -> ...
//
// The end of the wait
// -------------------
// If the wait ends in a seat, the cluster's answer stands. If it ends in the client, the keys may well be free. So the waiter
// leaves its line and makes a *last ask*, without waiting. Either way, busy keys are reported as `wait_timeout`:
//
//     IN_LINE or AWAITING_SEAT -> AWAITING_PLACE -> HAS_PLACE -> ENDED
//
// A wait counts from the moment at which the waiter has its first place. One that the caller has chosen is never extended.
// The *default wait* of `once` and `payment` is extended in two ways, so that a large batch for one customer does not time
// out behind itself. Until the first seat, it counts from the line's last move (lines.ts). At the first seat, it begins again.
//
// An example
// ----------
// A client has one place, one seat to keep, and one for turns. A, B and C want three different keys, all held by others.
//
//     0.0 s  A comes to wait 5 s. It frees its place unused, and keeps a seat.                  SEATED
//     0.1 s  B comes to wait 3 s. It asks first, is refused, and gets the other seat for 1 s.   ON_TURN
//     0.2 s  C comes to wait 0.5 s. It asks first, is refused, and finds no seat.               AWAITING_SEAT
//     0.4 s  C's key becomes free, which C cannot notice.
//     0.7 s  C's wait ends in the client. Its last ask is granted.                              ENDED
//     1.1 s  B's turn ends. It asks, is refused, and begins a second turn.                      ON_TURN
//     1.5 s  A is granted its key, and leaves its seat.                                         ENDED
//     2.1 s  B's turn ends. It asks, is refused, and may now keep its next seat.                SEATED
//     3.1 s  B's wait ends in its seat, with `wait_timeout` and no last ask.                    ENDED

import { isKeyBusy } from "../wire.js";
import { type AcquireCall, type Answer, type Ask, askWithoutWaiting } from "./call.js";
import { now } from "./clock.js";
import { type Line, type Lines, nameLine } from "./lines.js";
import { type Place, type Places, RANK } from "./places.js";
import { SEAT_RANK, type Seats, Turns } from "./seats.js";
import type { Signals } from "./signals.js";

type State =
  | "AWAITING_PLACE" // queues for a place
  | "HAS_PLACE" // uses its place for an ask that does not wait, or frees it unused
  | "IN_LINE" // queues for the front of its line
  | "AWAITING_SEAT" // is at the front, and queues for a seat
  | "SEATED" // waits at the cluster, in a kept seat
  | "ON_TURN" // waits at the cluster, in a seat that it must pass on
  | "ENDED"; // has an answer or an error, and has left every gate

type Event =
  | "joinLine"
  | "reachFront"
  | "keepSeat"
  | "beginTurn"
  | "endTurn"
  | "getPlace"
  | "queueAgain"
  | "runOutOfTime"
  | "end";

/** For each state, the events that can happen in it, and the state to which each leads. `Waiter.#advance` allows no others. */
const TRANSITIONS: Record<State, Partial<Record<Event, State>>> = {
  AWAITING_PLACE: { getPlace: "HAS_PLACE", end: "ENDED" },
  HAS_PLACE: { joinLine: "IN_LINE", queueAgain: "AWAITING_SEAT", end: "ENDED" },
  IN_LINE: { reachFront: "AWAITING_SEAT", runOutOfTime: "AWAITING_PLACE", end: "ENDED" },
  AWAITING_SEAT: {
    keepSeat: "SEATED",
    beginTurn: "ON_TURN",
    runOutOfTime: "AWAITING_PLACE",
    end: "ENDED",
  },
  SEATED: { end: "ENDED" },
  ON_TURN: { endTurn: "AWAITING_PLACE", end: "ENDED" },
  ENDED: {},
};

/** The outcome of a wait that has ended in the client, in the queue for the front or for a seat. The keys may be free. */
const NEEDS_LAST_ASK = Symbol("needs last ask");

/** What the waiters of one client share. */
interface Gates {
  readonly places: Places;
  readonly lines: Lines;
  readonly seats: Seats;
}

/** One acquire that may wait. Call `run` once. */
export class Waiter<T> {
  #state: State = "AWAITING_PLACE";
  /** The end of the wait. There is none until the wait has begun. */
  #waitUntil = Infinity;
  #wasBusyAtFirstAsk = false;
  readonly #lineName: string;
  readonly #turns: Turns;

  constructor(
    private readonly gates: Gates,
    private readonly call: AcquireCall,
    private readonly signals: Signals,
    private readonly ask: Ask<T>,
  ) {
    this.#lineName = nameLine(call);
    this.#turns = new Turns(gates.seats.longTurns);
  }

  /** Ask until the call is granted, is refused for good, or has used up its wait. `rank` is for its first place. */
  async run(rank: number): Promise<Answer<T>> {
    const { places } = this.gates;
    try {
      const firstPlace = await places.take(this.signals, rank, this.call.waitMs);
      this.#advance("getPlace");
      this.#beginWait();
      if (this.#shouldAskFirst()) {
        const firstAnswer = await this.#askFirst(firstPlace);
        if (!isKeyBusy(firstAnswer.problem)) return firstAnswer;
        this.#wasBusyAtFirstAsk = true;
      } else {
        firstPlace.leave();
      }

      const outcome = await this.#waitInLine();
      if (outcome !== NEEDS_LAST_ASK) return reportBusyAsTimeout(outcome);

      this.#advance("runOutOfTime");
      const lastPlace = await places.take(this.signals, RANK.continuing);
      this.#advance("getPlace");
      const lastAnswer = await askWithoutWaiting(this.ask, lastPlace);
      return reportBusyAsTimeout(lastAnswer);
    } finally {
      this.#advance("end");
    }
  }

  /** Go to the front, wait in one seat after another, and leave the line. */
  async #waitInLine(): Promise<Answer<T> | typeof NEEDS_LAST_ASK> {
    const { lines, seats } = this.gates;
    this.#advance("joinLine");
    const line = lines.findOrCreate(this.#lineName);
    // Timing: a gate is awaited only if `tryEnter` fails. A waiter thus gets from its unused place into a free seat without
    // an `await`, and `#shouldAskFirst` of the next waiter of a batch sees counts that include this one.
    const isAtFront = line.tryEnter() || (await this.#queueForFront(line));
    if (!isAtFront) return NEEDS_LAST_ASK;

    this.#advance("reachFront");
    try {
      if (!seats.tryEnter()) {
        const hasSeat = await this.#queueForFirstSeat(line);
        if (!hasSeat) return NEEDS_LAST_ASK;
        line.recordMove();
      }
      if (this.call.hasDefaultWait) this.#beginWait();

      // Take turns until a seat may be kept. Usually the first one may.
      while (!seats.tryKeep()) {
        const turnEndsAt = this.#beginTurn();
        const isLastTurn = turnEndsAt >= this.#waitUntil;
        const onTurn = await this.#askOnTurn(turnEndsAt);
        if (isLastTurn || !isKeyBusy(onTurn.problem)) return moveLineIfGranted(line, onTurn);

        const afterTurn = await this.#askAfterTurn();
        if (!isKeyBusy(afterTurn.problem)) return moveLineIfGranted(line, afterTurn);
        this.#turns.end(afterTurn.problem);

        const hasSeat = await this.#queueForLaterSeat();
        if (!hasSeat) return NEEDS_LAST_ASK;
      }

      const inKeptSeat = await this.#askInKeptSeat();
      return moveLineIfGranted(line, inKeptSeat);
    } finally {
      this.#turns.giveUpLongTurn();
      // Timing: the seat is free by now, so it does not count when the line chooses the size of its front.
      lines.leaveFront(this.#lineName);
    }
  }

  #advance(event: Event): void {
    const next = TRANSITIONS[this.#state][event];
    if (!next)
      throw new Error(
        `a waiter cannot ${event} in the state ${this.#state}; report this as a bug in Holdfast`,
      );
    this.#state = next;
  }

  #beginWait(): void {
    this.#waitUntil = now() + this.call.waitMs;
  }

  // Decisions

  /** Return whether to ask without waiting before joining the line. */
  #shouldAskFirst(): boolean {
    const { places, lines, seats } = this.gates;
    if (lines.isFrontFull(this.#lineName)) {
      // One of several keys may decide at once: the duplicate of a finished payment need not queue for its customer's lock.
      // With a single key, asking could only overtake the line.
      return this.call.keys.length > 1;
    }
    // A batch for free keys must not bypass the places by taking seats. So only a few sit down without knowing that they must.
    return seats.keptCount >= places.count / 2;
  }

  /** Return the end of the wait, for a waiter that has had no seat yet. */
  #findEndBeforeFirstSeat(line: Line): number {
    if (!this.call.hasDefaultWait) return this.#waitUntil;
    return Math.max(this.#waitUntil, line.findLastMove() + this.call.waitMs);
  }

  // Admission. Each `queueFor` method gives false if the wait ends first.

  #queueForFront(line: Line): Promise<boolean> {
    return line.enter(this.signals, { findEnd: () => this.#findEndBeforeFirstSeat(line) });
  }

  /** The line counts as moving meanwhile, so a default wait never ends here. */
  #queueForFirstSeat(line: Line): Promise<boolean> {
    const findEnd = () => this.#findEndBeforeFirstSeat(line);
    return line.moveDuring(() => this.gates.seats.enter(this.signals, SEAT_RANK.first, findEnd));
  }

  #queueForLaterSeat(): Promise<boolean> {
    this.#advance("queueAgain");
    return this.gates.seats.enter(this.signals, SEAT_RANK.later, () => this.#waitUntil);
  }

  /** Return the end of the turn that begins now. No turn outlasts the wait. */
  #beginTurn(): number {
    this.#advance("beginTurn");
    const turnMs = this.#turns.begin();
    return Math.min(this.#waitUntil, now() + turnMs);
  }

  // Asks. Each `ask` method frees its place or seat however it ends.

  #askFirst(place: Place): Promise<Answer<T>> {
    const times = { waitUntil: this.#waitUntil, timeoutFrom: this.#waitUntil };
    return askWithoutWaiting(this.ask, place, times);
  }

  #askInKeptSeat(): Promise<Answer<T>> {
    this.#advance("keepSeat");
    this.#turns.giveUpLongTurn();
    return this.#waitAtCluster(this.#waitUntil).finally(() => this.gates.seats.leaveKept());
  }

  #askOnTurn(turnEndsAt: number): Promise<Answer<T>> {
    return this.#waitAtCluster(turnEndsAt).finally(() => this.gates.seats.leaveAfterTurn());
  }

  async #askAfterTurn(): Promise<Answer<T>> {
    this.#advance("endTurn");
    const remainingWaitMs = this.#waitUntil - now();
    const place = await this.gates.places.take(this.signals, RANK.continuing, remainingWaitMs);
    this.#advance("getPlace");
    return askWithoutWaiting(this.ask, place, { waitUntil: this.#waitUntil });
  }

  async #waitAtCluster(seatedUntil: number): Promise<Answer<T>> {
    return this.ask({
      seatedUntil,
      waitUntil: this.#waitUntil,
      timeoutFrom: this.#waitUntil,
      isBusy: this.#wasBusyAtFirstAsk,
    });
  }
}

/** Return `answer`. A grant counts as a move of the line, which extends the default waits in it. */
function moveLineIfGranted<T>(line: Line, answer: Answer<T>): Answer<T> {
  if (answer.hold) line.recordMove();
  return answer;
}

/** The cluster refuses an ask without a wait as `held`, but the caller of a waiter has waited. */
function reportBusyAsTimeout<T>(answer: Answer<T>): Answer<T> {
  if (!isKeyBusy(answer.problem)) return answer;
  return { problem: { ...answer.problem, code: "wait_timeout" } };
}
