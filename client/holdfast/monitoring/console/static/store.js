// Null on a node. For a SQL or Redis store, `holdfast ui` serves { kind, hasRecords, canChange } in place of this file.
export const store = null;
