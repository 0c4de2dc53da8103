// What the tests share.

/** Return a function that gives the warnings of this test so far, as one text. */
export function watchWarnings(t) {
  const { mock } = t.mock.method(process, "emitWarning", () => {});
  return () => mock.calls.map((each) => each.arguments[0]).join("\n");
}

export const range = (length, map) => Array.from({ length }, (_, index) => map(index));
