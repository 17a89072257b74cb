// The left side of the tab Keys: a tree of keys and a search.

import { range } from "./api.mjs";
import { $, el, findAll, setContent } from "./dom.mjs";
import { encode, folderOf, keysBelow, prefixEnd, shownName } from "./encoding.mjs";
import { number, plural } from "./format.mjs";
import { openAddress } from "./navigation.mjs";

/** How many keys and folders the tree shows at first, and with each click on "More". */
const CHILDREN_MAX = 300;
/** Lists the keys and folders directly below a prefix. Skips the keys inside the folders. */
async function listChildren(prefix, count, from = prefix || "\0") {
  const found = [], { range_end } = keysBelow(prefix);
  while (found.length < count) {
    const { kvs = [], more } = await range({ key: btoa(from), range_end, keys_only: true, limit: 100 });
    /** @type {string | null} */
    let folder = null;
    for (const key of kvs.map(kv => atob(kv.key))) {
      if (folder !== null && key.startsWith(folder)) continue;
      folder = folderOf(key, prefix);
      found.push({ name: folder ?? key, isFolder: folder !== null });
      from = folder === null ? key + "\0" : prefixEnd(folder);
    }
    if (!more) return { found };
  }
  return { found, next: from };
}
export const tree = {
  /** @type {string | null} The names of all shown keys begin with this. `null`: the tree is not loaded. */
  below: null,
  /** @type {Map<string, number>} The open folders, and how many of their entries are shown. */
  open: new Map(),
  /** @type {string | null} The name of the selected key. */
  selected: null,
  /** Increases with each change of the content, so that late answers of earlier requests are ignored. */
  version: 0,
};

/** Creates the entries of a folder, and of the open folders in it. */
async function createEntries(prefix, level, from) {
  const count = from === undefined ? tree.open.get(prefix) ?? CHILDREN_MAX : CHILDREN_MAX;
  const { found, next } = await listChildren(prefix, count, from);
  const entries = await Promise.all(found.map(async ({ name, isFolder }) => {
    const isOpen = isFolder && tree.open.has(name);
    const content = el("div", { role: "none", hidden: !isOpen }, isOpen ? await createEntries(name, level + 1) : null);
    const entry = el("button", {
      class: isFolder && "folder", title: shownName(name), role: "treeitem", tabindex: -1, "aria-level": level,
      "aria-expanded": isFolder ? String(isOpen) : null, "aria-selected": String(!isFolder && name === tree.selected),
      onclick: () => isFolder ? toggleFolder(entry, name, level) : openAddress("keys", { ...searchValues(), key: name }),
    }, shownName(name.slice(prefix.length)) || shownName(name));
    return [entry, content];
  }));
  if (next) entries.push(el("button", { class: "soft", role: "treeitem", tabindex: -1, "aria-level": level, onclick: ({ target }) => {
    target.disabled = true;
    createEntries(prefix, level, next).then(more => {
      tree.open.set(prefix, (tree.open.get(prefix) ?? CHILDREN_MAX) + CHILDREN_MAX);
      target.replaceWith(...more.flat());
    }, e => { target.textContent = `${e.message} Try again…`; target.disabled = false; });
  } }, "More…"));
  return entries.flat();
}
async function toggleFolder(entry, name, level) {
  const content = entry.nextElementSibling, isOpen = entry.getAttribute("aria-expanded") !== "true";
  entry.setAttribute("aria-expanded", String(isOpen));
  content.hidden = !isOpen;
  if (!isOpen) { tree.open.delete(name); return; }
  tree.open.set(name, CHILDREN_MAX);
  try { content.replaceChildren(...await createEntries(name, level + 1)); }
  catch (e) { content.replaceChildren(el("p", { class: "error" }, e.message)); }
}

/** Loads the tree again. Open folders stay open. */
export async function loadTree() {
  const version = ++tree.version, scroll = $("tree").scrollTop, focused = document.activeElement?.getAttribute("title");
  const hadFocus = $("tree").contains(document.activeElement);
  $("tree-error").textContent = ""; $("find-result").textContent = "";
  try {
    const entries = await createEntries(tree.below, 1);
    if (version !== tree.version) return;
    $("tree").replaceChildren(...entries.length ? entries : [el("p", { class: "soft" }, "No keys.")]);
    $("tree").scrollTop = scroll;
    const all = [...$("tree").querySelectorAll("button")];
    const entry = all.find(entry => entry.title === focused) ?? all[0];
    if (entry) entry.tabIndex = 0;
    if (hadFocus) entry?.focus();
  } catch (e) {
    if (version !== tree.version) return;
    tree.below = null;
    $("tree").replaceChildren();
    $("tree-error").textContent = e.message;
  }
}
/** Opens the folders that contain the key. */
export function openFoldersOf(key) {
  let isChanged = false;
  for (let folder = tree.below; folder !== null && key.startsWith(folder) && (folder = folderOf(key, folder)) !== null;) {
    if (!tree.open.has(folder)) { tree.open.set(folder, CHILDREN_MAX); isChanged = true; }
  }
  return isChanged;
}
export function markSelected() {
  const title = tree.selected === null ? null : shownName(tree.selected);
  for (const entry of findAll($("tree"), "[role=treeitem]")) {
    const isSelected = entry.title === title && !entry.classList.contains("folder");
    entry.setAttribute("aria-selected", String(isSelected));
    if (isSelected) { focusable(entry); entry.scrollIntoView({ block: "nearest" }); }
  }
}
/** The Tab key reaches only one entry of the tree. Arrow keys reach the others. */
function focusable(entry) {
  $("tree").querySelector("[tabindex='0']")?.setAttribute("tabindex", "-1");
  entry.tabIndex = 0;
}
$("tree").addEventListener("focusin", ({ target }) => focusable(target));
$("tree").onkeydown = event => {
  const shown = findAll($("tree"), "[role=treeitem]").filter(entry => entry.offsetParent);
  const at = shown.findIndex(entry => entry === event.target), entry = shown[at], isOpen = entry?.getAttribute("aria-expanded");
  const level = entry => Number(entry.getAttribute("aria-level"));
  const move = {
    ArrowDown: () => shown[at + 1], ArrowUp: () => shown[at - 1], Home: () => shown[0], End: () => shown.at(-1),
    ArrowRight: () => isOpen === "false" ? entry.click() : isOpen ? shown[at + 1] : null,
    ArrowLeft: () => isOpen === "true" ? entry.click()
      : shown.slice(0, at).findLast(other => level(other) < level(entry)),
  }[event.key];
  if (!move || at < 0) return;
  event.preventDefault();
  move()?.focus?.();
};

/** A search stops after this many keys, matches or milliseconds. */
const SEARCHED_MAX = 200000, MATCHES_MAX = 200, SEARCH_TIME_MAX = 10000;
/** Lists the keys whose name contains `text`. `from` and `before` continue a search after `before` keys. */
export async function search(below, text, from = below || "\0", before = 0) {
  const version = ++tree.version, end = Date.now() + SEARCH_TIME_MAX, wanted = text.toLowerCase();
  let searched = before, total = 0, matches = 0, more = true;
  if (!before) $("tree").replaceChildren();
  // Screen readers read only the result.
  $("find-result").setAttribute("aria-busy", "true");
  $("tree-error").textContent = "";
  try {
    while (more && matches < MATCHES_MAX && searched - before < SEARCHED_MAX && Date.now() < end) {
      const answer = await range({ ...keysBelow(below, from), keys_only: true, limit: 2000 });
      if (version !== tree.version) return;
      const keys = (answer.kvs ?? []).map(kv => atob(kv.key));
      total = searched + Number(answer.count ?? 0);
      more = answer.more ?? false;
      for (const key of keys) {
        searched++;
        from = key + "\0";
        const name = shownName(key), at = name.toLowerCase().indexOf(wanted);
        if (at < 0) continue;
        $("tree").append(el("button", {
          class: "match", title: name, role: "treeitem", "aria-level": 1, tabindex: $("tree").children.length ? -1 : 0,
          "aria-selected": String(key === tree.selected), onclick: () => openAddress("keys", { ...searchValues(), key }),
        }, name.slice(0, at), el("mark", {}, name.slice(at, at + text.length)), name.slice(at + text.length)));
        if (++matches === MATCHES_MAX) { more ||= key !== keys.at(-1); break; }
      }
      $("find-result").textContent = `Searched ${number(searched)} of ${plural(total, "key")}…`;
    }
  } catch (e) {
    if (version !== tree.version) return;
    $("tree-error").textContent = e.message;
    if (searched === before) return;
  }
  const found = $("tree").children.length;
  $("find-result").setAttribute("aria-busy", "false");
  setContent($("find-result"), `${found || "No"} ${found === 1 ? "key contains" : "keys contain"} “${text}”. `,
    more ? `Searched only ${number(searched)} of ${plural(total, "key")}, up to ${shownName(from.slice(0, -1))}. `
      : `Searched all ${plural(total, "key")}.`,
    more && el("button", { class: "button", onclick: () => search(below, text, from, searched) }, "Continue searching"));
}

/** What the search fields contain, as byte strings. */
export const searchValues = () => ({ below: atob(encode($("below").value)) || null, find: atob(encode($("find").value)) || null });
