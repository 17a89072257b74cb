// The right side of the tab Keys: one key with its value, old values, and what can be done with it.

import { escapeBytes } from "./address.mjs";
import { api, post, range, serverTime, watchKeys } from "./api.mjs";
import { ask } from "./dialog.mjs";
import { $, el, findAll, pause, setContent } from "./dom.mjs";
import { encode, raw, shownName } from "./encoding.mjs";
import { bytes, dayAndClock, leaseName } from "./format.mjs";
import { link } from "./navigation.mjs";
import { loadTree, markSelected } from "./tree.mjs";
import { VIEWS, bestView, isKubernetes, preview, render } from "./value.mjs";

/**
 * The key (in base64) that is shown.
 * @type {string | null}
 */
export let openedKey = null;
/** @type {AbortController | null} */
let keyWatch = null;

export function closeKey() {
  keyWatch?.abort();
  openedKey = null;
  $("detail").replaceChildren(el("p", { class: "soft" }, "Select a key."));
}

/** Shows a key and follows its changes. If the key does not exist, `revision` is one at which it did. */
export async function openKey(key, revision) {
  keyWatch?.abort(); keyWatch = new AbortController();
  openedKey = key;
  const { signal } = keyWatch;
  /** @type {import("./api.mjs").KeyValue | null} */
  let newest = null;
  let isShown = false;
  const showKey = async note => {
    const { kvs: [kv] = [], header } = await range({ key }, { signal });
    if (!kv && !newest && revision) {
      const earlier = await range({ key, revision }, { signal }).catch(() => null);
      newest = earlier?.kvs?.[0] ?? null;
    }
    if (signal.aborted) return null;
    // Do not replace a value that the user has begun to edit.
    if (isShown && $("detail").querySelector(".main:enabled")) {
      findAll($("detail"), ".error")[0].textContent = kv?.mod_revision === newest?.mod_revision ? ""
        : "Someone else changed the key. Open it again to see its new value; yours cannot be saved.";
      return header.revision;
    }
    isShown = true;
    newest = kv ?? newest;
    if (kv) showValue(key, kv, note); else showMissing(key, newest);
    return header.revision;
  };
  for (let note; !signal.aborted; note = "Connected again.") {
    try {
      const shownRevision = await showKey(note);
      if (shownRevision === null) return;
      const start_revision = String(BigInt(shownRevision) + 1n);
      // The server cancels the watch after a compaction, for example. Then start a new one.
      await watchKeys({ key, start_revision }, signal, result => result.events && showKey("Changed just now."));
    } catch (e) {
      if (signal.aborted) return;
      const error = $("detail").querySelector(".error");
      if (error) error.textContent = e.message; else $("detail").replaceChildren(el("p", { class: "error" }, e.message));
    }
    await pause(2000);
  }
}

function showMissing(key, earlier) {
  const name = atob(key), table = el("table", { class: "lines", "aria-label": "Old values" }), error = el("p", { class: "error", role: "alert" });
  setContent($("detail"), el("p", { class: "title" }, shownName(name)),
    el("p", {}, earlier ? "The key was deleted." : "There is no such key."), error,
    earlier ? el("div", { class: "scroll" }, table)
      : link("changes", { below: name, from: "1" }, "Look for it in earlier changes"));
  if (earlier) listRevisions(key, earlier, table, null);
}

function showValue(key, kv, note) {
  const newest = kv.value ?? "", name = atob(key);
  let value = newest;
  const area = el("textarea", { class: "value", spellcheck: "false", "aria-label": "Value" });
  const save = el("button", { class: "button main", disabled: true }, "Save…"), error = el("p", { class: "error", role: "alert" });
  const hint = el("span", { class: "soft" }), view = el("select", { "aria-label": "Show as" });
  const draw = () => {
    error.textContent = "";
    try { area.value = render(value, view.value); }
    catch (e) { error.textContent = `Not ${VIEWS[view.value]}: ${e.message}`; view.value = "text"; area.value = render(value, "text"); }
    // Allow editing only if the text area contains exactly the value. Formatting JSON, or the line ends of a text area,
    // would otherwise change the value when it is saved.
    area.readOnly = value !== newest || !["text", "json"].includes(view.value) || encode(area.value) !== value;
    save.disabled = true;
    hint.textContent = value !== newest ? "An old value." : !area.readOnly ? ""
      : view.value === "json" ? "Formatted. Choose text to edit." : "This value is read-only here.";
  };
  const showVersion = version => {
    if (!save.disabled) { error.textContent = "Save your text first, or open the key again to discard it."; return; }
    value = version.value ?? "";
    const best = bestView(value);
    const views = Object.keys(VIEWS).filter(name => name !== "kubernetes" || isKubernetes(value));
    view.replaceChildren(...views.map(name => el("option", { value: name, selected: name === best }, VIEWS[name])));
    draw();
  };
  view.onchange = draw; area.oninput = () => { save.disabled = false; };
  save.onclick = () => ask("Replace the value?",
    `${shownName(name)}: ${bytes(raw(newest).length)} become ${bytes(new TextEncoder().encode(area.value).length)}.`, [], "Replace",
    async () => {
      // Disable the button before writing. While it is enabled, `showKey` does not replace the text with the new value.
      save.disabled = true;
      try { await put(key, kv, encode(area.value)); } catch (e) { save.disabled = false; throw e; }
    });
  const remove = el("button", { class: "button danger", onclick: () => ask("Delete the key?",
    [shownName(name), "You can restore its value until a compaction removes it."], [], "Delete", async () => {
      await write(key, kv.mod_revision, { request_delete_range: { key } });
      if (!$("find").value) loadTree().then(markSelected);
    }) }, "Delete…");
  const lease = el("span"), revisions = el("table", { class: "lines", "aria-label": "Values by revision" });
  if (kv.lease) post("/v3/lease/timetolive", { ID: kv.lease }).then(found => lease.replaceChildren(" · ",
    link("leases", { id: kv.lease }, `lease ${leaseName(kv.lease)}`), `, ${found.TTL ?? 0} of ${found.grantedTTL} s left`), () => {});
  setContent($("detail"), el("p", { class: "title" }, shownName(name)),
    el("p", { class: "soft number" }, `${bytes(raw(newest).length)} · version ${kv.version} · changed at revision ${kv.mod_revision}, `
      + `created at ${kv.create_revision}`, lease, note && el("b", {}, ` · ${note}`)),
    el("div", { class: "row" }, view, save, remove, hint), area, error, el("h2", {}, "Revisions"),
    el("div", { class: "scroll" }, revisions));
  showVersion(kv);
  listRevisions(key, kv, revisions, kv, showVersion);
}

/** Changes a key only if nobody else has changed it since `revision`. */
export async function write(key, revision, operation) {
  const { succeeded } = await post("/v3/kv/txn",
    { compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: revision }], success: [operation] });
  if (!succeeded) {
    throw new Error(revision === "0" ? "The key already exists."
      : "Someone else changed the key. Open it again to see its new value.");
  }
}
/** Writes a value. `newest` is the current version of the key, or `null` if it does not exist. */
const put = (key, newest, value) => write(key, newest?.mod_revision ?? "0",
  { request_put: { key, value, ignore_lease: newest?.lease ? true : undefined } });

const REVISIONS_MAX = 20;
/** Ends the previous request for authors. A key can change faster than the server answers. */
let blameRequest = new AbortController();

/** Says when a change happened and who made it. Members remember this only for recent changes. */
const describeAuthor = change => change?.time
  ? [dayAndClock(Date.parse(change.time) / 1000, serverTime() / 1000), " by ", el("b", { title: `From ${change.from}` }, change.by)]
  : el("span", { class: "soft" }, "time and author unknown");

/**
 * Lists the newest values of a key, back to its creation or to the last compaction. `newest` is the current version, or
 * `null` if the key does not exist.
 */
async function listRevisions(key, latestVersion, table, newest, show) {
  // The list does not wait for the authors, because the server asks the other members for them.
  blameRequest.abort();
  const { signal } = blameRequest = new AbortController();
  const blame = api(`/blame?key=${escapeBytes(atob(key))}&limit=${2 * REVISIONS_MAX}`, { signal }).then(({ changes }) => changes, () => []);
  const author = revision => {
    const cell = el("td", { class: "author number" });
    blame.then(changes => setContent(cell, describeAuthor(changes.find(change => String(change.revision) === revision))));
    return cell;
  };
  if (!newest) blame.then(([last]) => last?.change === "deleted" && table.prepend(el("tr", {},
    el("td", { class: "number" }, last.revision), author(String(last.revision)), el("td", { class: "soft", colspan: 3 }, "deleted"))));
  for (let kv = latestVersion, count = 0; kv && count < REVISIONS_MAX; count++) {
    const version = kv, { value = "", mod_revision } = kv;
    const putBack = () => ask(`Restore the value from revision ${mod_revision}?`,
      [preview(value), newest ? "The current value stays in the list until a compaction removes it." : "This recreates the key."],
      [], "Restore", async () => {
        await put(key, newest, value);
        if (!newest && !$("find").value) loadTree().then(markSelected);
      });
    table.append(el("tr", {}, el("td", { class: "number" }, mod_revision), author(mod_revision), el("td", { class: "mono text" }, preview(value)),
      el("td", { class: "right soft number" }, bytes(raw(value).length)),
      el("td", { class: "right" }, el("span", { class: "row" },
        show && el("button", { class: "button", "aria-label": `Show revision ${mod_revision}`, onclick: () => show(version) }, "Show"),
        version !== newest && el("button", { class: "button", "aria-label": `Restore revision ${mod_revision}`, onclick: putBack }, "Restore…")))));
    if (mod_revision === kv.create_revision) return;
    try { kv = (await range({ key, revision: String(BigInt(mod_revision) - 1n) })).kvs?.[0]; }
    catch (e) {
      const text = e.message.includes("compacted") ? "A compaction has removed the older ones." : e.message;
      table.append(el("tr", {}, el("td", { class: "soft", colspan: 5 }, text)));
      return;
    }
  }
}
