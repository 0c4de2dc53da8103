// The dialog in which an action is explained, given a reason and a name, done, and its outcome told.
import { Component, createRef, h } from "./preact.mjs";
import { Refused, Silent } from "./api.js";
import { button, dialog, div, form, h2, input, label, li, p, small, textarea, ul } from "./elements.js";

const REASON_CHARS_MAX = 200;
const OPERATOR_CHARS_MAX = 100;

let operator = ""; // asked for once, and kept with the page

class Intervening extends Component {
  frame = createRef();
  state = { isRunning: false, told: null, progress: "", problem: null };

  componentDidMount() {
    this.frame.current.showModal();
  }

  // The form has gone, and the focus with it.
  componentDidUpdate(_, { told }) {
    if (told === null && this.state.told !== null) this.frame.current.querySelector("button").focus();
  }

  async run(event) {
    event.preventDefault();
    const { reason, operator: name, ...values } = Object.fromEntries(new FormData(event.target));
    operator = name.trim();
    this.setState({ isRunning: true, problem: null });
    try {
      const told = await this.props.action.run(reason.trim(), operator, (progress) => this.setState({ progress }), values);
      this.setState({ told, isRunning: false });
    } catch (problem) {
      this.setState({ problem, isRunning: false });
      if (!(problem instanceof Refused || problem instanceof Silent)) throw problem;
    }
    this.props.done();
  }

  render({ action, close }, { told }) {
    return dialog(
      { ref: this.frame, onClose: close, "aria-labelledby": "what" },
      h2({ id: "what" }, action.heading),
      told === null ? this.question(action) : this.outcome(told),
    );
  }

  question({ will, cannot, verb, fields = [], example = "its machine is gone" }) {
    const { isRunning, progress, problem } = this.state;
    return form(
      { onSubmit: (event) => this.run(event) },
      ul({ class: "will" }, will.map((sentence) => li({ key: sentence }, sentence))),
      ul({ class: "cannot" }, cannot.map((sentence) => li({ key: sentence }, sentence))),
      fields.map(({ name, words, ...more }, place) => field(name, words, { autofocus: place === 0, ...more })),
      field("reason", "Reason", { required: true, pattern: ".*\\S.*", maxlength: REASON_CHARS_MAX, autofocus: fields.length === 0, placeholder: example }),
      field("operator", "Your name", { required: true, pattern: ".*\\S.*", maxlength: OPERATOR_CHARS_MAX, defaultValue: operator, autocomplete: "name" }),
      p({ class: "faint" }, "The history and the audit log record the reason and your name."),
      p({ class: "problem", role: "alert" }, problem ? outcomeOf(problem) : progress),
      div(
        { class: "buttons" },
        button({ type: "button", onClick: () => this.frame.current.close() }, "Cancel"),
        button({ type: "submit", class: "danger", disabled: isRunning }, problem ? `${verb} (again)` : verb),
      ),
    );
  }

  outcome = (told) =>
    div(
      { role: "status" },
      told.map((sentence, number) => p({ key: number }, sentence)),
      div({ class: "buttons" }, button({ type: "button", onClick: () => this.frame.current.close() }, "Close")),
    );
}

const field = (name, words, { hint, ...more }) =>
  div(
    { class: "field", key: name },
    label({ for: name }, words),
    (more.rows ? textarea : input)({ id: name, name, "aria-describedby": hint && `${name}-hint`, ...more }),
    hint ? small({ id: `${name}-hint`, class: "faint" }, hint) : null,
  );

function outcomeOf(problem) {
  const isUnknown = problem instanceof Silent || ["unknown_outcome", "internal"].includes(problem.code);
  if (isUnknown) return "There was no answer, so it may have happened or not. Do it again: it never happens twice, and never to the next holder.";
  if (problem.code === "forbidden") return "Your identity may not do that. Nothing was changed.";
  if (problem.code === "not_held") return "That hold has ended already. Nothing was changed.";
  return `Nothing was changed: ${problem.message}.`;
}

export const intervening = (action, close, done) => h(Intervening, { key: "intervening", action, close, done });
