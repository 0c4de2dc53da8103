// The sign-in form, shown when the cluster requires a credential.
import { setToken } from "./api.js";
import { button, code, div, form, h1, input, label, p } from "./elements.js";

export function signInForm(wasRefused, go) {
  const submit = (event) => {
    event.preventDefault();
    setToken(event.target.elements.token.value.trim());
    go();
  };
  return form(
    { class: "access", onSubmit: submit },
    h1("This cluster needs your token"),
    p("Paste a bearer token. This page keeps it in memory, until you close or reload it."),
    div(
      { class: "field" },
      label({ for: "token" }, "Bearer token"),
      input({ id: "token", name: "token", type: "password", required: true, autocomplete: "off", autofocus: true }),
    ),
    p({ class: "problem", role: "alert" }, wasRefused ? "The cluster does not know this token." : ""),
    button({ type: "submit", class: "strong" }, "Continue"),
    p({ class: "faint" }, "An administrator makes one with ", code("holdfast credential new"), ". A client certificate in the browser works too."),
  );
}
