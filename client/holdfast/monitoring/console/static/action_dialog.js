// The dialog that explains an operator action, asks for a reason and a name, runs the action and shows the result.
import { Component, createRef, h } from "./preact.mjs";
import { ApiError, NoResponseError, isOutcomeUnknown } from "./api.js";
import { button, dialog, div, form, h2, input, label, li, p, small, textarea, ul } from "./elements.js";
import { store } from "./store.js";

const REASON_CHARS_MAX = 200;
const OPERATOR_CHARS_MAX = 100;
const RECORDING = store ? "The terminal of holdfast ui prints the reason and your name." : "The history and the audit log record the reason and your name.";

let operator = ""; // remembered until the page is reloaded

class ActionDialog extends Component {
  frame = createRef();
  state = { isRunning: false, results: null, progress: "", problem: null, mayHaveActed: false };

  componentDidMount() {
    this.frame.current.showModal();
  }

  // Restore the focus after the result replaces the form.
  componentDidUpdate(_, { results }) {
    if (results === null && this.state.results !== null) this.frame.current.querySelector("button").focus();
  }

  async run(event) {
    event.preventDefault();
    const { reason, operator: name, ...values } = Object.fromEntries(new FormData(event.target));
    operator = name.trim();
    this.stopper = new AbortController();
    this.setState({ isRunning: true, problem: null, progress: "" });
    try {
      const results = await this.props.action.run(reason.trim(), operator, (progress) => this.setState({ progress }), values, this.stopper.signal, this.describeNoChange());
      this.setState({ results, isRunning: false });
    } catch (problem) {
      this.setState({ problem, isRunning: false, mayHaveActed: this.state.mayHaveActed || isOutcomeUnknown(problem) });
      if (!(problem instanceof ApiError || problem instanceof NoResponseError)) throw problem;
    }
    this.props.action.done?.();
    this.props.done();
  }

  // A refusal does not tell what became of an earlier try with an unknown outcome.
  describeNoChange() {
    return this.state.mayHaveActed ? "This try changed nothing, but an earlier one may have taken effect" : "Nothing was changed";
  }

  // An action that can stop keeps its dialog open, to report how far it got.
  cancel(event) {
    event.preventDefault();
    if (this.state.isRunning && this.props.action.canStop) this.stopper.abort();
    else this.frame.current.close();
  }

  componentWillUnmount() {
    this.stopper?.abort();
  }

  render({ action, close }, { results }) {
    return dialog(
      { ref: this.frame, onClose: close, onCancel: (event) => this.cancel(event), "aria-labelledby": "what" },
      h2({ id: "what" }, action.heading),
      results === null ? this.question(action) : this.outcome(results),
    );
  }

  question({ will, cannot, verb, preview, canStop, fields = [], example = "its machine is gone" }) {
    const { isRunning, progress, problem } = this.state;
    const firstText = fields.findIndex(({ type }) => type !== "checkbox");
    return form(
      { onSubmit: (event) => this.run(event) },
      ul({ class: "will" }, will.map((sentence) => li(sentence))),
      ul({ class: "cannot" }, cannot.map((sentence) => li({ key: sentence }, sentence))),
      preview,
      fields.map(({ name, words, ...more }, place) => field(name, words, { autofocus: place === firstText, ...more })),
      field("reason", "Reason", { required: true, maxlength: REASON_CHARS_MAX, autofocus: firstText === -1, placeholder: example }),
      field("operator", "Your name", { required: true, maxlength: OPERATOR_CHARS_MAX, defaultValue: operator, autocomplete: "name" }),
      p({ class: "faint" }, RECORDING),
      p({ class: problem ? "problem" : "progress", role: problem ? "alert" : "status" }, problem ? describeError(problem, progress ? `${progress} Nothing else was changed` : this.describeNoChange()) : progress),
      div(
        { class: "buttons" },
        button({ type: "button", onClick: (event) => this.cancel(event) }, isRunning && canStop ? "Stop" : "Cancel"),
        button({ type: "submit", class: "danger", disabled: isRunning }, problem ? `${verb} (again)` : verb),
      ),
    );
  }

  outcome = (results) =>
    div(
      { role: "status" },
      results.map((sentence, number) => div({ key: number }, sentence)),
      div({ class: "buttons" }, button({ type: "button", onClick: () => this.frame.current.close() }, "Close")),
    );
}

// The browser's `required` accepts spaces and invisible characters.
const isBlank = (text) => /^[\s\p{Cc}\p{Default_Ignorable_Code_Point}]*$/u.test(text);

// `toText` returns what a typed value stands for.
function refuseBlank({ target }, toText = (typed) => typed) {
  target.setCustomValidity(target.required && isBlank(toText(target.value)) ? "Enter a value that is not blank." : "");
}

const field = (name, words, { hint, toText, ...more }) =>
  div(
    { class: more.type === "checkbox" ? "field check" : "field", key: name },
    label({ for: name }, words),
    (more.rows ? textarea : input)({ id: name, name, "aria-describedby": hint && `${name}-hint`, onInput: (event) => refuseBlank(event, toText), ...more }),
    hint ? small({ id: `${name}-hint`, class: "faint" }, hint) : null,
  );

function describeError(problem, noChange) {
  if (isOutcomeUnknown(problem)) return "The outcome is unknown. It is safe to retry: the action never applies twice or to the next holder.";
  if (problem.code === "forbidden") return `${problem.message.replace(/^p/, "P")}. ${noChange}.`;
  if (problem.code === "not_held") return `That hold has ended already. ${noChange}.`;
  return `${noChange}: ${problem.message}.`;
}

export const actionDialog = (action, close, done) => h(ActionDialog, { key: "intervening", action, close, done });
