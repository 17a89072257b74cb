// The limits and budgets that differ from their defaults, from `/limits`, and the dialogs that change them.

import { api, serverTime } from "./api.mjs";
import { ask } from "./dialog.mjs";
import { $, NUMBER, el, findAll, redraw, setContent, setTable, withCode } from "./dom.mjs";
import { dayAndClock, duration } from "./format.mjs";
import { state } from "./state.mjs";

/** The settings of budgets, with their labels. */
const SETTINGS = {
  owner: { requests_per_second: "Requests per second", bytes_per_second: "Size per second", weight: "Weight" },
  prefix: { keys: "Keys", bytes: "Size", requests_per_second: "Requests per second", bytes_per_second: "Size per second",
    show: "Show its name in metrics and without a login" },
};
const BUDGET_TEXTS = {
  owner: "An owner is a user, the name in a certificate, or an address. Its rates apply on each member.",
  prefix: "The size includes old revisions until they are compacted. The rates apply on each member.",
};
const TRIAL = "10m";

/** The limits that differ from their defaults. */
let limits = [];

export async function loadLimits() {
  const { own } = state;
  let note = "Log in to see which limits differ from their defaults, and to change them.";
  try {
    const report = own && (own.may_change || !own.needs_login) && await api("/limits", { signal: AbortSignal.timeout(5000) });
    limits = report ? report.limits : [];
    if (report?.ignores_stored) note = "This member was started with `--ignore-stored-limits`, so it does not use the stored limits.";
    else if (report) note = limits.length ? "" : "All limits have their defaults.";
  } catch (e) {
    note = e.status === 404 ? "Only the client port shows which limits differ from their defaults." : `Cannot load the limits: ${e.message}`;
  }
  if (own) await redraw(() => showChanged(note));
}

const button = (label, name, onclick) => state.own.may_change
  && el("button", { class: "button", "aria-label": `${label} ${name}`, onclick }, label);
const scopeOf = ({ source, member }) => source === "cluster" ? "all members" : source === "file" ? "this member (file)" : member;

function showChanged(note) {
  setContent($("limit-note"), withCode(note));
  setTable($("limit-table"), [["Limit"], ["Value", NUMBER], ["Default", `soft ${NUMBER}`], ["Applies to", "full"], ["Changed", "full"], ["", "right"]],
    limits.map(limit => {
      const { kind, name, setting, member, value, remaining_seconds: remaining } = limit, title = `${name} ${setting}`;
      const set = (question, action, value) => () => ask(question, `${kind} ${title}, for ${scopeOf(limit)}`, [], action,
        () => send({ kind, name, member, values: { [setting]: value } }));
      const beforeTrial = limits.find(other => other.remaining_seconds == null
        && ["kind", "name", "setting", "source", "member"].every(field => other[field] === limit[field]))?.value;
      const isOverridden = !limit.is_in_force && !limit.error && (!member || member === state.own.member.name);
      return [
        [el("b", {}, name), ` ${setting}`, el("small", { class: "soft" }, [kind, SETTINGS[kind]?.[setting]?.toLowerCase()].filter(Boolean).join(": "))],
        el("span", {}, el("b", {}, value), limit.used != null && el("small", { class: "soft" }, `${limit.used} used`)), limit.default,
        el("span", {}, scopeOf(limit), remaining != null && [" ", el("span", { class: "pill warning" }, `${duration(remaining)} left`)],
          isOverridden && el("small", { class: "soft" }, "not in effect on this member"), limit.error && el("small", { class: "error" }, limit.error)),
        limit.time && el("span", {}, dayAndClock(Date.parse(limit.time) / 1000, serverTime() / 1000), limit.by && el("small", { class: "soft" }, `by ${limit.by}`)),
        limit.source !== "file" && el("span", { class: "row" },
          remaining != null && button("Keep…", title, set(`Keep ${value}?`, "Keep", value)),
          button("Change…", title, () => kind in BUDGET_TEXTS ? changeBudget(kind, name, member)
            : change(kind, name, `Limit of the ${kind} ${name}`, [], { [setting]: value }, member)),
          remaining != null && beforeTrial ? button("End…", title, set(`Go back to ${beforeTrial}?`, "End the trial", beforeTrial))
            : button("Reset…", title, set("Remove this value?", "Remove", "default"))),
      ];
    }));
}

/** Returns the buttons for a limit of a part of `member`. A value for one member can be removed only on that member's page. */
export function limitButtons({ kind, name, setting, value, help }, member) {
  const title = `${name} ${setting}`;
  const [changed] = limits.filter(limit => limit.kind === kind && limit.setting === setting && [name, name.split("-")[0]].includes(limit.name)
    && (limit.source === "cluster" || member.is_self && limit.member === member.name)).sort((a, b) => +b.is_in_force - +a.is_in_force);
  const reset = () => ask("Remove this value?", `${kind} ${changed.name} ${setting}, for ${scopeOf(changed)}`, [], "Remove",
    () => send({ kind, name: changed.name, member: changed.member, values: { [setting]: "default" } }));
  return [button("Change…", title, () => change(kind, name, `Limit of the ${kind} ${name}`, [help], { [setting]: value })),
    changed && button("Reset…", title, reset)];
}

/** Asks whether to try a value that the server has suggested. */
export function tryLimit({ kind, name, setting, value, member }) {
  ask(`Try ${setting}=${value} for 10 minutes?`, [`For the ${kind} ${name}, on ${member ?? "all members"}.`, "After that, the current value applies again."], [], "Try",
    () => send({ kind, name, member, values: { [setting]: value }, for: TRIAL }));
}

/** Opens the dialog for an owner or a prefix. Without `name`, the dialog asks for it. */
export function changeBudget(kind, name, member = null) {
  const defaults = Object.keys(SETTINGS[kind]).map(setting => [setting, setting === "weight" ? "100" : "no limit"]);
  return change(kind, name, name == null ? "New budget" : `Budget of ${name}`, [BUDGET_TEXTS[kind]], Object.fromEntries(defaults), member);
}
$("limit-owner").onclick = () => changeBudget("owner");
$("limit-prefix").onclick = () => changeBudget("prefix");

/**
 * The fields show the values that are stored for the chosen members. Emptying a field removes its value.
 * @param {Record<string, string>} current For each setting, its value on this member, or the default of a budget.
 * @param {string | null} firstMember
 */
async function change(kind, name, title, texts, current, firstMember = null) {
  await loadLimits();
  const ofSetting = setting => limits.filter(limit => limit.kind === kind && limit.name === name && limit.setting === setting);
  // A trial hides the value that comes back after it.
  const stored = (setting, member) => ofSetting(setting).filter(limit => limit.source !== "file" && (limit.member ?? "") === member)
    .sort((a, b) => (b.remaining_seconds ?? 0) - (a.remaining_seconds ?? 0))[0];
  const fields = Object.keys(current).map(setting => {
    if (setting === "show") return { name: setting, label: SETTINGS[kind][setting], value: "", options: [["", "no"], ["true", "yes"]] };
    const [changed] = ofSetting(setting);
    const hint = kind in BUDGET_TEXTS ? `empty: ${current[setting]}`
      : `now ${current[setting]}${changed ? `, default ${changed.default}` : ""}`;
    return { name: setting, label: SETTINGS[kind]?.[setting] ?? setting, value: "", hint, placeholder: setting.startsWith("bytes") ? "such as 64 MiB" : "" };
  });
  // A value for one member must be sent to that member.
  const members = state.own.members.filter(member => member.name && member.is_self).map(({ name }) => [name, `only ${name}`]);
  const submit = entered => {
    if (!(name ?? entered.name)) throw new Error(`Enter the name of the ${kind}.`);
    const values = Object.keys(current).flatMap(setting => {
      const [text, before] = [entered[setting].trim(), stored(setting, entered.member)];
      return text === (before?.value ?? "") ? [] : [[setting, text || "default"]];
    });
    if (!values.length) throw new Error("Enter a new value.");
    return send({ kind, name: name ?? entered.name, values: Object.fromEntries(values), member: entered.member || null, for: entered.for || null });
  };
  ask(title, texts, [...name == null ? [{ name: "name", label: kind === "owner" ? "Owner" : "Prefix", value: "" }] : [],
    { name: "member", label: "Applies to", value: firstMember ?? "", options: [["", "all members"], ...members] }, ...fields,
    { name: "for", label: "Lasts", value: "", options: [["", "until changed"], [TRIAL, "10 minutes"]] },
  ], "Apply", submit);
  const input = name => /** @type {HTMLInputElement} */ (findAll($("dialog"), `[name=${name}]`)[0]);
  /** @type {string | null} */
  let shownMember = null;
  const showStored = () => {
    for (const setting of Object.keys(current)) {
      const isEdited = shownMember !== null && input(setting).value !== (stored(setting, shownMember)?.value ?? "");
      if (!isEdited) input(setting).value = stored(setting, input("member").value)?.value ?? "";
    }
    shownMember = input("member").value;
  };
  input("member").onchange = showStored;
  showStored();
}

async function send(change) {
  await api("/limits", { method: "PATCH", body: JSON.stringify(change) });
  await loadLimits();
}
