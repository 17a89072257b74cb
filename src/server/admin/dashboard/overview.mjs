// The tiles and the members of the tab Overview.

import { $, NUMBER, bar, el, setContent, setTable, withCode } from "./dom.mjs";
import { bytes, number, plural, seconds } from "./format.mjs";
import { explanation } from "./parts.mjs";
import { pageOf, state } from "./state.mjs";
import { linkTable, ownProblems, roleOf, tiles } from "./summary.mjs";

export function showOverview() {
  const { own, members } = state;
  if (!members) return;
  setContent($("tiles"), tiles(own, members).map(({ name, title, value, note, severity, share }) =>
    el("div", { class: `card ${severity}`, "data-tile": name }, el("span", { class: "soft" }, title),
      el("b", { class: "number" }, value), el("small", { class: "soft" }, note), share != null && bar(share))));
  $("history-title").textContent = `History of ${own.member.name || "this member"}`;
  $("store").textContent = `${plural(own.member.keys, "key")} · revision ${number(own.member.revision)} · term ${own.member.term}`;
  setTable($("member-table"), [["Member"], ["State", "full"], ["Role"], ["Requests/s", NUMBER], ["Connections", NUMBER],
    ["Write p99", NUMBER], ["WAL fsync p99", NUMBER], ["Entries behind", NUMBER], ["Data", NUMBER], ["Disk free", NUMBER], ["Release", "right"]],
  members.map(one => {
    // A member that runs etcd reports no numbers.
    const numbers = [number(one.requests_per_second), number(one.connections), seconds(one.write_p99_seconds),
      seconds(one.disk_sync_p99_seconds), number(one.lag_entries), bytes(one.store_bytes), bytes(one.disk_free_bytes)];
    return [memberTitle(one), memberState(one), roleOf(one, members), ...numbers.map(text => one.release ? text : null),
      one.answers && el("span", { title: `Speaks etcd ${one.version}` }, one.release || "etcd")];
  }), index => ({ "data-name": members[index].name }));
  showLinks(members);
}

function showLinks(members) {
  const rows = linkTable(members), names = members.map(member => member.name || member.id);
  const style = { ok: "pill good", unknown: "soft" };
  const cell = ({ state, reason = "" }) => state ? el("span", { class: style[state] ?? "pill critical", title: reason }, state) : null;
  $("links").hidden = !rows.length;
  setTable($("link-table"), [["From"], ...names.map(name => [`To ${name}`])],
    rows.map((row, index) => [el("b", {}, names[index]), ...row.map(cell)]));
}

/** The name of a member, which links to its own page. */
function memberTitle(member) {
  const title = el("b", { title: member.id }, member.name || member.id), href = member.release && pageOf(member);
  if (member.is_self) return el("span", {}, title, el("span", { class: "soft" }, " (this one)"));
  return href ? el("a", { href, "aria-label": `${member.name}: open its page` }, title) : title;
}

function memberState(member) {
  const pill = (severity, text, title) => el("span", { class: `pill ${severity}`, title }, text);
  if (!member.answers) return pill("critical", "no answer", member.error);
  const [worst, ...others] = ownProblems(member);
  if (!worst) return pill("good", "healthy");
  // The banner has the details of this member's problems.
  const isInBanner = state.own.problems.some(problem => problem.id === worst.id);
  return el("span", { title: `${worst.text}. ${explanation(worst)}` }, pill(worst.severity, worst.severity), " ",
    withCode(isInBanner ? worst.text.split(": ")[0] : worst.text), others.length > 0 && ` (and ${others.length} more)`);
}
