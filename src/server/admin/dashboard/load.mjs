// The tab Load: the owners and prefixes that cause the load, added up over all members.

import { $, NUMBER, bar, el, setTable } from "./dom.mjs";
import { bytes, number, percent } from "./format.mjs";
import { changeBudget } from "./limits.mjs";
import { link } from "./navigation.mjs";
import { state } from "./state.mjs";
import { OTHER, mergeLoad } from "./summary.mjs";

export function showLoad() {
  const { own, members } = state;
  if (!members) return;
  const limit = (kind, name) => own.may_change && name !== OTHER
    && el("button", { class: "button", "aria-label": `Limit ${name}`, onclick: () => changeBudget(kind, name) }, "Limit…");
  const total = rows => rows.reduce((sum, { cost = 0 }) => sum + cost, 0);
  const share = (row, whole) => {
    const part = Math.min(1, row.cost / (whole || 1));
    return el("div", { class: "share number" }, bar(part, Infinity), percent(part));
  };
  const refused = ({ refused_per_second: rate }) => el("span", { class: rate > 0 && "warning" }, number(rate));

  const owners = mergeLoad(members, "owners", "name");
  setTable($("owner-table"), [["Owner"], ["Share of the load", "full"], ["Requests/s", NUMBER], ["Refused/s", NUMBER], ["Written/s", NUMBER],
    ["Sent/s", NUMBER], ["Rows read/s", NUMBER], ["Watchers", NUMBER], ["Through"], ["", "right"]],
  owners.map(owner => [el("b", {}, owner.name), share(owner, total(members)), number(owner.requests_per_second), refused(owner),
    bytes(owner.written_bytes_per_second), bytes(owner.bytes_per_second), number(owner.rows_per_second), number(owner.watchers),
    owner.members.join(", "), limit("owner", owner.name)]));

  // `/cluster` needs no login, so it hides most prefixes while authentication is enabled. `/actors` shows them to root.
  const isRoot = own.needs_login && own.may_change;
  const prefixes = mergeLoad(members.map(one => one.is_self && isRoot ? { ...one, prefixes: own.prefixes } : one), "prefixes", "prefix");
  const title = name => name === OTHER ? el("span", { class: "soft" }, "all others")
    : own.shows_keys && /^[ -~]*$/.test(name) ? link("space", { below: name }, name, { class: "mono" }) : el("span", { class: "mono" }, name);
  setTable($("prefix-table"), [["Prefix"], ["Share of the load", "full"], ["Reads/s", NUMBER], ["Lists/s", NUMBER], ["Writes/s", NUMBER],
    ["Deletes/s", NUMBER], ["Refused/s", NUMBER], ["Written/s", NUMBER], ["Sent/s", NUMBER], ["Events/s", NUMBER], ["Watchers", NUMBER],
    ["Keys", NUMBER], ["Size", NUMBER], ["", "right"]],
  prefixes.map(row => [title(row.prefix), share(row, total(prefixes)), number(row.reads_per_second), number(row.lists_per_second),
    number(row.writes_per_second), number(row.deletes_per_second), refused(row), bytes(row.written_bytes_per_second),
    bytes(row.sent_bytes_per_second), number(row.events_per_second), number(row.watchers), number(row.keys), bytes(row.bytes),
    limit("prefix", row.prefix)]));

  const missing = members.filter(member => !member.release).map(member => member.name || member.id).join(", ");
  const partial = missing && `Excludes the clients of ${missing}.`;
  $("owner-note").textContent = `${owners.length ? "" : "There are no requests at the moment. "}${partial}`;
  $("prefix-note").textContent = `${prefixes.length ? "" : "There are no prefixes to show. "}${own.needs_login
    ? `With authentication, ${isRoot ? "the other " : ""}members name only the prefixes whose budget has show=true. ` : ""}${partial}`;
}
