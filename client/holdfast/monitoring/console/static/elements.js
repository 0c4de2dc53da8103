// Element constructors, as in `p({ class: "note" }, "text")`. Strings become text nodes and are never parsed as markup.
import { h, isValidElement } from "./preact.mjs";

const isProperties = (first) =>
  typeof first === "object" && first !== null && !Array.isArray(first) && !isValidElement(first);

const element = (name) => (first, ...rest) =>
  isProperties(first) ? h(name, first, ...rest) : h(name, null, first, ...rest);

export const a = element("a");
export const button = element("button");
export const code = element("code");
export const dd = element("dd");
export const details = element("details");
export const dialog = element("dialog");
export const div = element("div");
export const dl = element("dl");
export const dt = element("dt");
export const form = element("form");
export const g = element("g");
export const h1 = element("h1");
export const h2 = element("h2");
export const header = element("header");
export const input = element("input");
export const label = element("label");
export const li = element("li");
export const main = element("main");
export const nav = element("nav");
export const ol = element("ol");
export const p = element("p");
export const pre = element("pre");
export const rect = element("rect");
export const section = element("section");
export const small = element("small");
export const span = element("span");
export const strong = element("strong");
export const summary = element("summary");
export const svg = element("svg");
export const table = element("table");
export const tbody = element("tbody");
export const td = element("td");
export const text = element("text");
export const textarea = element("textarea");
export const th = element("th");
export const thead = element("thead");
export const title = element("title");
export const tr = element("tr");
export const ul = element("ul");
