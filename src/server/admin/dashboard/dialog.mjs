// The dialog for questions and input.

import { $, el, findAll } from "./dom.mjs";
import { requestRefresh } from "./navigation.mjs";

/** @typedef {[label: string, work: () => unknown]} Button */

/**
 * Opens a dialog with input fields. `submit` receives their values. If `submit` fails, the dialog stays open. `extra`
 * contains further buttons. Without `submit`, the dialog only informs.
 * @param {string} title
 * @param {string | unknown[]} text One paragraph or several.
 * @param {{ name: string, label: string, value: string, type?: string, hint?: string, placeholder?: string,
 *   options?: string[][] }[]} fields
 * @param {string} action
 * @param {((values: Record<string, string>) => unknown) | null} submit
 * @param {Button[]} extra
 */
export function ask(title, text, fields, action, submit, extra = []) {
  const error = el("p", { class: "error", role: "alert" });
  const run = async work => {
    error.textContent = "";
    try {
      // A button can open the next dialog, which replaces this one.
      await work();
      if (form.isConnected) $("dialog").close();
      requestRefresh();
    } catch (e) { error.textContent = e.message; }
  };
  const inputs = fields.map(({ name, label, value, type, hint, placeholder, options }) => ({
    name, label, hint,
    input: options ? el("select", { name }, options.map(([option, text]) => el("option", { value: option, selected: option === value }, text)))
      : el("input", { name, value, placeholder, type: type ?? "text", autocomplete: "off" }),
  }));
  const values = () => Object.fromEntries(inputs.map(({ name, input }) => [name, input.value]));
  const form = el("form", { onsubmit: event => { event.preventDefault(); run(() => submit?.(values())); } },
    el("h3", { id: "dialog-title" }, title),
    [text].flat().map(paragraph => el("p", { class: "soft" }, paragraph)),
    inputs.map(({ label, input, hint }) => el("label", {}, el("span", {}, label, hint && el("small", {}, hint)), input)),
    error,
    el("div", { class: "actions" },
      extra.map(([label, work]) => el("button", { type: "button", class: "button", onclick: () => run(work) }, label)),
      submit && el("button", { type: "button", class: "button cancel", onclick: () => $("dialog").close() }, "Cancel"),
      el("button", { class: "button main" }, action)));
  $("dialog").replaceChildren(form);
  if (!$("dialog").open) $("dialog").showModal();
  // The Enter key must not confirm a question by accident.
  findAll(form, "input, .cancel, .main")[0].focus();
}
