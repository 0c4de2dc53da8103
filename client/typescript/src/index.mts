// The ES module re-exports the CommonJS build, so that a program that loads both has one set of error classes.

export * from "./index.js";
