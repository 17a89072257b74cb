// The tabs Changes, Leases and "What fills it".

import { escapeBytes } from "./address.mjs";
import { api, post, watchKeys } from "./api.mjs";
import { ask } from "./dialog.mjs";
import { $, NUMBER, bar, el, pause, setContent, setTable } from "./dom.mjs";
import { decode, encode, folderOf, keysBelow, shownName } from "./encoding.mjs";
import { bytes, leaseName, number, plural, seconds } from "./format.mjs";
import { currentAddress, link, openAddress } from "./navigation.mjs";
import { preview } from "./value.mjs";

/**
 * The newest changes first. `rows` waits to be shown, because a busy prefix changes thousands of times a second.
 * @type {{ stop: AbortController | null, rows: any[], count: number, timer: number | undefined, shown: string | null }}
 */
const changes = { stop: null, rows: [], count: 0, timer: undefined, shown: null };
const CHANGES_MAX = 300;

/** Without `below`, the user has not started a watch yet. */
export function showChanges({ below, from = "" }) {
  // Coming back to the tab must not start the list again.
  if (below === undefined || changes.shown === JSON.stringify([below, from])) return;
  $("changes-below").value = decode(btoa(below)); $("changes-from").value = from;
  followChanges(below, from);
}
$("changes-form").onsubmit = event => {
  event.preventDefault();
  changes.shown = null;
  openAddress("changes", { below: atob(encode($("changes-below").value)), from: $("changes-from").value.trim() || null });
};
$("changes-stop").onclick = () => stopChanges();
function stopChanges() {
  changes.stop?.abort();
  clearTimeout(changes.timer);
  drawChanges();
  $("changes-stop").disabled = true;
  $("changes-state").textContent = changes.count ? `Stopped after ${plural(changes.count, "change")}.` : "Stopped.";
}

async function followChanges(below, from) {
  changes.stop?.abort();
  const { signal } = changes.stop = new AbortController();
  Object.assign(changes, { shown: JSON.stringify([below, from]), rows: [], count: 0 });
  $("changes-table").replaceChildren(); $("changes-error").textContent = ""; $("changes-stop").disabled = false;
  $("changes-state").textContent = "Waiting for changes…";
  for (let start = from; !signal.aborted;) {
    try {
      await watchKeys({ ...keysBelow(below), prev_kv: true, start_revision: start || undefined }, signal, result => {
        const { events = [], compact_revision, cancel_reason, header } = result;
        $("changes-error").textContent = !compact_revision && cancel_reason || "";
        // After a lost connection, the watch continues here.
        if (compact_revision) start = compact_revision;
        else if (events.length) start = String(BigInt(events.at(-1).kv.mod_revision) + 1n);
        else start ||= String(BigInt(header.revision) + 1n);
        if (compact_revision) changes.rows.push(el("tr", {}, el("td", { class: "soft", colspan: 5 }, "A compaction has removed earlier changes.")));
        changes.rows.push(...events);
        changes.count += events.length;
        if (changes.rows.length > CHANGES_MAX) changes.rows.splice(0, changes.rows.length - CHANGES_MAX);
        changes.timer ??= setTimeout(drawChanges, 200);
      });
    } catch (e) {
      if (signal.aborted) return;
      $("changes-error").textContent = e.message;
    }
    await pause(1000);
  }
}
function drawChanges() {
  changes.timer = undefined;
  const time = new Date().toLocaleTimeString("en-GB");
  const rows = changes.rows.splice(0).map(event => {
    if (event instanceof Node) return event;
    const { type, kv, prev_kv } = event, key = atob(kv.key), isDeleted = type === "DELETE";
    const action = isDeleted ? "deleted" : kv.version === "1" ? "created" : "changed";
    // A deleted key is shown with its last value, which exists at the revision before the deletion.
    const revision = isDeleted ? String(BigInt(kv.mod_revision) - 1n) : null;
    const cell = (label, style, ...content) => el("td", { class: style, "data-label": label }, content);
    return el("tr", {}, cell("Revision", "number", kv.mod_revision), cell("Seen at", "soft number", time),
      cell("Change", "", el("span", { class: `pill ${isDeleted ? "critical" : action === "created" ? "good" : ""}` }, action)),
      cell("Key", "mono", link("keys", { key, revision }, shownName(key))),
      cell("Value", "soft mono", preview((isDeleted ? prev_kv : kv)?.value)));
  });
  if (!rows.length) return;
  const table = $("changes-table");
  if (!table.children.length) table.append(el("tr", { class: "head" },
    ["Revision", "Seen at", "Change", "Key", "Value"].map(title => el("th", { scope: "col" }, title))));
  table.firstChild?.after(...rows.reverse());
  while (table.children.length > CHANGES_MAX + 1) table.lastChild?.remove();
  $("changes-state").textContent = `${plural(changes.count, "change")} so far.${changes.count > CHANGES_MAX
    ? ` The list shows the last ${CHANGES_MAX}.` : ""}`;
}

const LEASES_MAX = 50, LEASE_KEYS_MAX = 20;
/**
 * Shows the leases with their keys, or only the lease `id`. `count` limits the list.
 * @param {{ id?: string }} values
 */
export async function showLeases({ id }, count = LEASES_MAX) {
  $("leases-error").textContent = "";
  try {
    const all = id ? [{ ID: id }] : (await post("/v3/lease/leases", {})).leases ?? [];
    const leases = await Promise.all(all.slice(0, count).map(({ ID }) => post("/v3/lease/timetolive", { ID, keys: true })));
    setContent($("leases-state"), id ? link("leases", {}, "Show all leases") : `${plural(all.length, "lease")}. `,
      all.length > count && el("button", { class: "button", onclick: () => showLeases({}, count + 200) }, "Show more"));
    setTable($("lease-table"), [["Lease"], ["Time left", NUMBER], ["TTL", NUMBER], ["Keys", "full"], ["", "right"]], leases.map(lease => {
      const keys = (lease.keys ?? []).map(atob), isExpired = lease.TTL === "-1";
      return [el("span", { class: "mono" }, leaseName(lease.ID)), isExpired ? "expired" : seconds(Number(lease.TTL ?? 0)),
        isExpired ? null : seconds(Number(lease.grantedTTL ?? 0)),
        el("span", {}, keys.length ? null : el("span", { class: "soft" }, "none"),
          keys.slice(0, LEASE_KEYS_MAX).map(key => el("div", { class: "mono" }, link("keys", { key }, shownName(key)))),
          keys.length > LEASE_KEYS_MAX && `and ${number(keys.length - LEASE_KEYS_MAX)} more`),
        !isExpired && el("button", { class: "button danger", "aria-label": `Revoke ${leaseName(lease.ID)}`,
          onclick: () => revokeLease(lease.ID, keys.length, { id }) }, "Revoke…")];
    }));
  } catch (e) { $("leases-error").textContent = e.message; }
}
const revokeLease = (ID, count, values) => ask(`Revoke lease ${leaseName(ID)}?`,
  count ? `This deletes its ${plural(count, "key")}.` : "It has no keys.", [], "Revoke",
  async () => { await post("/v3/lease/revoke", { ID }); await showLeases(values); });
$("reload-leases").onclick = () => showLeases(currentAddress().values);

/** Shows how much data each prefix below `below` has. */
export async function showSpace({ below = "" }) {
  $("space-error").textContent = ""; $("space-state").textContent = "Measuring…";
  const steps = [];
  for (let folder = folderOf(below, ""); folder !== null; folder = folderOf(below, folder)) steps.push(folder);
  if (below && steps.at(-1) !== below) steps.push(below);
  $("space-path").replaceChildren(link("space", {}, "All keys"), " ", ...steps.map((step, index) =>
    link("space", { below: step }, shownName(step.slice(steps[index - 1]?.length)), { "aria-current": step === below && "page" })));
  let found;
  try { found = await api(`/du?prefix=${escapeBytes(below)}`); }
  catch (e) {
    $("space-error").textContent = e.message; $("space-state").textContent = "";
    return;
  }
  // The user may have gone on to another prefix in the meantime.
  if ((currentAddress().values.below ?? "") !== below) return;
  const growth = rate => rate == null ? "–" : rate === 0 ? "0 B" : `${rate > 0 ? "+" : ""}${bytes(rate)}`;
  setContent($("space-state"), `${bytes(found.bytes)} in ${plural(found.keys, "key")}`,
    found.growth_bytes_per_hour != null && `, ${growth(found.growth_bytes_per_hour)} per hour`, ". ",
    link("keys", { below: below || null }, "Show the keys"));
  const children = [...found.children].sort((a, b) => b.bytes - a.bytes);
  /** @type {unknown[][]} */
  const rows = children.map(child => {
    // If a name is not valid text, the server also sends its bytes.
    const prefix = atob(child.prefix_base64 ?? encode(child.prefix));
    const name = shownName(prefix.slice(below.length)) || shownName(prefix);
    return [child.is_key ? link("keys", { key: prefix }, name, { class: "mono" }) : link("space", { below: prefix }, name, { class: "mono" }),
      bar(child.bytes / (found.bytes || 1), Infinity), bytes(child.bytes), number(child.keys), growth(child.growth_bytes_per_hour),
      !child.is_key && link("keys", { below: prefix }, "Keys", { "aria-label": `Show the keys below ${name}` })];
  });
  if (found.others?.count) rows.push([el("span", { class: "soft" }, `${number(found.others.count)} others`),
    bar(found.others.bytes / (found.bytes || 1), Infinity), bytes(found.others.bytes), number(found.others.keys), null, null]);
  setTable($("space-table"), [["Name"], ["Share"], ["Size", NUMBER], ["Keys", NUMBER], ["Growth/h", NUMBER], ["", "right"]], rows);
}
